# Sets every option of the chart. test_render.py checks that none is missing, and that each has an effect.
voters: 5
readReplicas: 20
image: {repository: example/pontoon, tag: "1.2", pullPolicy: Never}
imagePullSecrets: [{name: registry}]
fullnameOverride: orders
clusterDomain: cluster.test
settings:
  auto-compaction-retention: 0
  max-read-replicas: 20
  quota-backend-bytes: 8589934592
  initial-corrupt-check: true
persistence: {size: 5Gi, storageClass: fast}
resources:
  requests: {cpu: 2, memory: 1Gi}
  limits: {memory: 8Gi}
antiAffinity: required
zoneLabel: rack
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: Exists}]}]
nodeSelector: {pool: voters}
tolerations: [{key: dedicated, operator: Exists}]
priorityClassName: stores
readReplicaOverrides:
  settings: {log-level: warn}
  persistence: {storageClass: cheap}
  resources: {requests: {cpu: 4}}
  antiAffinity: none
  nodeSelector: {pool: replicas}
service: {type: NodePort, annotations: {service: annotated}}
podDisruptionBudget: {enabled: true, maxUnavailable: 2}
networkPolicy:
  enabled: true
  clientsFrom: [{podSelector: {matchLabels: {app: shop}}}]
  metricsFrom: [{namespaceSelector: {matchLabels: {team: monitoring}}}]
  egress:
    enabled: true
    apiServerPorts: [8443]
    extraRules: [{ports: [{port: 4317}]}]
tls:
  client: {enabled: true, secretName: client-certificate, clientCertAuth: true}
  peer: {enabled: true, secretName: peer-certificate}
  certManager:
    issuerRef: {name: internal, kind: ClusterIssuer}
    duration: 720h
    extraDnsNames: [orders.example]
auth:
  rootPasswordSecret: {name: root, key: root-password}
monitoring:
  podMonitor: {enabled: true, interval: 5s, labels: {monitor: selected}}
  prometheusRule: {enabled: true, labels: {rules: selected}, disabledAlerts: [PontoonSlowPeer]}
archiver:
  enabled: true
  location: s3://backups/orders
  s3: {region: eu-west-1, endpoint: "http://127.0.0.1:9000", credentialsSecret: archive-s3, instanceCredentials: true}
  keySecret: {name: archive-key, key: current}
  replicas: 2
  settings: {keep: 30d, interval: 1s}
  tlsSecretName: archiver-certificate
  resources:
    requests: {cpu: 200m, memory: 300Mi}
    limits: {memory: 2Gi}
  serviceAccount: {annotations: {archiver: annotated}}
  nodeSelector: {pool: archivers}
  tolerations: [{key: spot, operator: Exists}]
  extraEnv: [{name: ARCHIVER_EXTRA, value: "1"}]
  extraVolumes: [{name: archiver-extra, emptyDir: {}}]
  extraVolumeMounts: [{name: archiver-extra, mountPath: /extra}]
restore:
  location: s3://backups/old
  at: "2026-12-20T09:14:00Z"
  cluster: cdf818194e3a8c32
  discard: 8e9e05c52164694d
  s3: {region: eu-west-2, endpoint: "http://127.0.0.1:9001", credentialsSecret: restore-s3, instanceCredentials: true}
  keySecret: {name: restore-key, key: previous}
recover: orders-1/cdf818194e3a8c32
serviceAccount: {annotations: {member: annotated}}
podAnnotations: {pod: annotated}
podLabels: {pod: labeled}
extraEnv: [{name: MEMBER_EXTRA, value: "1"}]
extraVolumes: [{name: member-extra, emptyDir: {}}]
extraVolumeMounts: [{name: member-extra, mountPath: /extra}]
minReadySeconds: 3
terminationGracePeriodSeconds: 300
podSecurityContext: {runAsUser: 20000}
securityContext: {runAsGroup: 20001}
maxFeatureLevel: 7

# The number of voting members. 3 tolerate one failure, and 5 tolerate two. 0 stops the store and keeps its data.
voters: 3
# The number of non-voting members, which serve the whole API behind their own Service.
readReplicas: 0

image:
  repository: pontoon
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The name of the voters' StatefulSet and Service, and the prefix of all other names. The default is RELEASE-pontoon,
# or RELEASE if that contains "pontoon". This value and clusterDomain cannot change after the installation.
fullnameOverride: ""
clusterDomain: cluster.local

# Flags of `pontoon serve`, without the dashes. See docs/reference/settings.md.
settings:
  auto-compaction-retention: 24h

# Keeps the cluster at this feature level, so that `helm rollback` still works after an upgrade: 7 for 0.6.0. 0 sets
# no limit. See docs/operating/upgrades.md.
maxFeatureLevel: 0

# Each member's volume. Kubernetes does not allow changes to these values after the installation.
persistence:
  # At least three times quota-backend-bytes, plus 512Mi.
  size: 10Gi
  # The default is the cluster's default class.
  storageClass: ""

resources:
  requests: {cpu: 500m, memory: 512Mi}
  # Enough for the default quota. See "Sizing" in docs/reference/limits.md.
  limits: {memory: 4Gi}

# Whether voters run on different nodes: required, preferred or none. Use `required` in production.
antiAffinity: preferred
# Spreads the members evenly over the values of this node label, where possible. "" disables it.
zoneLabel: topology.kubernetes.io/zone
nodeAffinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Values that differ for read replicas, merged over those above: settings, persistence, resources, antiAffinity,
# nodeAffinity, nodeSelector, tolerations and priorityClassName.
readReplicaOverrides: {}

# The Services for clients: one for the voters, and one for the read replicas.
service:
  type: ClusterIP
  annotations: {}

# Applies to voters and to read replicas separately.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# Admits only this release's members to the peer port.
networkPolicy:
  enabled: true
  # NetworkPolicy peers that may use the client port and the metrics port. An empty list admits everyone.
  clientsFrom: []
  metricsFrom: []
  egress:
    # Limits the members' own connections to peers, DNS, the API server's ports and `extraRules`.
    enabled: false
    apiServerPorts: [443, 6443]
    extraRules: []

# Each secret has the keys tls.crt, tls.key and ca.crt. Without a secretName, cert-manager issues the certificate.
tls:
  client:
    enabled: false
    secretName: ""
    # Requires clients to present a certificate from the CA in ca.crt.
    clientCertAuth: false
  # Mutual TLS between members. This cannot be switched on or off in a running store.
  peer:
    enabled: false
    secretName: ""
  certManager:
    # For example {name: my-ca, kind: ClusterIssuer}. The issuer must provide ca.crt, as the CA issuer does.
    issuerRef: {}
    duration: 2160h
    # More names for the client port's certificate, such as that of a load balancer.
    extraDnsNames: []

auth:
  # Creates the user root with the password in this secret, and enables authentication.
  rootPasswordSecret: {name: "", key: password}

# Both need the Prometheus Operator. `labels` must match the selectors of your Prometheus resource.
monitoring:
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    # Names of alerts to omit.
    disabledAlerts: []

# Copies every change to an archive. See docs/operating/archive.md.
archiver:
  enabled: false
  # s3://BUCKET/PREFIX, or a directory in one of the archiver's extraVolumes.
  location: ""
  s3:
    region: ""
    # The URL of a service other than Amazon S3.
    endpoint: ""
    # A secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    credentialsSecret: ""
    # Uses the role of the node or container instead.
    instanceCredentials: false
  # Encrypts the archive with the key in this secret.
  keySecret: {name: "", key: key}
  # A second archiver is a standby.
  replicas: 1
  # Flags of `pontoon archive run`, without the dashes.
  settings:
    keep: 14d
  # The archiver's client certificate, for tls.client.clientCertAuth. Without a name, cert-manager issues it.
  tlsSecretName: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  serviceAccount:
    annotations: {}
  nodeSelector: {}
  tolerations: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# Bootstraps a new store from an archive. A store that has data ignores these values.
restore:
  # s3://BUCKET/PREFIX, or a directory in one of the extraVolumes.
  location: ""
  # An RFC 3339 time. The default is the newest archived revision.
  at: ""
  # The cluster's ID in hexadecimal, if the archive holds unrelated clusters.
  cluster: ""
  # Confirms `at` or `cluster` if the store was already restored: the ID of the cluster whose writes are discarded.
  discard: ""
  s3:
    region: ""
    endpoint: ""
    credentialsSecret: ""
    instanceCredentials: false
  keySecret: {name: "", key: key}

# POD/CLUSTER, as the pods log it after the loss of a majority. If that cluster has no quorum, the store continues from
# that pod's volume. The recovered cluster has a new ID, so the value can stay set.
recover: ""

# The remaining values apply to the members' pods. The security contexts also apply to the archiver.
serviceAccount:
  annotations: {}
podAnnotations: {}
podLabels: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# A rolling update replaces the next pod only after the previous one has stayed ready for this long.
minReadySeconds: 10
# A terminating pod keeps running for up to this long while the quorum depends on it, or until the leader has removed
# its member in a scale-down.
terminationGracePeriodSeconds: 120

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

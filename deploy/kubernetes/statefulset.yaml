apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pontoon
  labels: {app.kubernetes.io/name: pontoon}
spec:
  serviceName: pontoon-peers
  replicas: 3
  # Start all pods at once: none becomes ready until all three have connected.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  # A rolling update replaces the next pod only after the previous one has stayed ready for this long.
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: pontoon}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pontoon}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2381"
    spec:
      automountServiceAccountToken: false
      # Service link variables, such as PONTOON_PORT for the pontoon service, would be parsed as settings.
      enableServiceLinks: false
      # Time to transfer leadership and finish in-flight requests.
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: pontoon}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: pontoon}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: pontoon
          image: pontoon:latest
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/pontoon/data
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(POD_NAME).pontoon-peers:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(POD_NAME).pontoon-peers:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --initial-cluster=pontoon-0=http://pontoon-0.pontoon-peers:2380,pontoon-1=http://pontoon-1.pontoon-peers:2380,pontoon-2=http://pontoon-2.pontoon-peers:2380
            - --initial-cluster-token=pontoon-kubernetes
            - --auto-compaction-retention=24h
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A member serves no requests until all members have connected, which depends on the slowest node to
          # start its pod. After that, only /livez triggers a restart, and it does not require a leader.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/pontoon}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {app.kubernetes.io/name: pontoon}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}

{{/*
The pod spec of a member. Takes the context as `root`, the `role`, and the role's `values`.

It must not depend on `voters` or `readReplicas`, or scaling would restart every pod. Members read both numbers from
the StatefulSets instead.
*/}}
{{- define "pontoon.memberPod" -}}
{{- $root := .root }}
{{- $values := .values }}
{{- $name := include "pontoon.name" $root }}
{{- $host := printf "$(POD_NAME).%s" (include "pontoon.peerDomain" $root) }}
{{- $clientScheme := include "pontoon.clientScheme" $root }}
{{- $peerScheme := ternary "https" "http" $values.tls.peer.enabled }}
{{- $restore := $values.restore }}
{{- $restores := and $restore.location (eq .role "voter") }}
{{- $password := $values.auth.rootPasswordSecret }}
{{- $selector := dict "matchLabels" (include "pontoon.roleLabels" (list $root .role) | fromYaml) -}}
serviceAccountName: {{ $name }}
{{- /* Service link variables, such as PONTOON_PORT for a Service named pontoon, would be parsed as settings. */}}
enableServiceLinks: false
terminationGracePeriodSeconds: {{ int $values.terminationGracePeriodSeconds }}
securityContext: {{- toYaml $values.podSecurityContext | nindent 2 }}
{{- include "pontoon.optional" (pick $values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName") }}
{{- if or $values.nodeAffinity (ne $values.antiAffinity "none") }}
affinity:
  {{- with $values.nodeAffinity }}
  nodeAffinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
  {{- if eq $values.antiAffinity "required" }}
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution: {{- toYaml (list $term) | nindent 6 }}
  {{- else if eq $values.antiAffinity "preferred" }}
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm: {{- toYaml $term | nindent 10 }}
  {{- end }}
{{- end }}
{{- with $values.zoneLabel }}
topologySpreadConstraints:
  - topologyKey: {{ quote . }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {{- toYaml $selector | nindent 6 }}
{{- end }}
containers:
  - name: pontoon
    {{- include "pontoon.image" $root | nindent 4 }}
    args:
      - serve
      - --name=$(POD_NAME)
      - --data-dir=/var/lib/pontoon/data
      - --statefulset={{ $name }}
      - --read-replica-statefulset={{ $name }}-replica
      {{- if eq .role "read-replica" }}
      - --read-replica
      {{- end }}
      - --initial-cluster-token={{ $root.Release.Namespace }}/{{ $name }}
      - --listen-client-urls={{ $clientScheme }}://0.0.0.0:2379
      - --advertise-client-urls={{ $clientScheme }}://{{ $host }}:2379
      - --listen-peer-urls={{ $peerScheme }}://0.0.0.0:2380
      - --initial-advertise-peer-urls={{ $peerScheme }}://{{ $host }}:2380
      - --listen-metrics-urls=http://0.0.0.0:2381
      {{- if $values.tls.client.enabled }}
      - --cert-file=/etc/pontoon/client-tls/tls.crt
      - --key-file=/etc/pontoon/client-tls/tls.key
      {{- end }}
      {{- if $values.tls.client.clientCertAuth }}
      - --trusted-ca-file=/etc/pontoon/client-tls/ca.crt
      - --client-cert-auth
      {{- end }}
      {{- if $values.tls.peer.enabled }}
      - --peer-cert-file=/etc/pontoon/peer-tls/tls.crt
      - --peer-key-file=/etc/pontoon/peer-tls/tls.key
      - --peer-trusted-ca-file=/etc/pontoon/peer-tls/ca.crt
      - --peer-client-cert-auth
      {{- /*
      Reverse DNS lags behind a pod's new address, so a peer is not checked against its source address. Its certificate
      must be valid for this release's pods instead, which excludes clients and other stores that share the CA.
      */}}
      - --peer-skip-client-san-verification
      - --peer-cert-allowed-hostname={{ $host }}
      {{- end }}
      {{- if $password.name }}
      - --root-password-file=/etc/pontoon/root-password/password
      {{- end }}
      {{- if $restores }}
      - {{ printf "--restore-from=%s" $restore.location | quote }}
      {{- with $restore.at }}
      - --restore-at={{ . }}
      {{- end }}
      {{- with $restore.cluster }}
      - --restore-cluster={{ . }}
      {{- end }}
      {{- with $restore.discard }}
      - --restore-discard={{ . }}
      {{- end }}
      {{- if $restore.keySecret.name }}
      - --restore-key-file=/etc/pontoon/restore-key/key
      {{- end }}
      {{- if $restore.s3.instanceCredentials }}
      - --restore-instance-credentials
      {{- end }}
      {{- end }}
      {{- with $values.recover }}
      - --recover={{ . }}
      {{- end }}
      {{- include "pontoon.flags" $values.settings | indent 6 }}
    env:
      - name: POD_NAME
        valueFrom: {fieldRef: {fieldPath: metadata.name}}
      - {name: PONTOON_VOLUME_CLAIM_TEMPLATE, value: data}
      - {name: PONTOON_TERMINATION_GRACE_PERIOD, value: "{{ int $values.terminationGracePeriodSeconds }}"}
      {{- with $values.maxFeatureLevel }}
      - {name: PONTOON_MAX_FEATURE_LEVEL, value: "{{ int . }}"}
      {{- end }}
      {{- /* For `kubectl exec POD -- pontoon ...`. */}}
      {{- if $values.tls.client.enabled }}
      - {name: PONTOONCTL_ENDPOINTS, value: "https://localhost:2379"}
      - {name: PONTOONCTL_CACERT, value: /etc/pontoon/client-tls/ca.crt}
      {{- end }}
      {{- if $values.tls.client.clientCertAuth }}
      - {name: PONTOONCTL_CERT, value: /etc/pontoon/client-tls/tls.crt}
      - {name: PONTOONCTL_KEY, value: /etc/pontoon/client-tls/tls.key}
      {{- end }}
      {{- if $restores }}
      {{- include "pontoon.s3Env" $restore.s3 | indent 6 }}
      {{- end }}
      {{- with $values.extraEnv }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    {{- /* The restore's secrets are optional, so that pods still start after they are deleted. */}}
    {{- if and $restores $restore.s3.credentialsSecret }}
    envFrom:
      - secretRef: {name: {{ quote $restore.s3.credentialsSecret }}, optional: true}
    {{- end }}
    ports:
      - {name: client, containerPort: 2379}
      - {name: peer, containerPort: 2380}
      - {name: metrics, containerPort: 2381}
    {{- /*
    A first start waits for the slowest pod, or for a restore, so the startup probe allows an hour. After that, only
    /livez triggers a restart, and it does not require a leader. It also passes while a long start makes progress.
    */}}
    startupProbe:
      httpGet: {path: /livez, port: metrics}
      periodSeconds: 2
      timeoutSeconds: 2
      failureThreshold: 1800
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
    resources: {{- toYaml $values.resources | nindent 6 }}
    securityContext: {{- toYaml $values.securityContext | nindent 6 }}
    volumeMounts:
      - {name: data, mountPath: /var/lib/pontoon}
      {{- $secrets := dict }}
      {{- if $values.tls.client.enabled }}
      {{- $_ := set $secrets "client-tls" (dict "secretName" (include "pontoon.clientTlsSecret" $root)) }}
      {{- end }}
      {{- if $values.tls.peer.enabled }}
      {{- $_ := set $secrets "peer-tls" (dict "secretName" (include "pontoon.peerTlsSecret" $root)) }}
      {{- end }}
      {{- if $password.name }}
      {{- $items := list (dict "key" $password.key "path" "password") }}
      {{- $_ := set $secrets "root-password" (dict "secretName" $password.name "items" $items) }}
      {{- end }}
      {{- if and $restores $restore.keySecret.name }}
      {{- $items := list (dict "key" $restore.keySecret.key "path" "key") }}
      {{- $_ := set $secrets "restore-key" (dict "secretName" $restore.keySecret.name "items" $items "optional" true) }}
      {{- end }}
      {{- include "pontoon.secretMounts" $secrets | indent 6 }}
      {{- with $values.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
{{- if or $secrets $values.extraVolumes }}
volumes:
  {{- include "pontoon.secretVolumes" $secrets | indent 2 }}
  {{- with $values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}

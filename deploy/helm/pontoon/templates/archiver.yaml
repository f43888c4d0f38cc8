{{- $archiver := .Values.archiver }}
{{- if $archiver.enabled }}
{{- $name := printf "%s-archiver" (include "pontoon.name" .) }}
{{- $labels := set (include "pontoon.releaseLabels" . | fromYaml) "app.kubernetes.io/component" "archiver" }}
{{- $tls := .Values.tls.client }}
{{- $password := .Values.auth.rootPasswordSecret }}
{{- $secrets := dict }}
{{- if $tls.enabled }}
{{- $items := list (dict "key" "ca.crt" "path" "ca.crt") }}
{{- $_ := set $secrets "ca" (dict "secretName" (include "pontoon.clientTlsSecret" .) "items" $items) }}
{{- end }}
{{- if $tls.clientCertAuth }}
{{- $_ := set $secrets "tls" (dict "secretName" (include "pontoon.archiverTlsSecret" .)) }}
{{- end }}
{{- if $archiver.keySecret.name }}
{{- $items := list (dict "key" $archiver.keySecret.key "path" "key") }}
{{- $_ := set $secrets "archive-key" (dict "secretName" $archiver.keySecret.name "items" $items) }}
{{- end }}
{{- /* With its own account, the archiver can have a cloud role that the members lack. */}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
  {{- with $archiver.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  replicas: {{ int $archiver.replicas }}
  {{- /* Without a surge, a new pod never waits for a volume that the old one still holds. */}}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels: {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- toYaml $labels | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- include "pontoon.optional" (pick .Values "imagePullSecrets") | indent 6 }}
      {{- include "pontoon.optional" (pick $archiver "nodeSelector" "tolerations") | indent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- toYaml $labels | nindent 20 }}
      containers:
        - name: archiver
          {{- include "pontoon.image" . | nindent 10 }}
          {{- /* The image's working directory belongs to another user. */}}
          workingDir: /tmp
          args:
            - archive
            - run
            - {{ quote $archiver.location }}
            {{- if $archiver.keySecret.name }}
            - --key-file=/etc/pontoon/archive-key/key
            {{- end }}
            {{- if $archiver.s3.instanceCredentials }}
            - --instance-credentials
            {{- end }}
            {{- include "pontoon.flags" $archiver.settings | indent 12 }}
          env:
            - {name: PONTOONCTL_ENDPOINTS, value: {{ include "pontoon.clientUrl" . | quote }}}
            {{- if $tls.enabled }}
            - {name: PONTOONCTL_CACERT, value: /etc/pontoon/ca/ca.crt}
            {{- end }}
            {{- if $tls.clientCertAuth }}
            - {name: PONTOONCTL_CERT, value: /etc/pontoon/tls/tls.crt}
            - {name: PONTOONCTL_KEY, value: /etc/pontoon/tls/tls.key}
            {{- end }}
            {{- if $password.name }}
            - {name: PONTOONCTL_USER, value: root}
            - name: PONTOONCTL_PASSWORD
              valueFrom:
                secretKeyRef: {{- toYaml $password | nindent 18 }}
            {{- end }}
            {{- include "pontoon.s3Env" $archiver.s3 | indent 12 }}
            {{- with $archiver.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $archiver.s3.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{- toYaml $archiver.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- include "pontoon.secretMounts" $secrets | indent 12 }}
            {{- with $archiver.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- include "pontoon.secretVolumes" $secrets | indent 8 }}
        {{- with $archiver.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}

{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- /* Without peer certificates, anything that can reach the peer port is trusted as a member. */}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "pontoon.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "pontoon.memberLabels" . | nindent 6 }}
  policyTypes: [Ingress{{ if $policy.egress.enabled }}, Egress{{ end }}]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "pontoon.memberLabels" . | nindent 14 }}
    - ports: [{port: 2379}]
      {{- with $policy.clientsFrom }}
      from:
        - podSelector:
            matchLabels: {{- include "pontoon.releaseLabels" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports: [{port: 2381}]
      {{- with $policy.metricsFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
  {{- if $policy.egress.enabled }}
  egress:
    - to:
        - podSelector:
            matchLabels: {{- include "pontoon.memberLabels" . | nindent 14 }}
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- /* The API server is not a pod, so no selector matches it. */}}
    - ports:
        {{- range $policy.egress.apiServerPorts }}
        - port: {{ int . }}
        {{- end }}
    {{- with $policy.egress.extraRules }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
{{- end }}

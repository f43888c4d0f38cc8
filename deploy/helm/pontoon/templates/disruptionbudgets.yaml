{{- if .Values.podDisruptionBudget.enabled }}
{{- range $role, $suffix := dict "voter" "" "read-replica" "-replica" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "pontoon.name" $ }}{{ $suffix }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
spec:
  maxUnavailable: {{ int $.Values.podDisruptionBudget.maxUnavailable }}
  selector:
    matchLabels: {{- include "pontoon.roleLabels" (list $ $role) | nindent 6 }}
{{- end }}
{{- end }}

{{- $name := include "pontoon.name" . }}
{{- /* Gives each member a DNS name. It must resolve before the pod is ready, because members need each other for that. */}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "pontoon.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
{{- range $role, $suffix := dict "voter" "" "read-replica" "-replica" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}{{ $suffix }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
  {{- with $.Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  selector: {{- include "pontoon.roleLabels" (list $ $role) | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
{{- end }}

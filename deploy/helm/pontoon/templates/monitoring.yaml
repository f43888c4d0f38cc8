{{- $monitor := .Values.monitoring.podMonitor }}
{{- $alerts := .Values.monitoring.prometheusRule }}
{{- $labels := include "pontoon.labels" . }}
{{- if $monitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "pontoon.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (fromYaml $labels) $monitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "pontoon.memberLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ $monitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "pontoon.job" . }}}
        {{- /* A pod's name outlives its address. */}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}

{{- if $alerts.enabled }}
{{- /* files/rules.yml links to deploy/prometheus/rules.yml. Each release's copy selects only its own job. */}}
{{- $job := printf "job=%q" (include "pontoon.job" .) }}
{{- $rules := .Files.Get "files/rules.yml" | replace "job=~\"pontoon.*\"" $job | fromYaml }}
{{- $unknown := $alerts.disabledAlerts }}
{{- range $group := required "files/rules.yml is missing: copy the chart with `helm package`" $rules.groups }}
{{- $kept := list }}
{{- range $group.rules }}
{{- $unknown = without $unknown .alert }}
{{- if not (has .alert $alerts.disabledAlerts) }}
{{- $kept = append $kept . }}
{{- end }}
{{- end }}
{{- $_ := set $group "rules" $kept }}
{{- end }}
{{- with $unknown }}
{{- fail (printf "monitoring.prometheusRule.disabledAlerts has unknown alerts: %s" (join ", " .)) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "pontoon.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- merge (fromYaml $labels) $alerts.labels | toYaml | nindent 4 }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}

{{- /* Rules that involve several values. values.schema.json has the others. */ -}}
{{- $name := include "pontoon.name" . }}
{{- /* Kubernetes cannot create the pods of a StatefulSet whose name, here NAME-replica, exceeds 52 characters. */ -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,42}[a-z0-9])?$" $name) }}
{{- fail (printf "the name %s must start with a letter and have at most 44 letters, digits and dashes: choose another release name, or set fullnameOverride" $name) }}
{{- end }}

{{- $limit := int (dig "max-read-replicas" 16 .Values.settings) }}
{{- if gt (int .Values.readReplicas) $limit }}
{{- fail (printf "readReplicas exceeds the limit of %d: raise settings.max-read-replicas" $limit) }}
{{- end }}

{{- $tls := .Values.tls }}
{{- range $port := list "client" "peer" }}
{{- $values := get $tls $port }}
{{- if and $values.enabled (not $values.secretName) (not $tls.certManager.issuerRef) }}
{{- fail (printf "tls.%s has no certificate: set tls.%s.secretName or tls.certManager.issuerRef" $port $port) }}
{{- end }}
{{- if and $values.secretName (not $values.enabled) }}
{{- fail (printf "tls.%s.secretName has no effect: set tls.%s.enabled" $port $port) }}
{{- end }}
{{- end }}
{{- if and $tls.certManager.issuerRef (not $tls.client.enabled) (not $tls.peer.enabled) }}
{{- fail "tls.certManager.issuerRef has no effect: set tls.client.enabled or tls.peer.enabled" }}
{{- end }}
{{- if and $tls.client.clientCertAuth (not $tls.client.enabled) }}
{{- fail "tls.client.clientCertAuth requires TLS: set tls.client.enabled" }}
{{- end }}

{{- if .Values.archiver.enabled }}
{{- if not .Values.archiver.location }}
{{- fail "the archiver has no location: set archiver.location" }}
{{- end }}
{{- if and $tls.client.clientCertAuth (not .Values.archiver.tlsSecretName) (not $tls.certManager.issuerRef) }}
{{- fail "the archiver has no client certificate: set archiver.tlsSecretName or tls.certManager.issuerRef" }}
{{- end }}
{{- end }}

{{- with .Values.restore }}
{{- if and (or .at .cluster .discard .keySecret.name .s3.credentialsSecret) (not .location) }}
{{- fail "the restore has no location, so the store would start empty: set restore.location" }}
{{- end }}
{{- end }}

{{- if and .Values.monitoring.prometheusRule.enabled (not .Values.monitoring.podMonitor.enabled) }}
{{- fail "the alerts select the job of the PodMonitor: set monitoring.podMonitor.enabled" }}
{{- end }}

{{- with .Values.recover }}
{{- if not (regexMatch (printf "^%s(-replica)?-[0-9]+/" $name) .) }}
{{- fail (printf "recover names no pod of this release: set it as the pods log it, such as %s-0/8e9e05c52164694d" $name) }}
{{- end }}
{{- end }}

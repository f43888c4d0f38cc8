{{- $name := include "pontoon.name" . }}
{{- $tls := .Values.tls }}
{{- $pods := printf "*.%s" (include "pontoon.peerDomain" .) }}
{{- $both := list "server auth" "client auth" }}
{{- /* Pods are named by a wildcard, so that scaling needs no new certificate. */}}
{{- $certificates := dict }}

{{- if and $tls.peer.enabled (not $tls.peer.secretName) }}
{{- $_ := set $certificates "peer" (dict "dnsNames" (list $pods) "usages" $both) }}
{{- end }}

{{- if and $tls.client.enabled (not $tls.client.secretName) }}
{{- $names := list "localhost" $pods }}
{{- range $service := list $name (printf "%s-replica" $name) }}
{{- $short := printf "%s.%s" $service $.Release.Namespace }}
{{- $names = concat $names (list $service $short (printf "%s.svc" $short) (printf "%s.svc.%s" $short $.Values.clusterDomain)) }}
{{- end }}
{{- $names = concat $names $tls.certManager.extraDnsNames }}
{{- $_ := set $certificates "client" (dict "dnsNames" $names "ipAddresses" (list "127.0.0.1") "usages" $both) }}
{{- end }}

{{- if and .Values.archiver.enabled $tls.client.clientCertAuth (not .Values.archiver.tlsSecretName) }}
{{- $_ := set $certificates "archiver" (dict "commonName" (printf "%s-archiver" $name) "usages" (list "client auth")) }}
{{- end }}

{{- range $purpose, $spec := $certificates }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $purpose }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
spec:
  secretName: {{ include (printf "pontoon.%sTlsSecret" $purpose) $ }}
  issuerRef: {{- toYaml $tls.certManager.issuerRef | nindent 4 }}
  duration: {{ $tls.certManager.duration }}
  subject: {organizations: [Pontoon]}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  {{- set $spec "usages" (prepend $spec.usages "digital signature") | toYaml | nindent 2 }}
{{- end }}

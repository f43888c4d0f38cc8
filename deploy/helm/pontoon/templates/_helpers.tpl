{{- define "pontoon.name" -}}
{{- $default := ternary .Release.Name (printf "%s-pontoon" .Release.Name) (contains "pontoon" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default -}}
{{- end }}

{{/* The DNS suffix of Services in the release's namespace. */}}
{{- define "pontoon.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS suffix of the members' pods. */}}
{{- define "pontoon.peerDomain" -}}
{{ include "pontoon.name" . }}-peers.{{ include "pontoon.domain" . }}
{{- end }}

{{- define "pontoon.clientScheme" -}}
{{ ternary "https" "http" .Values.tls.client.enabled }}
{{- end }}

{{- define "pontoon.clientUrl" -}}
{{ include "pontoon.clientScheme" . }}://{{ include "pontoon.name" . }}.{{ include "pontoon.domain" . }}:2379
{{- end }}

{{/* The Prometheus job. The alerts aggregate by job, so each store needs its own. */}}
{{- define "pontoon.job" -}}
pontoon/{{ .Release.Namespace }}/{{ include "pontoon.name" . }}
{{- end }}

{{- define "pontoon.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "pontoon.releaseLabels" -}}
app.kubernetes.io/name: pontoon
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the voters and the read replicas, but not the archiver. */}}
{{- define "pontoon.memberLabels" -}}
{{ include "pontoon.releaseLabels" . }}
app.kubernetes.io/component: member
{{- end }}

{{/* Takes a list of the context and a role: voter or read-replica. */}}
{{- define "pontoon.roleLabels" -}}
{{ include "pontoon.memberLabels" (first .) }}
pontoon/role: {{ last . }}
{{- end }}

{{/* Not for pods or volume claims: a new chart version would restart the former, and the latter are immutable. */}}
{{- define "pontoon.labels" -}}
{{ include "pontoon.releaseLabels" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Turns a map into flags. toJson keeps large numbers out of scientific notation. */}}
{{- define "pontoon.flags" -}}
{{- range $name, $value := . }}
{{- if not (kindIs "invalid" $value) }}
- {{ printf "--%s=%s" $name (ternary $value (toJson $value) (kindIs "string" $value)) | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* Renders the entries of a map that are not empty. */}}
{{- define "pontoon.optional" -}}
{{- range $name, $value := . }}
{{- if $value }}
{{ toYaml (dict $name $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes `archiver.s3` or `restore.s3`. */}}
{{- define "pontoon.s3Env" -}}
{{- with .region }}
- {name: AWS_REGION, value: {{ quote . }}}
{{- end }}
{{- with .endpoint }}
- {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
{{- end }}
{{- end }}

{{- define "pontoon.clientTlsSecret" -}}
{{ .Values.tls.client.secretName | default (printf "%s-client-tls" (include "pontoon.name" .)) }}
{{- end }}

{{- define "pontoon.peerTlsSecret" -}}
{{ .Values.tls.peer.secretName | default (printf "%s-peer-tls" (include "pontoon.name" .)) }}
{{- end }}

{{- define "pontoon.archiverTlsSecret" -}}
{{ .Values.archiver.tlsSecretName | default (printf "%s-archiver-tls" (include "pontoon.name" .)) }}
{{- end }}

{{/* Both take a map from a directory in /etc/pontoon to a secret volume source. */}}
{{- define "pontoon.secretMounts" -}}
{{- range $name, $_ := . }}
- {name: {{ $name }}, mountPath: /etc/pontoon/{{ $name }}, readOnly: true}
{{- end }}
{{- end }}

{{- define "pontoon.secretVolumes" -}}
{{- range $name, $source := . }}
- name: {{ $name }}
  secret: {{- toYaml $source | nindent 4 }}
{{- end }}
{{- end }}

{{- /* Members read the size of both StatefulSets, so the second one exists even without read replicas. */ -}}
{{- $name := include "pontoon.name" . }}
{{- range $role := list "voter" "read-replica" }}
{{- $isVoter := eq $role "voter" }}
{{- $values := deepCopy $.Values }}
{{- if not $isVoter }}
{{- $values = mergeOverwrite $values (deepCopy $.Values.readReplicaOverrides) }}
{{- end }}
{{- $labels := include "pontoon.roleLabels" (list $ $role) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}{{ if not $isVoter }}-replica{{ end }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
spec:
  replicas: {{ ternary $values.voters $values.readReplicas $isVoter | int }}
  serviceName: {{ $name }}-peers
  {{- /* No voter of a new store becomes ready until all of them are running. */}}
  podManagementPolicy: Parallel
  {{- /* Without rollingUpdate, the controller recreates a deleted pod with the old values during an update. */}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  minReadySeconds: {{ int $values.minReadySeconds }}
  {{- /* A read replica's volume is only a copy. The voters' volumes outlive a scale to 0 and an uninstall. */}}
  {{- $retention := ternary "Retain" "Delete" $isVoter }}
  persistentVolumeClaimRetentionPolicy: {whenScaled: {{ $retention }}, whenDeleted: {{ $retention }}}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (fromYaml $labels) $values.podLabels | toYaml | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec: {{- include "pontoon.memberPod" (dict "root" $ "role" $role "values" $values) | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- $labels | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $values.persistence.size }}}
{{- end }}

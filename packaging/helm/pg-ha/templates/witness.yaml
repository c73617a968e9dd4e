{{- if .Values.witness.enabled }}
{{ include "pg-ha.statefulSet" (dict
  "root" .
  "role" "witness"
  "name" (printf "%s-witness" (include "pg-ha.name" .))
  "replicas" 1
  "size" .Values.witness.storageSize
  "resources" .Values.witness.resources) }}
{{- end }}

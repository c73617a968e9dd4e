{{- include "pg-ha.checks" . -}}
{{ include "pg-ha.statefulSet" (dict
  "root" .
  "role" "data"
  "name" (include "pg-ha.name" .)
  "replicas" .Values.members
  "size" .Values.storage.size
  "resources" .Values.resources) }}

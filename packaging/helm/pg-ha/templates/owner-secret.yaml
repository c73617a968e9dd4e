{{- $owner := .Values.owner }}
{{- if and $owner.name (not $owner.existingSecret) }}
{{- $name := include "pg-ha.ownerSecret" . }}
{{- $password := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "password" "" | b64dec | default (randAlphaNum 32) }}
{{- $host := printf "%s-rw.%s.svc" (include "pg-ha.name" .) .Release.Namespace }}
{{- $port := int .Values.service.port }}
{{- $parts := list }}
{{- range list $owner.name $password .Values.auth.database }}
{{- $parts = append $parts (urlquery . | replace "+" "%20") }}
{{- end }}
{{- $uri := printf "postgresql://%s:%s@%s:%d/%s" (index $parts 0) (index $parts 1) $host $port (index $parts 2) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  {{- range $key, $value := dict "username" $owner.name "password" $password "host" $host "port" (toString $port) "dbname" .Values.auth.database "uri" $uri }}
  {{ $key }}: {{ b64enc $value | quote }}
  {{- end }}
{{- end }}

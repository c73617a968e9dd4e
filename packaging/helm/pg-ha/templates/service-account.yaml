{{- with .Values.serviceAccount }}
{{- if .create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .name | default (include "pg-ha.name" $) | toJson }}
  labels: {{- include "pg-ha.labels" $ | nindent 4 }}
  annotations: {{ .annotations | default dict | toJson }}
{{- else if .annotations }}
{{- fail "serviceAccount.annotations needs serviceAccount.create" }}
{{- end }}
{{- end }}

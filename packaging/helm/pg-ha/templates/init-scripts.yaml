{{- with .Values.initScripts }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "pg-ha.name" $ }}-init
  labels: {{- include "pg-ha.labels" $ | nindent 4 }}
data: {{ toJson . }}
{{- end }}

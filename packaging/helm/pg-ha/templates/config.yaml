{{- with .Values.config }}
# A rule's options may have a password.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "pg-ha.name" $ }}-config
  labels: {{- include "pg-ha.labels" $ | nindent 4 }}
data:
  group.toml: {{ b64enc . | quote }}
{{- end }}

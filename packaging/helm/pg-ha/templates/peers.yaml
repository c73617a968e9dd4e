apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "pg-ha.name" . }}-peers
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
data:
  peers: {{ include "pg-ha.peers" . | quote }}

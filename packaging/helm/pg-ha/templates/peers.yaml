apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "pg-ha.name" . }}-peers
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
data:
  peers: {{ include "pg-ha.peers" . | quote }}
  # For the hook of the next upgrade.
  rollout: {{ include "pg-ha.rollout" . | quote }}
  {{- if .Values.detach }}
  detach: "true"
  {{- end }}

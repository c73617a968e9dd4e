apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "pg-ha.name" . | quote }}
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "pg-ha.selector" . | nindent 6 }}

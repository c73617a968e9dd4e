{{- if ne (toString .Values.disruptionBudget) "false" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "pg-ha.name" . | quote }}
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
spec:
  # A group of two stops writes without either. A single member has no way to avoid that, and does not block drains.
  maxUnavailable: {{ eq (include "pg-ha.peers" . | splitList "," | len) 2 | ternary 0 1 }}
  selector:
    matchLabels: {{- include "pg-ha.selector" . | nindent 6 }}
{{- end }}

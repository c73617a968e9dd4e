{{- $labels := merge (include "pg-ha.labels" . | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "pg-ha.name" . | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "pg-ha.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      relabelings:
        # The alert rules select this job.
        - {action: replace, targetLabel: job, replacement: pg_ha}
        # A pod's address changes at every restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "pg-ha.name" . | quote }}
  labels: {{ toJson $labels }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}

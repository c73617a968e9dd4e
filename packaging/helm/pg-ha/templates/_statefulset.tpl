{{/* The StatefulSet of the members with data, or of the witness. Takes root, role, name, replicas, size and resources. */}}
{{- define "pg-ha.statefulSet" -}}
{{- $root := .root -}}
{{- $values := .root.Values -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .name | quote }}
  labels: {{- include "pg-ha.labels" $root | nindent 4 }}
spec:
  serviceName: {{ include "pg-ha.name" $root }}-members
  replicas: {{ .replicas }}
  # No member becomes ready without a majority, so none may wait for another.
  podManagementPolicy: Parallel
  # In an upgrade, the Services and the primary must count on a member before the next one stops.
  minReadySeconds: 10
  updateStrategy:
    {{- if eq .role "witness" }}
    # Kubernetes would restart the witness together with a member, and the group would have no majority.
    type: OnDelete
    {{- else if eq $values.updateStrategy "OnDelete" }}
    type: OnDelete
    {{- else }}
    # The defaults. Only what the chart has set goes away at a change to OnDelete, which rejects it.
    type: RollingUpdate
    rollingUpdate: {partition: 0}
    {{- end }}
  selector:
    matchLabels:
      {{- include "pg-ha.selector" $root | nindent 6 }}
      app.kubernetes.io/component: {{ .role }}
  template: {{- include "pg-ha.member" . | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storage.className }}
        storageClassName: {{ toJson . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .size }}
{{- end }}

{{/* A text that changes when an upgrade makes Kubernetes restart the members. Empty if it never does. */}}
{{- define "pg-ha.rollout" -}}
{{- if ne .Values.updateStrategy "OnDelete" -}}
{{- include "pg-ha.member" (dict "root" . "role" "data" "resources" .Values.resources) | sha256sum -}}
{{- end -}}
{{- end }}

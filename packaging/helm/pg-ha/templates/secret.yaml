{{- if not .Values.auth.existingSecret }}
{{- $name := include "pg-ha.secret" . }}
{{- $present := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "pg-ha.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and so must their password.
    helm.sh/resource-policy: keep
data:
  {{- if $present }}
  {{- toYaml $present.data | nindent 2 }}
  {{- else }}
  {{ toJson .Values.auth.passwordKey }}: {{ randAlphaNum 32 | b64enc | quote }}
  {{- end }}
{{- end }}

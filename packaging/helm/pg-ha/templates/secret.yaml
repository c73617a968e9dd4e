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
  {{- /* Under a new key, the password stays the same. */}}
  {{- $data := $present.data | default dict }}
  {{- $password := pluck (keys $data | sortAlpha | first | default "") $data | first | default (randAlphaNum 32 | b64enc) }}
  {{- merge $data (dict .Values.auth.passwordKey $password) | toYaml | nindent 2 }}
{{- end }}

{{/* What the members' pods and the hook's pod have in common. */}}

{{/* A variable's value. Kubernetes would expand $(NAME) in it. */}}
{{- define "pg-ha.literal" -}}
{{ . | replace "$" "$$" | toJson }}
{{- end }}

{{- define "pg-ha.pod" -}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ toJson . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "pg-ha.container" -}}
image: {{ printf "%s:%s" .Values.image.repository .Values.image.tag | toJson }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The variables of the superuser's login. */}}
{{- define "pg-ha.login" -}}
- name: POSTGRES_USER
  value: {{ include "pg-ha.literal" .Values.auth.superuser }}
- name: POSTGRES_DB
  value: {{ include "pg-ha.literal" .Values.auth.database }}
- name: POSTGRES_PASSWORD_FILE
  value: /etc/pg-ha/superuser/password
{{- end }}

{{/* The source of the volume with the password. */}}
{{- define "pg-ha.password" -}}
secretName: {{ include "pg-ha.secret" . | toJson }}
defaultMode: 0440
items:
  - key: {{ toJson .Values.auth.passwordKey }}
    path: password
{{- end }}

{{/* The release's name begins every object's name. Its pods' names are the nodes' names in pg_ha. */}}
{{- define "pg-ha.name" -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" .Release.Name) -}}
{{- fail "the release's name must begin with a letter, and have at most 40 letters, digits and hyphens" -}}
{{- end -}}
{{- .Release.Name -}}
{{- end }}

{{- define "pg-ha.secret" -}}
{{- .Values.auth.existingSecret | default (printf "%s-superuser" (include "pg-ha.name" .)) -}}
{{- end }}

{{- define "pg-ha.selector" -}}
app.kubernetes.io/name: pg-ha
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "pg-ha.labels" -}}
{{ include "pg-ha.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The domain of the members' host names. */}}
{{- define "pg-ha.domain" -}}
{{ include "pg-ha.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The host names of all members, separated by commas. */}}
{{- define "pg-ha.peers" -}}
{{- $name := include "pg-ha.name" . -}}
{{- $domain := include "pg-ha.domain" . -}}
{{- range $ordinal := until (int .Values.members) -}}
{{ if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $domain }}
{{- end -}}
{{- if .Values.witness.enabled }},{{ $name }}-witness-0.{{ $domain }}{{ end -}}
{{- end }}

{{/* The names by which clients reach the Services, separated by commas. */}}
{{- define "pg-ha.clientNames" -}}
{{- $names := list -}}
{{- range $suffix := list "rw" "ro" -}}
{{- $service := printf "%s-%s" (include "pg-ha.name" $) $suffix -}}
{{- $qualified := printf "%s.%s" $service $.Release.Namespace -}}
{{- $names = concat $names (list $service $qualified (printf "%s.svc" $qualified) (printf "%s.svc.%s" $qualified $.Values.clusterDomain)) -}}
{{- end -}}
{{- concat $names .Values.tls.extraNames | join "," -}}
{{- end }}

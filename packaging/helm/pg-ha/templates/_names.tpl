{{/* This name begins every object's name. The pods' names are the nodes' names in pg_ha. */}}
{{- define "pg-ha.name" -}}
{{- $name := .Release.Name -}}
{{- if .Values.fullnameOverride -}}
{{- $name = .Values.fullnameOverride -}}
{{- else if ne .Chart.Name "pg-ha" -}}
{{- /* A dependency with an alias. An older chart has named it after the release alone, and its volumes keep that name. */ -}}
{{- $former := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | default (lookup "v1" "Secret" .Release.Namespace (printf "%s-superuser" $name)) -}}
{{- if not (dig "metadata" "labels" "helm.sh/chart" "" $former | regexMatch (printf "^%s-[0-9]+[.]" .Chart.Name)) -}}
{{- $name = printf "%s-%s" $name .Chart.Name | lower | replace "_" "-" -}}
{{- end -}}
{{- end -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) -}}
{{- fail (printf "the name %q must begin with a letter, and have at most 40 letters, digits and hyphens; choose another release name or fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "pg-ha.ownerSecret" -}}
{{- .Values.owner.existingSecret | default (printf "%s-owner" (include "pg-ha.name" .)) -}}
{{- end }}

{{- define "pg-ha.backupClaim" -}}
{{- .Values.backup.existingClaim | default (printf "%s-backup" (include "pg-ha.name" .)) -}}
{{- end }}

{{- define "pg-ha.secret" -}}
{{- .Values.auth.existingSecret | default (printf "%s-superuser" (include "pg-ha.name" .)) -}}
{{- end }}

{{- define "pg-ha.selector" -}}
app.kubernetes.io/name: pg-ha
app.kubernetes.io/instance: {{ include "pg-ha.name" . | quote }}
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

{{/* The host names of the members with data, in the order of a rolling update and separated by commas. */}}
{{- define "pg-ha.restartOrder" -}}
{{- slice (include "pg-ha.peers" . | splitList ",") 0 (int .Values.members) | reverse | join "," -}}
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

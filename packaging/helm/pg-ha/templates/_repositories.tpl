{{/* A repository of backups is a claim or a Secret with pgbackrest.conf, and a name: a subdirectory or a stanza. */}}

{{/* The one that the group writes to, as JSON. */}}
{{- define "pg-ha.backupSource" -}}
{{- $backup := .Values.backup -}}
{{- $source := dict "name" $backup.name -}}
{{- if eq $backup.driver "directory" -}}
{{- $_ := set $source "claim" (include "pg-ha.backupClaim" .) -}}
{{- else -}}
{{- $_ := set $source "secret" (required "backup.driver pgbackrest needs backup.existingSecret" $backup.existingSecret) -}}
{{- end -}}
{{- toJson $source -}}
{{- end }}

{{/* The one that a new group is restored from. By default it is in the claim or Secret of the other. */}}
{{- define "pg-ha.restoreSource" -}}
{{- $restore := .Values.restore -}}
{{- $source := dict -}}
{{- if $restore.existingClaim -}}
{{- $source = dict "claim" $restore.existingClaim -}}
{{- else if $restore.existingSecret -}}
{{- $source = dict "secret" $restore.existingSecret -}}
{{- else -}}
{{- $source = include "pg-ha.backupSource" . | fromJson -}}
{{- end -}}
{{- set $source "name" $restore.name | toJson -}}
{{- end }}

{{/* How a pod reaches one, as JSON. Takes source, and use: backup or restore. */}}
{{- define "pg-ha.repository" -}}
{{- if .source.claim -}}
{{- $path := printf "/%s" .use -}}
{{- dict
  "path" $path
  "location" (list $path .source.name | compact | join "/")
  "volume" (dict "persistentVolumeClaim" (dict "claimName" .source.claim)) | toJson -}}
{{- else -}}
{{- $path := printf "/etc/pg-ha/%s" .use -}}
{{- dict
  "path" $path
  "location" (list (printf "%s/pgbackrest.conf" $path) .source.name | compact | join ":")
  "volume" (dict "secret" (dict "secretName" .source.secret "defaultMode" 0440)) | toJson -}}
{{- end -}}
{{- end }}

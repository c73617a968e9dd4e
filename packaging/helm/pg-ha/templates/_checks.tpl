{{/* Combinations of values that the schema cannot reject. */}}
{{- define "pg-ha.checks" -}}
{{- $values := .Values -}}
{{- $sharding := $values.sharding -}}
{{- $owner := $values.owner -}}
{{- $restore := $values.restore -}}
{{- $backup := $values.backup -}}
{{- if gt (len (compact (list $values.join $sharding.coordinator $sharding.shardOf $restore.enabled))) 1 -}}
{{- fail "only one of join, restore.enabled, sharding.coordinator and sharding.shardOf can be set" -}}
{{- end -}}
{{- if and (or $sharding.coordinator $sharding.shardOf) (or $values.detach $owner.name) -}}
{{- fail "a sharded cluster cannot have detach or owner.name" -}}
{{- end -}}
{{- if and $values.join (not $values.auth.existingSecret) -}}
{{- fail "join needs auth.existingSecret, with the password of the other cluster's superuser" -}}
{{- end -}}
{{- if and $values.join $owner.name (not $owner.existingSecret) -}}
{{- fail "join needs owner.existingSecret, with the password of the other cluster's owner" -}}
{{- end -}}
{{- if and $sharding.shardOf (not $values.auth.existingSecret) -}}
{{- fail "sharding.shardOf needs auth.existingSecret, with the password of the coordinator's superuser" -}}
{{- end -}}
{{- if $values.standbyOf -}}
{{- include "pg-ha.siteChecks" . -}}
{{- end -}}
{{- if and $values.region $values.regionFrom -}}
{{- fail "only one of region and regionFrom can be set" -}}
{{- end -}}
{{- $homeVotes := eq $values.failoverScope "region" -}}
{{- $remoteSync := eq $values.syncRegion "other" -}}
{{- if and $homeVotes $remoteSync -}}
{{- fail "failoverScope region and syncRegion other exclude each other" -}}
{{- end -}}
{{- if and (or $homeVotes $remoteSync) (not (or $values.region $values.regionFrom $values.standbyOf)) -}}
{{- fail "failoverScope region and syncRegion other need region or regionFrom" -}}
{{- end -}}
{{- if and $homeVotes (or $sharding.coordinator $sharding.shardOf) -}}
{{- fail "a sharded cluster cannot have failoverScope region" -}}
{{- end -}}
{{- if and $owner.existingSecret (not $owner.name) -}}
{{- fail "owner.existingSecret needs owner.name" -}}
{{- end -}}
{{- if eq $owner.name $values.auth.superuser -}}
{{- fail "owner.name cannot be the superuser" -}}
{{- end -}}
{{- if and $backup.enabled (eq $backup.driver "directory") $backup.existingSecret -}}
{{- fail "backup.existingSecret needs backup.driver pgbackrest" -}}
{{- end -}}
{{- if and (not $restore.enabled) (or $restore.time $restore.existingClaim $restore.existingSecret $restore.name) -}}
{{- fail "the values under restore need restore.enabled" -}}
{{- end -}}
{{- if and $restore.existingClaim $restore.existingSecret -}}
{{- fail "only one of restore.existingClaim and restore.existingSecret can be set" -}}
{{- end -}}
{{- if and $restore.enabled $backup.enabled -}}
{{- $from := include "pg-ha.restoreSource" . | fromJson -}}
{{- if eq (toJson $from) (include "pg-ha.backupSource" .) -}}
{{- fail "a restored group cannot write to the backups that it comes from; give it a new backup.name" -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* What a release shares with the other site of its group. */}}
{{- define "pg-ha.siteChecks" -}}
{{- $values := .Values -}}
{{- $owner := $values.owner -}}
{{- $backup := $values.backup -}}
{{- if or $values.restore.enabled $values.detach -}}
{{- fail "standbyOf cannot be combined with restore.enabled or detach, which found a group" -}}
{{- end -}}
{{- if not $values.auth.existingSecret -}}
{{- fail "standbyOf needs auth.existingSecret, with the password of the other site's superuser" -}}
{{- end -}}
{{- if and $owner.name (not $owner.existingSecret) -}}
{{- fail "standbyOf needs owner.existingSecret, with the password of the other site's owner" -}}
{{- end -}}
{{- if and $backup.enabled (eq $backup.driver "directory") (not $backup.existingClaim) -}}
{{- fail "standbyOf needs backup.existingClaim or the driver pgbackrest, because both sites use one repository" -}}
{{- end -}}
{{- $name := include "pg-ha.name" . -}}
{{- if regexMatch (printf "(^|,)%s-[0-9]+[.]" $name) $values.standbyOf -}}
{{- fail (printf "standbyOf names a pod of a release %q; the pods of two sites need different names, so choose another release name or fullnameOverride" $name) -}}
{{- end -}}
{{- end }}

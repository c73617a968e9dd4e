{{/* The members' settings, one per line. The user's override the chart's, but add to the certificate's names. */}}
{{- define "pg-ha.settings" -}}
{{- $settings := dict -}}
{{- if .root.Values.tls.existingSecret -}}
{{- $settings = dict "ssl" "on" "ssl_cert_file" "/etc/pg-ha/tls/tls.crt" "ssl_key_file" "/etc/pg-ha/tls/tls.key" "ssl_ca_file" "/etc/pg-ha/tls/ca.crt" -}}
{{- else if .hasData -}}
{{- $settings = dict "ha.tls_names" (include "pg-ha.clientNames" .root) -}}
{{- end -}}
{{- if .hasData -}}
{{- range $name, $value := .root.Values.settings -}}
{{- /* Helm would print 1000000 as 1e+06. */ -}}
{{- $text := kindIs "string" $value | ternary $value (toJson $value) -}}
{{- if eq (lower $name) "ha.tls_names" -}}
{{- $text = list (get $settings "ha.tls_names") $text | compact | join "," -}}
{{- end -}}
{{- $_ := set $settings (lower $name) $text -}}
{{- end -}}
{{- end -}}
{{- range $name, $value := $settings -}}
{{ $name }}={{ $value }}
{{ end -}}
{{- end }}

{{/* The user's affinity, and the rule that keeps the members apart. */}}
{{- define "pg-ha.affinity" -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "pg-ha.selector" . | fromYaml)) -}}
{{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) -}}
{{- if eq .Values.antiAffinity "required" -}}
{{- $apart = dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term) -}}
{{- end -}}
{{- $affinity := .Values.affinity | default dict | deepCopy -}}
{{- $rules := $affinity.podAntiAffinity | default dict -}}
{{- range $kind, $terms := $apart -}}
{{- $_ := set $rules $kind (concat $terms (get $rules $kind | default list)) -}}
{{- end -}}
{{- set $affinity "podAntiAffinity" $rules | toJson -}}
{{- end }}

{{/* The template of a member's pod. Takes root, role and resources. */}}
{{- define "pg-ha.member" -}}
{{- $root := .root -}}
{{- $values := .root.Values -}}
{{- $release := include "pg-ha.name" $root -}}
{{- $hasData := eq .role "data" -}}
{{- $sharding := $values.sharding -}}
{{- $account := $values.serviceAccount -}}
{{- $owner := and $hasData $values.owner.name -}}
{{- $config := and $hasData (not (empty $values.config)) -}}
{{- $region := $values.region -}}
{{- if and $values.standbyOf (not $region) (not $values.regionFrom) -}}
{{- $region = $release -}}
{{- end -}}
{{- $backup := dict -}}
{{- if and $hasData $values.backup.enabled -}}
{{- $backup = include "pg-ha.repository" (dict "use" "backup" "source" (include "pg-ha.backupSource" $root | fromJson)) | fromJson -}}
{{- end -}}
{{- $restore := dict -}}
{{- if and $hasData $values.restore.enabled -}}
{{- $restore = include "pg-ha.repository" (dict "use" "restore" "source" (include "pg-ha.restoreSource" $root | fromJson)) | fromJson -}}
{{- end -}}
{{- /* A pod cannot have one claim as two volumes. */ -}}
{{- $restoreVolume := eq (toJson $restore.volume) (toJson $backup.volume) | ternary "backup" "restore" -}}
metadata:
  {{- $own := include "pg-ha.selector" $root | fromYaml | merge (dict "app.kubernetes.io/component" .role) }}
  labels: {{ merge $own $values.podLabels | toJson }}
  {{- /* Running members must see the variable now, one at a time, and not when all restart some day. */}}
  annotations: {{ merge (empty $values.detach | ternary dict (dict "pg-ha/detach" "true")) $values.podAnnotations | toJson }}
spec:
  {{- include "pg-ha.pod" $root | nindent 2 }}
  automountServiceAccountToken: {{ $account.automountToken }}
  {{- if or $account.create $account.name }}
  serviceAccountName: {{ $account.name | default $release | toJson }}
  {{- end }}
  # The delay, the switchover, the clients, and the shutdown checkpoint.
  terminationGracePeriodSeconds: {{ add $values.stop.delaySeconds (mul 2 $values.stop.timeoutSeconds) 120 }}
  affinity: {{ include "pg-ha.affinity" $root }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "pg-ha.selector" $root | nindent 10 }}
  containers:
    - name: postgres
      {{- include "pg-ha.container" $root | nindent 6 }}
      resources: {{ toJson .resources }}
      {{- with $values.extraEnvFrom }}
      envFrom: {{ toJson . }}
      {{- end }}
      env:
        {{- include "pg-ha.login" $root | nindent 8 }}
        - name: PG_HA_NAME
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        # A copy of this object in another namespace must not pass for the original.
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef: {fieldPath: metadata.namespace}
        - name: PG_HA_HOST
          value: $(PG_HA_NAME).{{ $release }}-members.$(POD_NAMESPACE).svc.{{ $values.clusterDomain }}
        # The list is not in the template, so that a change of size restarts nobody.
        - name: PG_HA_PEERS
          valueFrom:
            configMapKeyRef: {name: {{ $release }}-peers, key: peers}
        # All members need it at once, and a rolling update would wait for the first to be ready.
        - name: PG_HA_DETACH
          valueFrom:
            configMapKeyRef: {name: {{ $release }}-peers, key: detach, optional: true}
        {{- with $values.regionFrom }}
        - name: PG_HA_REGION
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/{{ . }}']"}
        {{- end }}
        {{- $words := list }}
        {{- range $values.initdbArgs }}
        {{- $words = append $words (printf "'%s'" (replace "'" "'\\''" .)) }}
        {{- end }}
        {{- $variables := dict
          "PG_HA_ROLE" .role
          "PG_HA_SETTINGS" (include "pg-ha.settings" (dict "root" $root "hasData" $hasData))
          "PG_HA_CONFIG" ($config | ternary "/etc/pg-ha/config/group.toml" "")
          "PG_HA_REGION" $region
          "PG_HA_STANDBY_OF" $values.standbyOf
          "PG_HA_FAILOVER_SCOPE" ($hasData | ternary $values.failoverScope "")
          "PG_HA_SYNC_REGION" ($hasData | ternary $values.syncRegion "")
          "PG_HA_JOIN" ($hasData | ternary $values.join "")
          "PG_HA_CONSISTENCY" ($hasData | ternary $values.consistency "")
          "PG_HA_UNLOGGED" ($hasData | ternary $values.unlogged "")
          "PG_HA_SHARDED" (and $hasData $sharding.coordinator | empty | ternary "" "on")
          "PG_HA_SHARD_OF" ($hasData | ternary $sharding.shardOf "")
          "PG_HA_ALLOW" (join "," $values.auth.allow)
          "PG_HA_HBA" ($hasData | ternary (join "\n" $values.auth.hba) "")
          "PG_HA_STOP_DELAY" ($hasData | ternary $values.stop.delaySeconds 0 | toString)
          "PG_HA_STOP_TIMEOUT" (toString $values.stop.timeoutSeconds)
          "POSTGRES_INITDB_ARGS" ($hasData | ternary (join " " $words) "")
          "PGUSER" $values.auth.superuser
          "PGDATABASE" $values.auth.database }}
        {{- if $owner }}
        {{- $variables = merge $variables (dict "PG_HA_OWNER" $owner "PG_HA_OWNER_PASSWORD_FILE" "/etc/pg-ha/owner/password") }}
        {{- end }}
        {{- if $backup }}
        {{- $variables = merge $variables (dict
          "PG_HA_BACKUP_DRIVER" $values.backup.driver
          "PG_HA_BACKUP_TO" $backup.location
          "PG_HA_BACKUP_SCHEDULE" $values.backup.schedule
          "PG_HA_BACKUP_RETENTION" $values.backup.retention) }}
        {{- end }}
        {{- if $restore }}
        {{- $variables = merge $variables (dict "PG_HA_RESTORE_FROM" $restore.location "PG_HA_RESTORE_TIME" $values.restore.time) }}
        {{- end }}
        {{- range $name, $value := $variables }}
        {{- if $value }}
        - name: {{ $name }}
          value: {{ include "pg-ha.literal" $value }}
        {{- end }}
        {{- end }}
        {{- range $values.extraEnv }}
        {{- if or (get $variables .name) (and $values.regionFrom (eq .name "PG_HA_REGION")) (regexMatch "^(PGDATA|POD_NAMESPACE|POSTGRES_(USER|DB|PASSWORD)(_FILE)?|PG_HA_(NAME|HOST|PORT|PEERS|DETACH))$" .name) }}
        {{- fail (printf "extraEnv cannot set %s, which follows from the chart's other values" .name) }}
        {{- end }}
        - {{ toJson . }}
        {{- end }}
      ports:
        - {name: postgres, containerPort: 5432}
        - {name: read-write, containerPort: 6432}
        - {name: read-only, containerPort: 6433}
        - {name: http, containerPort: 6434}
        - {name: probes, containerPort: 6435}
      # It also answers while the member waits, clones, rewinds or recovers.
      livenessProbe:
        httpGet: {path: /liveness, port: probes}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      # A failover must not take the standbys' routers out of the Services.
      readinessProbe:
        httpGet: {path: /readiness, port: probes}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 5
      volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql}
        - {name: socket, mountPath: /var/run/postgresql}
        - {name: tmp, mountPath: /tmp}
        - {name: shm, mountPath: /dev/shm}
        - {name: superuser, mountPath: /etc/pg-ha/superuser, readOnly: true}
        {{- if $hasData }}
        - {name: init, mountPath: /docker-entrypoint-initdb.d, readOnly: true}
        {{- end }}
        {{- if $config }}
        - {name: config, mountPath: /etc/pg-ha/config, readOnly: true}
        {{- end }}
        {{- if $owner }}
        - {name: owner, mountPath: /etc/pg-ha/owner, readOnly: true}
        {{- end }}
        {{- if $values.tls.existingSecret }}
        - {name: tls, mountPath: /etc/pg-ha/tls, readOnly: true}
        {{- end }}
        {{- if $backup }}
        - {name: backup, mountPath: {{ $backup.path }}}
        {{- end }}
        {{- if $restore }}
        - {name: {{ $restoreVolume }}, mountPath: {{ $restore.path }}, readOnly: true}
        {{- end }}
        {{- range $values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - {name: socket, emptyDir: {}}
    - {name: tmp, emptyDir: {}}
    # The runtime's 64 MB are too few for parallel queries.
    - {name: shm, emptyDir: {medium: Memory}}
    - name: superuser
      secret: {{- include "pg-ha.password" $root | nindent 8 }}
    {{- if $hasData }}
    - name: init
      configMap: {name: {{ $release }}-init, optional: true}
    {{- end }}
    {{- if $config }}
    - name: config
      secret: {secretName: {{ $release }}-config, defaultMode: 0440}
    {{- end }}
    {{- if $owner }}
    - name: owner
      secret:
        secretName: {{ include "pg-ha.ownerSecret" $root | toJson }}
        defaultMode: 0440
        items: [{key: password, path: password}]
    {{- end }}
    {{- with $values.tls.existingSecret }}
    - name: tls
      secret: {secretName: {{ toJson . }}, defaultMode: 0440}
    {{- end }}
    {{- if $backup }}
    - {{ merge (dict "name" "backup") $backup.volume | toJson }}
    {{- end }}
    {{- if and $restore (eq $restoreVolume "restore") }}
    - {{ merge (dict "name" "restore") $restore.volume | toJson }}
    {{- end }}
    {{- range $values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

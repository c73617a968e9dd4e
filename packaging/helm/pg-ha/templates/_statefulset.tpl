{{/* The members' settings, one per line. The user's override the chart's. */}}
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
{{- $_ := set $settings $name (kindIs "string" $value | ternary $value (toJson $value)) -}}
{{- end -}}
{{- end -}}
{{- range $name, $value := $settings -}}
{{ $name }}={{ $value }}
{{ end -}}
{{- end }}

{{/* The StatefulSet of the members with data, or of the witness. Takes root, role, name, replicas, size and resources. */}}
{{- define "pg-ha.statefulSet" -}}
{{- $root := .root -}}
{{- $values := .root.Values -}}
{{- $release := include "pg-ha.name" $root -}}
{{- $hasData := eq .role "data" -}}
{{- $backup := and $hasData $values.backup.enabled -}}
{{- $toDirectory := eq $values.backup.driver "directory" -}}
{{- /* With --reuse-values, a release of an earlier chart lacks the key. */ -}}
{{- $sharding := $values.sharding | default dict -}}
{{- if gt (len (compact (list $values.join $sharding.coordinator $sharding.shardOf))) 1 -}}
{{- fail "only one of join, sharding.coordinator and sharding.shardOf can be set" -}}
{{- end -}}
{{- if and $values.join (not $values.auth.existingSecret) -}}
{{- fail "join needs auth.existingSecret, with the password of the other cluster's superuser" -}}
{{- end -}}
{{- if and $sharding.shardOf (not $values.auth.existingSecret) -}}
{{- fail "sharding.shardOf needs auth.existingSecret, with the password of the coordinator's superuser" -}}
{{- end -}}
{{- if and $backup $toDirectory $values.backup.existingSecret -}}
{{- fail "backup.existingSecret needs backup.driver pgbackrest" -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .name | quote }}
  labels: {{- include "pg-ha.labels" $root | nindent 4 }}
spec:
  serviceName: {{ $release }}-members
  replicas: {{ .replicas }}
  # No member becomes ready without a majority, so none may wait for another.
  podManagementPolicy: Parallel
  # In an upgrade, the Services and the primary must count on a member before the next one stops.
  minReadySeconds: 10
  {{- if not $hasData }}
  # Kubernetes would restart the witness together with a member, and the group would have no majority.
  updateStrategy:
    type: OnDelete
  {{- end }}
  selector:
    matchLabels:
      {{- include "pg-ha.selector" $root | nindent 6 }}
      app.kubernetes.io/component: {{ .role }}
  template:
    metadata:
      {{- $own := include "pg-ha.selector" $root | fromYaml | merge (dict "app.kubernetes.io/component" .role) }}
      labels: {{ merge $own $values.podLabels | toJson }}
      annotations: {{ toJson $values.podAnnotations }}
    spec:
      {{- include "pg-ha.pod" $root | nindent 6 }}
      # The delay, the switchover, the clients, and the shutdown checkpoint.
      terminationGracePeriodSeconds: {{ add $values.stop.delaySeconds (mul 2 $values.stop.timeoutSeconds) 120 }}
      affinity:
        podAntiAffinity:
          {{- if eq $values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "pg-ha.selector" $root | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "pg-ha.selector" $root | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "pg-ha.selector" $root | nindent 14 }}
      containers:
        - name: postgres
          {{- include "pg-ha.container" $root | nindent 10 }}
          resources: {{ toJson .resources }}
          env:
            {{- include "pg-ha.login" $root | nindent 12 }}
            - name: PG_HA_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: PG_HA_HOST
              value: $(PG_HA_NAME).{{ include "pg-ha.domain" $root }}
            # The list is not in the template, so that a change of size restarts nobody.
            - name: PG_HA_PEERS
              valueFrom:
                configMapKeyRef: {name: {{ $release }}-peers, key: peers}
            {{- $variables := dict
              "PG_HA_ROLE" .role
              "PG_HA_SETTINGS" (include "pg-ha.settings" (dict "root" $root "hasData" $hasData))
              "PG_HA_REGION" $values.region
              "PG_HA_JOIN" ($hasData | ternary $values.join "")
              "PG_HA_SHARDED" (and $hasData $sharding.coordinator | empty | ternary "" "on")
              "PG_HA_SHARD_OF" ($hasData | ternary $sharding.shardOf "")
              "PG_HA_ALLOW" (join "," $values.auth.allow)
              "PG_HA_STOP_DELAY" ($hasData | ternary $values.stop.delaySeconds 0 | toString)
              "PG_HA_STOP_TIMEOUT" (toString $values.stop.timeoutSeconds)
              "PGUSER" $values.auth.superuser
              "PGDATABASE" $values.auth.database }}
            {{- if $backup }}
            {{- $variables = merge $variables (dict
              "PG_HA_BACKUP_DRIVER" $values.backup.driver
              "PG_HA_BACKUP_TO" ($toDirectory | ternary "/backup" "/etc/pg-ha/backup/pgbackrest.conf")
              "PG_HA_BACKUP_SCHEDULE" $values.backup.schedule
              "PG_HA_BACKUP_RETENTION" $values.backup.retention) }}
            {{- end }}
            {{- range $name, $value := $variables }}
            {{- if $value }}
            - name: {{ $name }}
              value: {{ include "pg-ha.literal" $value }}
            {{- end }}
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
            {{- if $values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/pg-ha/tls, readOnly: true}
            {{- end }}
            {{- if $backup }}
            - {name: backup, mountPath: {{ $toDirectory | ternary "/backup" "/etc/pg-ha/backup" }}}
            {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        # The runtime's 64 MB are too few for parallel queries.
        - {name: shm, emptyDir: {medium: Memory}}
        - name: superuser
          secret: {{- include "pg-ha.password" $root | nindent 12 }}
        {{- if $hasData }}
        - name: init
          configMap: {name: {{ $release }}-init, optional: true}
        {{- end }}
        {{- with $values.tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ toJson . }}, defaultMode: 0440}
        {{- end }}
        {{- if and $backup $toDirectory }}
        - name: backup
          persistentVolumeClaim:
            claimName: {{ $values.backup.existingClaim | default (printf "%s-backup" $release) | toJson }}
        {{- else if $backup }}
        - name: backup
          secret:
            secretName: {{ required "backup.driver pgbackrest needs backup.existingSecret" $values.backup.existingSecret | toJson }}
            defaultMode: 0440
        {{- end }}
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

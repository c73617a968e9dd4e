# Prometheus alert rules for pg_ha. Scrape /metrics of every node with the job name "pg_ha".
# The label "scope" is the group, and "name" is the node that reports. Adjust the thresholds to your workload.
# Groups of the same name are told apart by the labels "cluster" and "namespace", where your Prometheus adds them.
# The annotation "runbook" is the section of the manual that says what to do, as a path below /usr/share/doc/pg-ha.
groups:
  - name: pg_ha
    rules:
      - alert: PgHaNodeDown
        expr: up{job="pg_ha"} == 0 or patroni_postgres_running == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The server at {{ $labels.instance }} is down."
          runbook: "docs/guides/alerts.md#pghanodedown"
      - alert: PgHaNoPrimary
        expr: max by (cluster, namespace, scope) (patroni_primary) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No member of group {{ $labels.scope }} accepts commits. See ha.explain_failover()."
          runbook: "docs/guides/alerts.md#pghanoprimary"
      # A server that is down has no labels but those of its target, so its last sample says which group it is in. On
      # Kubernetes the target vanishes too.
      - alert: PgHaGroupDown
        expr: >-
          count by (cluster, namespace, scope) (
            last_over_time(patroni_primary[7d]) and on (job, instance) up == 0 or last_over_time(patroni_primary[30m]))
          unless count by (cluster, namespace, scope) (patroni_primary)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No server of group {{ $labels.scope }} answers."
          runbook: "docs/guides/alerts.md#pghagroupdown"
      - alert: PgHaCommitsWait
        expr: >-
          max by (cluster, namespace, scope) (
            pg_ha_member_streaming and pg_ha_member_synchronous == 1 and on (job, instance) patroni_primary == 1) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No synchronous standby of group {{ $labels.scope }} streams, so commits hang. Run pg_ha status."
          runbook: "docs/guides/alerts.md#pghacommitswait"
      - alert: PgHaDiskFull
        expr: max by (cluster, namespace, scope) (pg_ha_disk_full) == 1
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.scope }} refuses writes, since its primary's disk is full of WAL. Repair the archive."
          runbook: "docs/guides/alerts.md#pghadiskfull"
      - alert: PgHaDamagedPages
        expr: max by (cluster, namespace, scope, member) (pg_ha_member_damaged_pages) > 0
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.member }} of group {{ $labels.scope }} has damaged pages. Run pg_ha doctor."
          runbook: "docs/guides/alerts.md#pghadamagedpages"
      - alert: PgHaPrimaryChanged
        expr: max by (cluster, namespace, scope) (changes(pg_ha_epoch[10m])) > 0
        labels: { severity: info }
        annotations:
          summary: "Group {{ $labels.scope }} has changed its primary. See ha.history."
          runbook: "docs/guides/alerts.md#pghaprimarychanged"
      - alert: PgHaFailoverPaused
        expr: max by (cluster, namespace, scope) (patroni_is_paused) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Automatic failover of group {{ $labels.scope }} is paused. Run ha.resume()."
          runbook: "docs/guides/alerts.md#pghafailoverpaused"
      - alert: PgHaStandbyNotStreaming
        expr: max by (cluster, namespace, scope, member) (pg_ha_member_streaming) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Standby {{ $labels.member }} does not stream. See ha.status."
          runbook: "docs/guides/alerts.md#pghastandbynotstreaming"
      - alert: PgHaStandbyLag
        expr: max by (cluster, namespace, scope, member) (pg_ha_member_lag_bytes) > 256 * 1024 * 1024
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Standby {{ $labels.member }} is more than 256 MB behind its primary."
          runbook: "docs/guides/alerts.md#pghastandbylag"
      - alert: PgHaRegionBehind
        expr: max by (cluster, namespace, scope, region) (pg_ha_region_behind_seconds) > 60
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A takeover by region {{ $labels.region }} would lose more than a minute of commits. Check the link, and see ha.status_regions."
          runbook: "docs/guides/alerts.md#pgharegionbehind"
      - alert: PgHaRegionNotReady
        expr: min by (cluster, namespace, scope, region) (pg_ha_region_ready) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Region {{ $labels.region }} is not ready to take over. See the reason in ha.status_regions."
          runbook: "docs/guides/alerts.md#pgharegionnotready"
      - alert: PgHaSubscriptionDown
        expr: pg_ha_subscription_up == 0 and pg_ha_subscription_enabled == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Subscription {{ $labels.subscription }} on {{ $labels.name }} has stopped. See ha.status_subscriptions."
          runbook: "docs/guides/alerts.md#pghasubscriptiondown"
      - alert: PgHaTokenHolderUnreachable
        expr: pg_ha_write_set_holder_unreachable == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.name }} cannot write {{ $labels.write_set }} without group {{ $labels.holder }}. Only if that is gone for good: SELECT ha.node_part('{{ $labels.holder }}', force => true)"
          runbook: "docs/guides/alerts.md#pghatokenholderunreachable"
      - alert: PgHaSubscriptionLag
        expr: pg_ha_subscription_lag_bytes > 256 * 1024 * 1024
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Subscription {{ $labels.subscription }} on {{ $labels.name }} is more than 256 MB behind."
          runbook: "docs/guides/alerts.md#pghasubscriptionlag"
      - alert: PgHaExceptionsPending
        expr: pg_ha_subscription_exceptions > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Changes of {{ $labels.subscription }} are in quarantine on {{ $labels.name }}. See ha.exceptions."
          runbook: "docs/guides/alerts.md#pghaexceptionspending"
      - alert: PgHaLostWrites
        expr: pg_ha_lost_writes > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} acknowledged writes to {{ $labels.table }} have lost a conflict on {{ $labels.name }}. To lose none: SELECT ha.table_set_consistency('{{ $labels.table }}', 'strict')"
          runbook: "docs/guides/alerts.md#pghalostwrites"
      - alert: PgHaSlotRetainsWal
        expr: pg_ha_slot_retained_bytes > 10 * 1024 * 1024 * 1024
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Slot {{ $labels.slot }} retains more than 10 GB of WAL on {{ $labels.name }}."
          runbook: "docs/guides/alerts.md#pghaslotretainswal"
      - alert: PgHaSlotTimeShort
        expr: pg_ha_slot_time_left_seconds < 2 * 3600
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Within two hours, slot {{ $labels.slot }} fills the disk of {{ $labels.name }} or is given up. See ha.status_slots."
          runbook: "docs/guides/alerts.md#pghaslottimeshort"
      - alert: PgHaSlotLost
        expr: pg_ha_slot_lost == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Slot {{ $labels.slot }} on {{ $labels.name }} has lost its WAL."
          runbook: "docs/guides/alerts.md#pghaslotlost"
      - alert: PgHaImportStalled
        expr: pg_ha_import_running == 0 or pg_ha_import_retained_bytes > 10 * 1024 ^ 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The source of database {{ $labels.database }} retains WAL for an import. Run pg_ha import --status."
          runbook: "docs/guides/alerts.md#pghaimportstalled"
      - alert: PgHaDoctorFinding
        expr: pg_ha_doctor_check_failed == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Check {{ $labels.check }} fails on {{ $labels.name }}. See ha.doctor()."
          runbook: "docs/guides/alerts.md#pghadoctorfinding"
      - alert: PgHaMonitorDown
        expr: pg_ha_monitor_up == 0 and patroni_postgres_running == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Replication metrics of {{ $labels.name }} are missing. Check max_worker_processes."
          runbook: "docs/guides/alerts.md#pghamonitordown"
      - alert: PgHaRouterNotReady
        expr: pg_ha_router_ready == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The router at {{ $labels.instance }} has found no primary. See its /health."
          runbook: "docs/guides/alerts.md#pgharouternotready"
      - alert: PgHaPoolClientsWaiting
        expr: pg_ha_pool_max_wait_seconds > 5
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Clients of {{ $labels.database }} wait for a backend on {{ $labels.name }}. Run pg_ha clients."
          runbook: "docs/guides/alerts.md#pghapoolclientswaiting"
      - alert: PgHaArchiveFailing
        expr: max by (cluster, namespace, scope) (pg_ha_archive_failing) == 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.scope }} cannot archive its WAL. See ha.status_archive."
          runbook: "docs/guides/alerts.md#pghaarchivefailing"
      - alert: PgHaArchiveGap
        expr: max by (cluster, namespace, scope) (pg_ha_archive_gaps) > 0
        labels: { severity: warning }
        annotations:
          summary: "The WAL archive of group {{ $labels.scope }} has a gap. Take a new backup."
          runbook: "docs/guides/alerts.md#pghaarchivegap"
      - alert: PgHaBackupOverdue
        expr: max by (cluster, namespace, scope) (pg_ha_backup_overdue) == 1
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: "The last backup of group {{ $labels.scope }} has failed or is late. See ha.backups."
          runbook: "docs/guides/alerts.md#pghabackupoverdue"
      - alert: PgHaBackupNotVerified
        expr: max by (cluster, namespace, scope) (pg_ha_backup_verification_overdue) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The last verification of a backup of group {{ $labels.scope }} has failed or is late. See ha.backups."
          runbook: "docs/guides/alerts.md#pghabackupnotverified"
      - alert: PgHaShardGroupDown
        expr: min by (cluster, namespace, scope, group) (pg_ha_shard_group_up) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.scope }} cannot use group {{ $labels.group }}. See ha.status_shard_groups."
          runbook: "docs/guides/alerts.md#pghashardgroupdown"
      - alert: PgHaShardPreparedTransaction
        expr: max by (cluster, namespace, group) (pg_ha_shard_group_oldest_prepared_seconds) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A prepared transaction holds its locks in group {{ $labels.group }}. See pg_prepared_xacts there."
          runbook: "docs/guides/alerts.md#pghashardpreparedtransaction"
      - alert: PgHaRebalanceFailed
        expr: max by (cluster, namespace, scope) (pg_ha_shard_rebalance_failed) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The last rebalance of {{ $labels.scope }} has failed. See ha.status_rebalance."
          runbook: "docs/guides/alerts.md#pgharebalancefailed"
      # An idle cluster makes no restore points, so the age of the last one says nothing by itself.
      - alert: PgHaRestorePointNotArchived
        expr: time() - max by (cluster, namespace, scope) (pg_ha_shard_restore_point_waiting_timestamp_seconds) > 15 * 60
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A group of {{ $labels.scope }} has not archived a restore point for 15 minutes. See ha.restore_points."
          runbook: "docs/guides/alerts.md#pgharestorepointnotarchived"

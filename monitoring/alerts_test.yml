# Tests of alerts.yml: promtool test rules alerts_test.yml
# The node is healthy for ten minutes, and then has every fault.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="pg_ha",instance="db1"}', values: 1x9 0x120 }
      - { series: 'patroni_primary{scope="g",name="n1"}', values: 1x9 0x120 }
      - { series: 'patroni_primary{scope="g",name="n2"}', values: 0x130 }
      - { series: 'pg_ha_epoch{scope="g",name="n1"}', values: 1x74 2x50 }
      - { series: 'patroni_is_paused{scope="g",name="n1"}', values: 0x9 1x120 }
      - { series: 'pg_ha_member_streaming{scope="g",name="n1",member="n2"}', values: 1x9 0x120 }
      - { series: 'pg_ha_member_lag_bytes{scope="g",name="n1",member="n2"}', values: 1000x9 300000000x120 }
      - { series: 'pg_ha_region_behind_seconds{scope="g",name="n1",region="west"}', values: 0x9 90x120 }
      - { series: 'pg_ha_region_ready{scope="g",name="n1",region="west"}', values: 1x9 0x120 }
      - { series: 'pg_ha_subscription_up{scope="g",name="n1",subscription="s"}', values: 1x9 0x120 }
      - { series: 'pg_ha_subscription_enabled{scope="g",name="n1",subscription="s"}', values: 1x9 1x120 }
      - { series: 'pg_ha_subscription_up{scope="g",name="n1",subscription="off"}', values: 0x9 0x120 }
      - { series: 'pg_ha_subscription_enabled{scope="g",name="n1",subscription="off"}', values: 0x9 0x120 }
      - { series: 'pg_ha_write_set_holder_unreachable{scope="g",name="n1",write_set="default",holder="us"}', values: _x10 1x120 }
      - { series: 'pg_ha_subscription_lag_bytes{scope="g",name="n1",subscription="s"}', values: 1000x9 300000000x120 }
      - { series: 'pg_ha_subscription_exceptions{scope="g",name="n1",subscription="s"}', values: 0x9 2x120 }
      - { series: 'pg_ha_lost_writes{scope="g",name="n1",table="users"}', values: _x10 50x120 }
      - { series: 'pg_ha_slot_retained_bytes{scope="g",name="n1",slot="a"}', values: 1000x9 11000000000x120 }
      - { series: 'pg_ha_slot_lost{scope="g",name="n1",slot="a"}', values: 0x9 1x120 }
      - { series: 'pg_ha_import_running{scope="g",name="n1",database="d"}', values: 1x9 0x120 }
      - { series: 'pg_ha_doctor_check_failed{scope="g",name="n1",check="library"}', values: _x10 1x120 }
      - { series: 'pg_ha_monitor_up{scope="g",name="n1"}', values: 1x9 0x120 }
      - { series: 'patroni_postgres_running{scope="g",name="n1"}', values: 1x9 1x120 }
      - { series: 'pg_ha_pool_max_wait_seconds{scope="g",name="n1",database="d"}', values: 0x9 9x120 }
      - { series: 'pg_ha_archive_failing{scope="g",name="n1"}', values: 0x9 1x120 }
      - { series: 'pg_ha_archive_gaps{scope="g",name="n1"}', values: 0x9 1x120 }
      - { series: 'pg_ha_backup_overdue{scope="g",name="n1"}', values: 0x9 1x120 }
      - { series: 'pg_ha_backup_verification_overdue{scope="g",name="n1"}', values: 0x9 1x120 }
      - { series: 'pg_ha_shard_group_up{scope="g",name="n1",group="a"}', values: 1x9 0x120 }
      - { series: 'pg_ha_shard_group_oldest_prepared_seconds{scope="g",name="n1",group="a"}', values: 1x9 90x120 }
      - { series: 'pg_ha_shard_rebalance_failed{scope="g",name="n1"}', values: 0x9 1x120 }
      - { series: 'pg_ha_shard_restore_point_waiting_timestamp_seconds{scope="g",name="n1"}', values: 0+60x9 600x120 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 9m, exp_samples: [] }
    alert_rule_test:
      - alertname: PgHaNodeDown
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: pg_ha, instance: db1 }
            exp_annotations:
              summary: "The server at db1 is down."
              runbook: "docs/guides/alerts.md#pghanodedown"
      - alertname: PgHaNoPrimary
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g }
            exp_annotations:
              summary: "No member of group g accepts commits. See ha.explain_failover()."
              runbook: "docs/guides/alerts.md#pghanoprimary"
      - alertname: PgHaPrimaryChanged
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: info, scope: g }
            exp_annotations:
              summary: "Group g has changed its primary. See ha.history."
              runbook: "docs/guides/alerts.md#pghaprimarychanged"
      - alertname: PgHaFailoverPaused
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g }
            exp_annotations:
              summary: "Automatic failover of group g is paused. Run ha.resume()."
              runbook: "docs/guides/alerts.md#pghafailoverpaused"
      - alertname: PgHaStandbyNotStreaming
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, member: n2 }
            exp_annotations:
              summary: "Standby n2 does not stream. See ha.status."
              runbook: "docs/guides/alerts.md#pghastandbynotstreaming"
      - alertname: PgHaStandbyLag
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, member: n2 }
            exp_annotations:
              summary: "Standby n2 is more than 256 MB behind its primary."
              runbook: "docs/guides/alerts.md#pghastandbylag"
      - alertname: PgHaRegionBehind
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g, region: west }
            exp_annotations:
              summary: "A takeover by region west would lose more than a minute of commits. Check the link, and see ha.status_regions."
              runbook: "docs/guides/alerts.md#pgharegionbehind"
      - alertname: PgHaRegionNotReady
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, region: west }
            exp_annotations:
              summary: "Region west is not ready to take over. See the reason in ha.status_regions."
              runbook: "docs/guides/alerts.md#pgharegionnotready"
      - alertname: PgHaSubscriptionDown
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g, name: n1, subscription: s }
            exp_annotations:
              summary: "Subscription s on n1 has stopped. See ha.status_subscriptions."
              runbook: "docs/guides/alerts.md#pghasubscriptiondown"
      - alertname: PgHaTokenHolderUnreachable
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g, name: n1, write_set: default, holder: us }
            exp_annotations:
              summary: "n1 cannot write default without group us. Only if that is gone for good: SELECT ha.node_part('us', force => true)"
              runbook: "docs/guides/alerts.md#pghatokenholderunreachable"
      - alertname: PgHaSubscriptionLag
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1, subscription: s }
            exp_annotations:
              summary: "Subscription s on n1 is more than 256 MB behind."
              runbook: "docs/guides/alerts.md#pghasubscriptionlag"
      - alertname: PgHaExceptionsPending
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1, subscription: s }
            exp_annotations:
              summary: "Changes of s are in quarantine on n1. See ha.exceptions."
              runbook: "docs/guides/alerts.md#pghaexceptionspending"
      - alertname: PgHaLostWrites
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1, table: users }
            exp_annotations:
              summary: "50 acknowledged writes to users have lost a conflict on n1. To lose none: SELECT ha.table_set_consistency('users', 'strict')"
              runbook: "docs/guides/alerts.md#pghalostwrites"
      - alertname: PgHaSlotRetainsWal
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1, slot: a }
            exp_annotations:
              summary: "Slot a retains more than 10 GB of WAL on n1."
              runbook: "docs/guides/alerts.md#pghaslotretainswal"
      - alertname: PgHaSlotLost
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g, name: n1, slot: a }
            exp_annotations:
              summary: "Slot a on n1 has lost its WAL."
              runbook: "docs/guides/alerts.md#pghaslotlost"
      - alertname: PgHaImportStalled
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1, database: d }
            exp_annotations:
              summary: "The source of database d retains WAL for an import. Run pg_ha import --status."
              runbook: "docs/guides/alerts.md#pghaimportstalled"
      - alertname: PgHaDoctorFinding
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1, check: library }
            exp_annotations:
              summary: "Check library fails on n1. See ha.doctor()."
              runbook: "docs/guides/alerts.md#pghadoctorfinding"
      - alertname: PgHaMonitorDown
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1 }
            exp_annotations:
              summary: "Replication metrics of n1 are missing. Check max_worker_processes."
              runbook: "docs/guides/alerts.md#pghamonitordown"
      - alertname: PgHaPoolClientsWaiting
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g, name: n1, database: d }
            exp_annotations:
              summary: "Clients of d wait for a backend on n1. Run pg_ha clients."
              runbook: "docs/guides/alerts.md#pghapoolclientswaiting"
      - alertname: PgHaArchiveFailing
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g }
            exp_annotations:
              summary: "Group g cannot archive its WAL. See ha.status_archive."
              runbook: "docs/guides/alerts.md#pghaarchivefailing"
      - alertname: PgHaArchiveGap
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g }
            exp_annotations:
              summary: "The WAL archive of group g has a gap. Take a new backup."
              runbook: "docs/guides/alerts.md#pghaarchivegap"
      - alertname: PgHaBackupOverdue
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g }
            exp_annotations:
              summary: "The last backup of group g has failed or is late. See ha.backups."
              runbook: "docs/guides/alerts.md#pghabackupoverdue"
      - alertname: PgHaBackupNotVerified
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g }
            exp_annotations:
              summary: "The last verification of a backup of group g has failed or is late. See ha.backups."
              runbook: "docs/guides/alerts.md#pghabackupnotverified"
      - alertname: PgHaShardGroupDown
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g, group: a }
            exp_annotations:
              summary: "Group g cannot use group a. See ha.status_shard_groups."
              runbook: "docs/guides/alerts.md#pghashardgroupdown"
      - alertname: PgHaShardPreparedTransaction
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, group: a }
            exp_annotations:
              summary: "A prepared transaction holds its locks in group a. See pg_prepared_xacts there."
              runbook: "docs/guides/alerts.md#pghashardpreparedtransaction"
      - alertname: PgHaRebalanceFailed
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, scope: g }
            exp_annotations:
              summary: "The last rebalance of g has failed. See ha.status_rebalance."
              runbook: "docs/guides/alerts.md#pgharebalancefailed"
      - alertname: PgHaRestorePointNotArchived
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, scope: g }
            exp_annotations:
              summary: "A group of g has not archived a restore point for 15 minutes. See ha.restore_points."
              runbook: "docs/guides/alerts.md#pgharestorepointnotarchived"
  # A healthy group of the same name hides nothing.
  - interval: 1m
    input_series:
      - { series: 'patroni_primary{namespace="shop",scope="db-0",name="db-0"}', values: 0x10 }
      - { series: 'patroni_primary{namespace="staging",scope="db-0",name="db-0"}', values: 1x10 }
      - { series: 'pg_ha_member_streaming{cluster="eu",scope="db-0",name="db-0",member="db-1"}', values: 0x10 }
      - { series: 'pg_ha_member_streaming{cluster="us",scope="db-0",name="db-0",member="db-1"}', values: 1x10 }
    alert_rule_test:
      - alertname: PgHaNoPrimary
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, namespace: shop, scope: db-0 }
            exp_annotations:
              summary: "No member of group db-0 accepts commits. See ha.explain_failover()."
              runbook: "docs/guides/alerts.md#pghanoprimary"
      - alertname: PgHaStandbyNotStreaming
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, cluster: eu, scope: db-0, member: db-1 }
            exp_annotations:
              summary: "Standby db-1 does not stream. See ha.status."
              runbook: "docs/guides/alerts.md#pghastandbynotstreaming"

  # The outages of docs/guides/alerts.md. Each begins after ten minutes, and raises one critical alert.
  # All members are down, beside another group that works.
  - interval: 1m
    input_series:
      - { series: 'up{job="pg_ha",instance="db1"}', values: 1x9 0x300 }
      - { series: 'up{job="pg_ha",instance="db2"}', values: 1x9 0x300 }
      - { series: 'patroni_primary{job="pg_ha",instance="db1",scope="g",name="n1"}', values: 1x9 stale }
      - { series: 'patroni_primary{job="pg_ha",instance="db2",scope="g",name="n2"}', values: 0x9 stale }
      - { series: 'up{job="pg_ha",instance="db3"}', values: 1x310 }
      - { series: 'patroni_primary{job="pg_ha",instance="db3",scope="h",name="m1"}', values: 1x310 }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="PgHaGroupDown"}', value: 1 }]
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 5h
        exp_samples: [{ labels: '{alertname="PgHaGroupDown"}', value: 1 }]
  # Their targets vanish too. After half an hour the group counts as removed.
  - interval: 1m
    input_series:
      - { series: 'up{job="pg_ha",instance="db1"}', values: 1x9 stale }
      - { series: 'patroni_primary{job="pg_ha",instance="db1",scope="g",name="n1"}', values: 1x9 stale }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="PgHaGroupDown"}', value: 1 }]
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 45m
        exp_samples: []
  # The primary is fenced, or down without a successor.
  - interval: 1m
    input_series:
      - { series: 'up{job="pg_ha",instance="db1"}', values: 1x9 0x20 }
      - { series: 'up{job="pg_ha",instance="db2"}', values: 1x30 }
      - { series: 'patroni_primary{job="pg_ha",instance="db1",scope="g",name="n1"}', values: 1x9 stale }
      - { series: 'patroni_primary{job="pg_ha",instance="db2",scope="g",name="n2"}', values: 0x30 }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="PgHaNoPrimary"}', value: 1 }]
  # Commits hang: one standby stops streaming at first, and later the other.
  - interval: 1m
    input_series:
      - { series: 'patroni_primary{job="pg_ha",instance="db1",scope="g",name="n1"}', values: 1x30 }
      - { series: 'pg_ha_member_streaming{job="pg_ha",instance="db1",scope="g",name="n1",member="n2"}', values: 1x4 0x25 }
      - { series: 'pg_ha_member_streaming{job="pg_ha",instance="db1",scope="g",name="n1",member="n3"}', values: 1x9 0x20 }
      - { series: 'pg_ha_member_synchronous{job="pg_ha",instance="db1",scope="g",name="n1",member="n2"}', values: 1x30 }
      - { series: 'pg_ha_member_synchronous{job="pg_ha",instance="db1",scope="g",name="n1",member="n3"}', values: 1x30 }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="PgHaCommitsWait"}', value: 1 }]
  # A page is damaged, and later the primary's disk is full.
  - interval: 1m
    input_series:
      - { series: 'pg_ha_member_damaged_pages{job="pg_ha",instance="db1",scope="g",name="n1",member="n2"}', values: 0x4 1x25 }
      - { series: 'pg_ha_disk_full{job="pg_ha",instance="db1",scope="g",name="n1"}', values: 0x9 1x20 }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 4m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="PgHaDamagedPages"}', value: 1 }
          - { labels: '{alertname="PgHaDiskFull"}', value: 1 }
  # A disk fills.
  - interval: 1m
    input_series:
      - { series: 'pg_ha_slot_time_left_seconds{job="pg_ha",instance="db1",scope="g",name="n1",slot="a"}', values: 90000x9 3000x20 }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 13m
        exp_samples: [{ labels: '{alertname="PgHaSlotTimeShort"}', value: 1 }]
  # A login through pg_ha router waits.
  - interval: 1m
    input_series:
      - { series: 'pg_ha_router_ready{job="pg_ha",instance="app1",scope="g",name="router"}', values: 1x9 0x20 }
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{severity="critical", alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="PgHaRouterNotReady"}', value: 1 }]

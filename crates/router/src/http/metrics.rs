//! `/metrics`, in Prometheus's text format: Patroni's metrics under their names, and our own.
//!
//! The text is written by hand, because client libraries append `_total` to names that Patroni has without it.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::report::{self, Fault, Kind};
use pg_ha_router_api::statistics::{BUCKETS_US, Histogram, PoolRow, Statistics};
use pg_ha_router_api::topology::{Member, Role, Topology};
use serde_json::Value;

use super::observed::Snapshot;
use super::patroni;

pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A metric that is a column of a report: its name, the column, and its help text.
type Column = (&'static str, &'static str, &'static str);

#[rustfmt::skip]
const SUBSCRIPTION: &[Column] = &[
    ("lag_bytes", "lag_bytes", "The provider's WAL that the subscription has not applied."),
    ("lag_seconds", "lag_seconds", "How long the subscription is behind its provider."),
    ("exceptions", "exceptions", "Changes that are in quarantine now."),
    ("transactions_total", "transactions_applied", "Transactions applied."),
    ("rows_total", "rows_applied", "Rows inserted, updated or deleted."),
    ("conflicts_total", "conflicts", "Conflicts resolved."),
    ("retries_total", "retries", "Transactions retried after a transient error."),
];

#[rustfmt::skip]
const SLOT: &[Column] = &[
    ("active", "active", "1 if a consumer reads from the slot."),
    ("retained_bytes", "retained_bytes", "The WAL that the slot retains."),
    ("left_bytes", "bytes_left", "The WAL that can be written until the slot is invalidated or the disk is full."),
    ("time_left_seconds", "seconds_left", "How long that takes at the recent rate, while the slot is behind."),
];

#[rustfmt::skip]
const COMPARISON: &[Column] = &[
    ("differences", "differences", "Rows that differed from the node's at the last comparison."),
    ("undecided", "undecided", "Rows that kept changing during the last comparison with the node."),
    ("failures", "failed", "Tables that could not be compared with the node, and a run that failed."),
    ("oldest_timestamp_seconds", "at", "The Unix time of the oldest result of a comparison with the node."),
];

#[rustfmt::skip]
const WRITE_SET: &[Column] = &[
    ("token_number", "token_number", "The number of the token's last move between any two groups."),
    ("moves_total", "moves", "How often the token has come to this server."),
    ("waiting", "waiting", "Sessions of this server that wait for the token."),
    ("current", "is_current", "1 while this server has the token or a read lease."),
];

#[rustfmt::skip]
const REGION: &[Column] = &[
    ("behind_bytes", "bytes_behind", "The primary's announced WAL that no member of the remote region has."),
    ("behind_seconds", "seconds_behind", "The period whose commits would be lost if the remote region took over now."),
    ("ready", "ready", "1 if a switchover could move the primary to the remote region."),
];

#[rustfmt::skip]
const CERTIFICATE: &[Column] = &[
    ("expiry_timestamp_seconds", "valid_until", "The Unix time at which the server's or the root certificate ends."),
];

#[rustfmt::skip]
const ARCHIVE: &[Column] = &[
    ("archive_segments_waiting", "segments_waiting", "WAL segments that are not archived yet."),
    ("archive_gaps", "gaps", "Ranges that are missing from the WAL archive."),
    ("archive_failing", "failing", "1 if this server's archiver fails."),
    ("backup_overdue", "backup_overdue", "1 if there is no backup, or the last one has failed or is late."),
    ("backup_verification_overdue", "verification_overdue", "The same for the verification of backups."),
    ("backup_last_success_timestamp_seconds", "last_backup_at", "The Unix time of the last completed backup."),
    ("backup_last_verified_timestamp_seconds", "last_verified_at", "The Unix time of the last passed verification."),
];

#[rustfmt::skip]
const SHARD_GROUP: &[Column] = &[
    ("epoch", "epoch", "The group's epoch, as this node knows it."),
    ("shards", "shards", "The shards that the group holds."),
    ("size_bytes", "size_bytes", "The size of the group's data."),
    ("prepared_transactions", "prepared_transactions", "The group's prepared transactions."),
    ("oldest_prepared_seconds", "oldest_prepared_seconds", "The age of the group's oldest prepared transaction."),
];

#[rustfmt::skip]
const REBALANCE: &[Column] = &[
    ("moves", "moves", "The shard moves of the last rebalance."),
    ("moves_done", "moves_done", "Those that are done."),
];

/// Metric families in the order of their first sample. Every sample has the labels `scope` and `name`.
struct Exposition {
    common_labels: String,
    order: Vec<String>,
    families: BTreeMap<String, String>,
    /// A repeated series would make Prometheus reject the whole scrape.
    series: BTreeSet<String>,
}

fn labels(pairs: &[(&str, &str)]) -> String {
    let escape = |value: &str| {
        value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n")
    };
    let pairs: Vec<String> = pairs
        .iter()
        .map(|(name, value)| format!("{name}=\"{}\"", escape(value)))
        .collect();
    pairs.join(",")
}

fn flag(on: bool) -> f64 {
    u8::from(on).into()
}

fn text<'a>(row: &'a Value, column: &str) -> &'a str {
    row[column].as_str().unwrap_or_default()
}

impl Exposition {
    fn new(scope: &str, name: &str) -> Exposition {
        Exposition {
            common_labels: labels(&[("scope", scope), ("name", name)]),
            order: Vec::new(),
            families: BTreeMap::new(),
            series: BTreeSet::new(),
        }
    }

    fn into_text(mut self) -> String {
        let names = self.order.iter();
        names.filter_map(|name| self.families.remove(name)).collect()
    }

    fn sample(&mut self, family: (&str, &str, &str), suffix: &str, pairs: &[(&str, &str)], value: f64) {
        let (name, kind, help) = family;
        let comma = if pairs.is_empty() { "" } else { "," };
        let series = format!("{name}{suffix}{{{}{comma}{}}}", self.common_labels, labels(pairs));
        let lines = self.families.entry(name.to_owned()).or_insert_with(|| {
            self.order.push(name.to_owned());
            format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")
        });
        let line = format!("{series} {value}\n");
        if self.series.insert(series) {
            lines.push_str(&line);
        }
    }

    /// A counter if the name ends in `_total`, otherwise a gauge.
    fn add(&mut self, name: &str, help: &str, pairs: &[(&str, &str)], value: f64) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.sample((name, kind, help), "", pairs, value);
    }

    /// A NULL gives no sample.
    fn add_columns(&mut self, prefix: &str, columns: &[Column], pairs: &[(&str, &str)], row: &Value) {
        for (name, column, help) in columns {
            if let Some(value) = row[column].as_f64().or(row[column].as_bool().map(flag)) {
                self.add(&format!("{prefix}_{name}"), help, pairs, value);
            }
        }
    }

    fn add_histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        let (family, mut count) = ((name, "histogram", help), 0);
        let bounds = BUCKETS_US.iter().map(|bound| (*bound as f64 / 1e6).to_string());
        for (bound, in_bucket) in bounds.chain(["+Inf".to_owned()]).zip(histogram.counts) {
            count += in_bucket;
            self.sample(family, "_bucket", &[("le", &bound)], count as f64);
        }
        self.sample(family, "_sum", &[], histogram.sum_us as f64 / 1e6);
        self.sample(family, "_count", &[], count as f64);
    }
}

pub(super) fn render(snapshot: &Snapshot, router: Option<&Statistics>) -> String {
    let mut out = Exposition::new(&snapshot.topology.group, &snapshot.local.name);
    add_patroni(&mut out, snapshot);
    add_server(&mut out, snapshot);
    for member in &snapshot.topology.members {
        add_member(&mut out, member, snapshot);
    }
    for row in snapshot.rows("regions") {
        out.add_columns("pg_ha_region", REGION, &[("region", text(row, "region"))], row);
    }
    add_replication(&mut out, snapshot);
    add_sharding(&mut out, snapshot);
    for row in snapshot.rows("archive") {
        out.add_columns("pg_ha", ARCHIVE, &[], row);
    }
    if let Some(statistics) = router {
        add_router(&mut out, statistics);
    }
    out.into_text()
}

/// A standalone router's view of the members has names of its own, so that the members' alerts do not count it.
#[rustfmt::skip]
pub(super) fn render_standalone(topology: &Topology, is_ready: bool, statistics: &Statistics) -> String {
    let mut out = Exposition::new(&topology.group, "router");
    out.add("pg_ha_router_info", "Always 1; the label is the router's version.", &[("version", env!("CARGO_PKG_VERSION"))], 1.0);
    out.add("pg_ha_router_ready", "1 if the clients have a primary; without a client, if a server answers.", &[], flag(is_ready));
    out.add("pg_ha_router_epoch", "The group's epoch, as the router last heard it.", &[], topology.epoch.1 as f64);
    for member in topology.members.iter().filter(|member| member.role != Role::Witness) {
        let pairs = [("member", member.name.as_str())];
        out.add("pg_ha_router_member_up", "1 unless the router or the group misses the member.", &pairs, flag(member.reachable));
        out.add("pg_ha_router_member_primary", "1 if the router sends writes to the member.", &pairs, flag(topology.primary == Some(member.id)));
    }
    add_router(&mut out, statistics);
    out.into_text()
}

#[rustfmt::skip]
fn add_patroni(out: &mut Exposition, snapshot: &Snapshot) {
    let Snapshot { local, server, topology, .. } = snapshot;
    let (up, primary, replica) = (snapshot.is_up(), snapshot.is_primary(), snapshot.is_replica());
    let seconds = |microseconds: i64| microseconds as f64 / 1e6;
    let parts = env!("CARGO_PKG_VERSION").split('.').filter_map(|part| part.parse::<f64>().ok());
    // Each value is 0 where its condition does not hold.
    for (name, help, applies, value) in [
        ("version", "The version of pg_ha; 1.2.3 is 10203.", true, parts.fold(0.0, |all, part| all * 100.0 + part)),
        ("postgres_running", "1 if the server accepts sessions.", up, 1.0),
        ("postgres_state", "5: running, 9: restarting, 11: stopping.", true, patroni::state(snapshot).1.into()),
        ("postmaster_start_time", "When the server started, in Unix time.", up, seconds(server.started_at)),
        ("primary", "1 if the server is the primary and accepts commits.", primary, 1.0),
        ("master", "The same as patroni_primary.", primary, 1.0),
        ("replica", "1 if the server is a standby.", replica, 1.0),
        ("standby_leader", "Always 0.", false, 0.0),
        ("sync_standby", "1 if the server is a synchronous standby.", replica && local.sync_state == "sync", 1.0),
        ("quorum_standby", "1 if the server is a quorum standby.", replica && local.sync_state == "quorum", 1.0),
        ("postgres_streaming", "1 if the standby streams WAL.", snapshot.is_streaming(), 1.0),
        ("postgres_in_archive_recovery", "Always 0.", false, 0.0),
        ("postgres_server_version", "The server's version number.", up, server.version.into()),
        ("postgres_timeline", "The server's timeline.", up, local.timeline.into()),
        ("xlog_location", "The end of the primary's WAL.", up && !server.in_recovery, local.lsn as f64),
        ("xlog_received_location", "How far the standby has received WAL.", replica, local.lsn as f64),
        ("xlog_replayed_location", "How far the standby has replayed WAL.", replica, local.replay_lsn as f64),
        ("xlog_replayed_timestamp", "The last replayed commit's Unix time.", replica, server.replayed_at.map_or(0.0, seconds)),
        ("xlog_paused", "1 if WAL replay is paused.", replica && server.replay_paused, 1.0),
        ("cluster_unlocked", "1 if no member is known to accept commits.", topology.primary.is_none(), 1.0),
        ("is_paused", "1 if automatic failover is paused.", topology.paused, 1.0),
        ("dcs_last_seen", "When the controller last answered, in Unix time.", true, seconds(server.controller_seen_at).floor()),
        ("failover_priority", "The member's failover priority.", true, local.priority.into()),
        ("pending_restart", "1 if a changed setting needs a restart.", snapshot.pending_restart(), 1.0),
        ("failsafe_mode_is_active", "Always 0.", false, 0.0),
        ("failsafe_mode_enabled", "Always 0.", false, 0.0),
        ("failsafe_member", "Always 0.", false, 0.0),
    ] {
        out.add(&format!("patroni_{name}"), help, &[], if applies { value } else { 0.0 });
    }
}

#[rustfmt::skip]
fn add_server(out: &mut Exposition, snapshot: &Snapshot) {
    let info = [("version", env!("CARGO_PKG_VERSION")), ("region", &snapshot.local.region)];
    out.add("pg_ha_info", "Always 1; the labels describe the node.", &info, 1.0);
    out.add("pg_ha_epoch", "The group's epoch. It grows with each change of primary.", &[], snapshot.topology.epoch.1 as f64);
    let is_full = snapshot.last_report.members.iter().any(|member| member.has(Fault::DiskFull) && member.role == report::Role::Primary);
    out.add("pg_ha_disk_full", "1 while the primary refuses writes because its disk is full of WAL.", &[], flag(is_full));
    let verdict = &snapshot.report().verdict;
    let pairs = [
        ("writes", verdict.writes.as_str()),
        ("kind", verdict.kind.map_or("", Kind::as_str)),
        ("subject", verdict.subject.as_deref().unwrap_or_default()),
    ];
    out.add("pg_ha_verdict", "Always 1; the labels are the verdict of ha.report().", &pairs, 1.0);
    if let Some(lease) = snapshot.lease() {
        out.add("pg_ha_lease_remaining_seconds", "How long the primary may still commit.", &[], lease.as_secs_f64());
    }
    // A witness, and a server that is no node, have no database to query.
    if snapshot.local.id != 0 && snapshot.local.role != Role::Witness {
        let reports = flag(snapshot.sections.contains_key("server"));
        out.add("pg_ha_monitor_up", "1 if the metrics that need queries are current.", &[], reports);
    }
    for row in snapshot.rows("server") {
        let columns = [("write_transactions_total", "transactions", "Transaction ids used in the group.")];
        out.add_columns("pg_ha_server", &columns, &[], row);
    }
    if snapshot.sections.contains_key("doctor") {
        out.add("pg_ha_doctor_findings", "Checks of ha.doctor() that fail.", &[], snapshot.findings().count() as f64);
    }
    for finding in snapshot.findings() {
        out.add("pg_ha_doctor_check_failed", "1 for each failing check.", &[("check", text(finding, "check_name"))], 1.0);
    }
}

#[rustfmt::skip]
fn add_member(out: &mut Exposition, member: &Member, snapshot: &Snapshot) {
    let pairs = [("member", member.name.as_str())];
    let is_primary = snapshot.topology.primary == Some(member.id);
    out.add("pg_ha_member_up", "1 if this node reaches the member.", &pairs, flag(member.reachable));
    out.add("pg_ha_member_primary", "1 if the member accepts commits.", &pairs, flag(is_primary));
    out.add("pg_ha_member_damaged_pages", "Data pages of the member that fail their checksum.", &pairs, member.damaged_pages.into());
    if member.role == Role::Standby {
        let is_synchronous = matches!(member.sync_state.as_str(), "sync" | "quorum");
        out.add("pg_ha_member_streaming", "1 if the standby streams WAL.", &pairs, flag(member.state == "streaming"));
        out.add("pg_ha_member_synchronous", "1 if commits can wait for the standby.", &pairs, flag(is_synchronous));
    }
    if let Some(lag) = member.lag_bytes {
        out.add("pg_ha_member_lag_bytes", "The primary's WAL that the standby has not replayed.", &pairs, lag as f64);
        let seconds = member.lag_ms.unwrap_or(0) as f64 / 1000.0;
        out.add("pg_ha_member_lag_seconds", "The age of the last replayed commit while WAL waits.", &pairs, seconds);
    }
}

/// A label, and the row's database if that is a further one. The series of the first database have no such label.
fn in_database<'r>(label: (&'r str, &'r str), row: &'r Value) -> Vec<(&'r str, &'r str)> {
    let database = row["database"].as_str().map(|name| ("database", name));
    database.into_iter().chain([label]).collect()
}

#[rustfmt::skip]
fn add_replication(out: &mut Exposition, snapshot: &Snapshot) {
    for row in snapshot.rows("nodes") {
        let columns = [("clock_skew_seconds", "clock_skew_seconds", "How far the node's clock is ahead of this one's.")];
        out.add_columns("pg_ha_node", &columns, &[("node", text(row, "node_name"))], row);
    }
    for row in snapshot.subscriptions() {
        let (pairs, status) = (in_database(("subscription", text(row, "subscription_name")), row), text(row, "status"));
        let is_up = flag(!matches!(status, "down" | "failed" | "disabled" | "waiting"));
        out.add("pg_ha_subscription_up", "1 unless the subscription is down, failed, waiting or disabled.", &pairs, is_up);
        out.add("pg_ha_subscription_enabled", "1 unless the subscription is disabled.", &pairs, flag(status != "disabled"));
        out.add_columns("pg_ha_subscription", SUBSCRIPTION, &pairs, row);
    }
    for row in snapshot.rows("comparisons") {
        out.add_columns("pg_ha_compare", COMPARISON, &in_database(("node", text(row, "node_name")), row), row);
    }
    for row in snapshot.rows("write_sets") {
        let pairs = in_database(("write_set", text(row, "write_set")), row);
        out.add("pg_ha_write_set_held", "1 if this group holds the token.", &pairs, flag(text(row, "holder") == snapshot.topology.group));
        if let Some(holder) = row["lost_holder"].as_str() {
            let pairs = [&pairs[..], &[("holder", holder)]].concat();
            out.add("pg_ha_write_set_holder_unreachable", "1 while no changes arrive from the group that holds the token.", &pairs, 1.0);
        }
        out.add_columns("pg_ha_write_set", WRITE_SET, &pairs, row);
    }
    for row in snapshot.rows("lost_writes").iter().filter(|_| !snapshot.server.in_recovery) {
        let columns = [("lost_writes", "writes", "Acknowledged writes that have lost a conflict within a day. ha.table_set_consistency() prevents that.")];
        out.add_columns("pg_ha", &columns, &in_database(("table", text(row, "table")), row), row);
    }
    for row in snapshot.rows("imports") {
        let columns = [
            ("running", "running", "1 if the subscription of an import runs."),
            ("errors_total", "errors", "Errors of the subscription and of its tables' copies."),
            ("retained_bytes", "retained_bytes", "The WAL that the source keeps for the import."),
        ];
        out.add_columns("pg_ha_import", &columns, &[("database", text(row, "database"))], row);
    }
    for row in snapshot.rows("certificates") {
        out.add_columns("pg_ha_certificate", CERTIFICATE, &[("kind", text(row, "kind"))], row);
    }
    for row in snapshot.rows("slots") {
        let pairs = [("slot", text(row, "slot_name")), ("type", text(row, "slot_type"))];
        out.add_columns("pg_ha_slot", SLOT, &pairs, row);
        out.add("pg_ha_slot_lost", "1 if the slot's WAL was removed.", &pairs, flag(row["wal_status"] == "lost"));
    }
}

#[rustfmt::skip]
fn add_sharding(out: &mut Exposition, snapshot: &Snapshot) {
    for row in snapshot.rows("shard_groups") {
        let (pairs, state) = ([("group", text(row, "group_name")), ("role", text(row, "role"))], text(row, "state"));
        // A standby does not poll the other groups.
        if !snapshot.server.in_recovery {
            let is_up = flag(matches!(state, "active" | "draining"));
            out.add("pg_ha_shard_group_up", "1 unless the group is unreachable, or this one is isolated.", &pairs, is_up);
        }
        out.add("pg_ha_shard_group_draining", "1 while the group is being removed.", &pairs, flag(state == "draining"));
        out.add_columns("pg_ha_shard_group", SHARD_GROUP, &pairs, row);
    }
    for row in snapshot.rows("rebalance") {
        let is = |states: [&str; 2]| flag(states.contains(&text(row, "state")));
        out.add("pg_ha_shard_rebalance_running", "1 while a rebalance runs.", &[], is(["scheduled", "running"]));
        out.add("pg_ha_shard_rebalance_failed", "1 if the last rebalance has failed.", &[], is(["failing", "failed"]));
        out.add_columns("pg_ha_shard_rebalance", REBALANCE, &[], row);
    }
    // Of two points that wait, the first counts.
    for row in snapshot.rows("restore_points") {
        let column = if row["archived"] == true {
            ("archived_timestamp_seconds", "at", "The Unix time of the last restore point that all groups have archived.")
        } else {
            ("waiting_timestamp_seconds", "at", "The Unix time of the next one, which a group has not archived.")
        };
        out.add_columns("pg_ha_shard_restore_point", &[column], &[], row);
    }
}

#[rustfmt::skip]
fn add_router(out: &mut Exposition, statistics: &Statistics) {
    out.add("pg_ha_router_clients", "Connected clients.", &[], statistics.clients as f64);
    out.add("pg_ha_router_logins_total", "Successful logins.", &[], statistics.logins as f64);
    out.add("pg_ha_router_login_failures_total", "Rejected logins.", &[], statistics.login_failures as f64);
    out.add_histogram("pg_ha_router_wait_seconds", "How long clients waited for a backend.", &statistics.wait_time);
    out.add_histogram("pg_ha_router_query_seconds", "How long queries took.", &statistics.query_time);
    out.add_histogram("pg_ha_router_transaction_seconds", "How long transactions took.", &statistics.transaction_time);
    for pool in &statistics.pools {
        add_pool(out, pool);
    }
}

#[rustfmt::skip]
fn add_pool(out: &mut Exposition, pool: &PoolRow) {
    let pairs = [("database", pool.database.as_str()), ("role", &pool.role_name), ("member", &pool.node_name)];
    for (name, help, value) in [
        ("clients_active", "Clients that do not wait for a backend.", pool.clients_active as f64),
        ("clients_waiting", "Clients that wait for a backend.", pool.clients_waiting as f64),
        ("clients_pinned", "Clients whose session state ties them to a backend.", pool.clients_pinned as f64),
        ("backends_active", "Backends that serve a client.", pool.backends_active as f64),
        ("backends_idle", "Backends that are free.", pool.backends_idle as f64),
        ("max_wait_seconds", "How long the oldest waiting client has waited.", pool.max_wait_us as f64 / 1e6),
        ("transactions_total", "Transactions.", pool.transactions as f64),
        ("queries_total", "Queries.", pool.queries as f64),
        ("received_bytes_total", "Bytes from clients.", pool.bytes_received as f64),
        ("sent_bytes_total", "Bytes to clients.", pool.bytes_sent as f64),
    ] {
        out.add(&format!("pg_ha_pool_{name}"), help, &pairs, value);
    }
}

#[cfg(test)]
mod tests {
    use super::super::observed::tests::{sharded, snapshot};
    use super::*;

    #[test]
    fn only_a_sharded_cluster_has_metrics_of_shards() {
        let text = render(&sharded(), None);
        for line in [
            r#"pg_ha_shard_group_up{scope="g",name="n1",group="g",role="coordinator"} 1"#,
            r#"pg_ha_shard_group_up{scope="g",name="n1",group="a",role="shard"} 0"#,
            r#"pg_ha_shard_group_oldest_prepared_seconds{scope="g",name="n1",group="a",role="shard"} 120"#,
            r#"pg_ha_shard_rebalance_running{scope="g",name="n1"} 1"#,
            r#"pg_ha_shard_rebalance_failed{scope="g",name="n1"} 0"#,
            r#"pg_ha_shard_restore_point_archived_timestamp_seconds{scope="g",name="n1"} 100"#,
            r#"pg_ha_shard_restore_point_waiting_timestamp_seconds{scope="g",name="n1"} 160"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!render(&snapshot(1), None).contains("pg_ha_shard"));
    }

    #[test]
    fn labels_are_escaped_and_buckets_are_cumulative() {
        let mut statistics = Statistics::default();
        for microseconds in [100, 101, 60_000_000] {
            statistics.query_time.record(microseconds);
        }
        statistics.pools = vec![PoolRow::default(); 2];
        let text = render(&snapshot(1), Some(&statistics));
        for line in [
            r#"patroni_primary{scope="g",name="n1"} 1"#,
            r#"pg_ha_member_lag_bytes{scope="g",name="n1",member="n2"} 2000"#,
            r#"pg_ha_member_up{scope="g",name="n1",member="<b>\"x\\\n'&"} 1"#,
            r#"pg_ha_router_query_seconds_bucket{scope="g",name="n1",le="0.0001"} 1"#,
            r#"pg_ha_router_query_seconds_bucket{scope="g",name="n1",le="30"} 2"#,
            r#"pg_ha_router_query_seconds_bucket{scope="g",name="n1",le="+Inf"} 3"#,
            r#"pg_ha_pool_queries_total{scope="g",name="n1",database="",role="",member=""} 0"#,
        ] {
            assert_eq!(
                text.lines().filter(|found| *found == line).count(),
                1,
                "{line}\n{text}"
            );
        }
    }
}

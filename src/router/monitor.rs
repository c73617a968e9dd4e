//! The monitor: a worker that queries the status views for the HTTP server, sends the rows to the router, and exits.
//!
//! It is not part of the agent because queries can block, and logins must not. It exits each time so that it does not
//! keep the node's database in use.

use std::time::{Duration, Instant};

use pg_ha_router_api::message::ToRouter;
use pg_ha_router_api::status::{DATABASE_MARK, Report};
use pgrx::JsonB;
use pgrx::prelude::*;
use serde_json::Value;

use super::link::Link;
use crate::guc;
use crate::node::identity;
use crate::pg::standby_worker::StandbyWorker;
use crate::pg::{bgworker, server, spi};

/// A section of the report, and its query.
type Section = (&'static str, &'static str);

const VIEWS: &[Section] = &[
    (
        "nodes",
        "SELECT s.*, extract(epoch FROM clock_skew) AS clock_skew_seconds FROM ha.status s",
    ),
    (
        "subscriptions",
        "SELECT s.*, extract(epoch FROM lag) AS lag_seconds FROM ha.status_subscriptions s ORDER BY subscription_name",
    ),
    (
        "slots",
        // Catalogs before 0.3.0 lack the last columns.
        "SELECT s.*, extract(epoch FROM (to_jsonb(s) ->> 'time_left')::interval) AS seconds_left \
           FROM ha.status_slots s ORDER BY slot_name",
    ),
    (
        "senders",
        "SELECT usename, application_name, host(client_addr) AS client_addr, state, sync_state, sync_priority \
           FROM pg_stat_replication",
    ),
    // pg_stat_database would count the members' heartbeats, and late.
    (
        "server",
        "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::numeric AS transactions, \
                EXISTS (SELECT FROM pg_settings WHERE pending_restart) AS pending_restart",
    ),
    (
        "events",
        "SELECT extract(epoch FROM at) AS at, kind, severity, message FROM ha.events ORDER BY at DESC LIMIT 12",
    ),
    // Without the location, which may hold credentials.
    (
        "archive",
        "SELECT segments_waiting, gaps, last_error IS NOT NULL AS failing, backup_overdue, verification_overdue, \
                extract(epoch FROM last_backup_at) AS last_backup_at, \
                extract(epoch FROM last_verified_at) AS last_verified_at \
           FROM ha.status_archive",
    ),
    (
        "backups",
        "SELECT extract(epoch FROM started_at) AS at, backup_id, kind, state, bytes, verification, error \
           FROM ha.backups WHERE state <> 'expired' ORDER BY backup_id DESC LIMIT 5",
    ),
    (
        "comparisons",
        "SELECT node_name, count(relation) AS tables, sum(differences) AS differences, sum(undecided) AS undecided, \
                count(*) FILTER (WHERE state = 'failed') AS failed, extract(epoch FROM min(compared_at)) AS at \
           FROM ha.comparisons GROUP BY node_name ORDER BY node_name",
    ),
    (
        "write_sets",
        "SELECT *, (SELECT min(group_name::text) FROM ha.nodes JOIN ha.status_subscriptions ON provider_node = node_name \
                     WHERE group_name = holder AND status IN ('down', 'failed', 'disabled') AND NOT pg_is_in_recovery()) AS lost_holder \
           FROM ha.status_write_sets ORDER BY write_set",
    ),
    (
        "certificates",
        "SELECT kind, extract(epoch FROM valid_until) AS valid_until FROM ha.status_tls",
    ),
    (
        "shard_groups",
        "SELECT group_name, role, state, is_local, primary_name, epoch, address, shards, size_bytes, last_error, \
                prepared_transactions, extract(epoch FROM oldest_prepared) AS oldest_prepared_seconds \
           FROM ha.status_shard_groups ORDER BY role, group_name",
    ),
    (
        "rebalance",
        "SELECT job_id, state, moves, moves_done, extract(epoch FROM started_at) AS started_at, \
                extract(epoch FROM finished_at) AS finished_at, last_error \
           FROM ha.status_rebalance",
    ),
    // The last one that all groups have archived, and the next, which has waited longest.
    (
        "restore_points",
        "WITH points AS (SELECT name, label, extract(epoch FROM created_at) AS at, archived FROM ha.restore_points) \
         SELECT * FROM points WHERE label >= (SELECT coalesce(max(label), '') FROM points WHERE archived) \
          ORDER BY label LIMIT 2",
    ),
    // Without the rows' values and the error's DETAIL, which quotes them.
    (
        "exceptions",
        "SELECT extract(epoch FROM at) AS at, exception_id, subscription_name, relation, operation, sqlstate, message \
           FROM ha.exceptions WHERE state = 'pending' ORDER BY exception_id LIMIT 12",
    ),
];

/// The sections that each further database has rows in.
const PER_DATABASE: [&str; 4] = ["subscriptions", "comparisons", "write_sets", "exceptions"];

/// The doctor can wait seconds for each node that does not respond, so it has a worker of its own.
const DOCTOR: &[Section] = &[("doctor", "SELECT * FROM ha.doctor()")];

/// What each kind of monitor queries, and how often. The worker's argument is an index of this list.
const TASKS: [(&[Section], Duration); 2] =
    [(VIEWS, Duration::from_secs(5)), (DOCTOR, Duration::from_secs(30))];

/// The agent's record of the monitors that it last started.
#[derive(Default)]
pub(super) struct Monitors([Option<(Instant, Option<StandbyWorker>)>; TASKS.len()]);

impl Monitors {
    pub(super) fn start_due(&mut self) {
        for (task, (last, (_, interval))) in self.0.iter_mut().zip(TASKS).enumerate() {
            let due = last.as_ref().is_none_or(|(at, worker)| {
                at.elapsed() >= interval && !worker.as_ref().is_some_and(StandbyWorker::is_alive)
            });
            if due && database().is_some() {
                let worker = StandbyWorker::start("pg_ha monitor", "pg_ha_monitor_main", task);
                if worker.is_none() && last.as_ref().is_none_or(|(_, before)| before.is_some()) {
                    log!("pg_ha router agent: could not start a monitor: raise \"max_worker_processes\"");
                }
                *last = Some((Instant::now(), worker));
            }
        }
    }
}

/// The reports of a further database. Its supervisor sends them, because a worker for each database would cost too much.
#[derive(Default)]
pub(crate) struct FurtherReports(Option<Instant>);

impl FurtherReports {
    /// Returns when the next is due.
    pub(crate) fn send_if_due(&mut self) -> Option<Duration> {
        let (sections, interval) = TASKS[0];
        if !guc::http_is_on() {
            return None;
        }
        if self.0.is_none_or(|at| at.elapsed() >= interval) {
            self.0 = Some(Instant::now());
            let own = sections.iter().filter(|(name, _)| PER_DATABASE.contains(name));
            let rows = own.filter_map(|(name, query)| {
                let rows = rows(&format!(
                    "SELECT current_database() AS database, q.* FROM ({query}) q"
                ))?;
                Some((format!("{name}{DATABASE_MARK}{}", server::database_oid()), rows))
            });
            send(bgworker::with_setting(c"lock_timeout", c"100ms", || {
                rows.collect()
            }));
        }
        self.0.map(|at| interval.saturating_sub(at.elapsed()))
    }
}

/// The first database. A witness has none.
fn database() -> Option<u32> {
    Some(identity::on_disk().ok()??.database_oid)
}

/// The worker's main function.
pub(crate) fn run(task: usize) {
    let (Some((sections, _)), Some(database)) = (TASKS.get(task), database()) else {
        return;
    };
    bgworker::connect(database);
    bgworker::set(c"lock_timeout", c"1s");
    // A section is left out if its query fails, as on an older version of the catalog.
    let report: Report = sections
        .iter()
        .filter_map(|(name, query)| Some(((*name).to_owned(), rows(query)?)))
        .collect();
    send(report);
}

fn send(report: Report) {
    // The agent logs problems with the router.
    let _sent = Link::connect().and_then(|mut link| link.send(&ToRouter::Report(report)));
}

fn rows(query: &str) -> Option<Value> {
    let sql = format!("SELECT coalesce(jsonb_agg(t), '[]') FROM ({query}) t");
    let rows = bgworker::read(|| spi::read_one(&sql, &[], |row| row.get::<JsonB>(1)));
    Some(rows.ok()??.0)
}

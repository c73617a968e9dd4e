//! The monitor: a worker that queries the status views or the doctor when the router asks, and sends it the rows.
//! It also runs the doctor to renew the findings that `pg_ha status` shows.
//!
//! It is not part of the agent because queries can block, and logins must not. It stays for the next request, since
//! filling a new process's caches costs more than the queries. It leaves a database that is no longer a node.

use std::io;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::{Duration, Instant};

use pg_ha_model::redaction;
use pg_ha_router_api::message::ToRouter;
use pg_ha_router_api::status::{DATABASE_MARK, Monitor, Sections};
use pgrx::JsonB;
use pgrx::prelude::*;
use serde_json::Value;

use super::link::{self, Link};
use crate::guc;
use crate::node::identity;
use crate::pg::standby_worker::StandbyWorker;
use crate::pg::{bgworker, latch, server, spi};
use crate::shmem::router::RouterState;
use crate::shmem::{self, databases};

/// A monitor exits after this long without a request.
const LINGER: Duration = Duration::from_secs(90);
/// Between two checks that it may stay. DROP DATABASE waits five seconds for it.
const STAY_INTERVAL: Duration = Duration::from_secs(2);
/// How long it waits for the reports of further databases.
const FURTHER_TIMEOUT: Duration = Duration::from_secs(1);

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
        "SELECT s.*, extract(epoch FROM time_left) AS seconds_left \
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
    // The page needs no password, so it does not say who has changed what.
    (
        "events",
        "SELECT extract(epoch FROM at) AS at, kind, severity, message FROM ha.events WHERE kind <> 'change' \
          ORDER BY at DESC LIMIT 12",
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
        "SELECT extract(epoch FROM started_at) AS at, backup_id, state, bytes, verification, error, \
                coalesce(concat(kind, ' in ') || repository, kind) AS kind \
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
    ("lost_writes", pg_ha_replication::conflict::LOST_WRITES),
    // Without the rows' keys and values.
    (
        "conflicts",
        "SELECT extract(epoch FROM at) AS at, relation, conflict_type, resolution \
           FROM ha.conflicts ORDER BY conflict_id DESC LIMIT 8",
    ),
    (
        "regions",
        "SELECT region, relay, bytes_behind, extract(epoch FROM time_behind) AS seconds_behind, \
                reason IS NULL AS ready, reason \
           FROM ha.region_states() WHERE is_remote",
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
const PER_DATABASE: [&str; 6] = [
    "subscriptions",
    "conflicts",
    "comparisons",
    "write_sets",
    "lost_writes",
    "exceptions",
];

/// These wait for other servers.
const DOCTOR: &[Section] = &[
    ("doctor", "SELECT * FROM ha.doctor()"),
    ("imports", "SELECT * FROM ha.import_subscriptions()"),
];

/// The agent's record of the monitors that it last started.
#[derive(Default)]
pub(super) struct Monitors {
    workers: [Option<StandbyWorker>; Monitor::ALL.len()],
    lacks_slot: [bool; Monitor::ALL.len()],
}

impl Monitors {
    /// Wakes or starts those whose reports are wanted, or else tells the router not to wait.
    pub(super) fn run_wanted(&mut self, shared: &RouterState, link: &mut Link) -> io::Result<()> {
        if shmem::findings::take_run() {
            shared.wanted_reports[Monitor::Doctor as usize].store(true, Release);
        }
        for (index, monitor) in Monitor::ALL.into_iter().enumerate() {
            let (worker, is_wanted) = (&mut self.workers[index], &shared.wanted_reports[index]);
            if !is_wanted.load(Acquire) {
                continue;
            }
            worker.take_if(|worker| !worker.is_alive());
            if let Some(worker) = worker {
                worker.wake();
                continue;
            }
            // A new worker reports unasked.
            is_wanted.store(false, Release);
            if database().is_some() {
                *worker = StandbyWorker::start("pg_ha monitor", "pg_ha_monitor_main", index);
                if !std::mem::replace(&mut self.lacks_slot[index], worker.is_none()) && worker.is_none() {
                    log!("pg_ha router agent: could not start a monitor: raise \"max_worker_processes\"");
                }
            }
            if worker.is_none() {
                link.send(&ToRouter::Refreshed(monitor, Sections::new()))?;
            }
        }
        Ok(())
    }
}

/// Sends the report of a further database, if it is wanted. Its supervisor does that, because a worker for each database
/// would cost too much. After a report the supervisor must not sleep, since a wake-up may have been consumed.
pub(crate) fn report_further_database() -> Option<Duration> {
    let database = shmem::database().filter(|database| database.is_report_wanted.load(Acquire))?;
    let own = VIEWS.iter().filter(|(name, _)| PER_DATABASE.contains(name));
    let rows = own.filter_map(|(name, query)| {
        let rows = rows(&format!(
            "SELECT current_database() AS database, q.* FROM ({query}) q"
        ))?;
        Some((format!("{name}{DATABASE_MARK}{}", server::database_oid()), rows))
    });
    let report = bgworker::with_setting(c"lock_timeout", c"100ms", || rows.collect());
    // The router closes the connection once it has the rows.
    let _closed = link::query(&ToRouter::Report(report));
    database.is_report_wanted.store(false, Release);
    Some(Duration::ZERO)
}

/// The first database. A witness has none.
fn database() -> Option<u32> {
    Some(identity::on_disk().ok()??.database_oid)
}

/// The worker's main function.
pub(crate) fn run(index: usize) {
    let (Some(&monitor), Some(own), Some(area)) = (Monitor::ALL.get(index), database(), shmem::area()) else {
        return;
    };
    let agent = area.router.agent_pid();
    bgworker::connect(own);
    bgworker::set(c"lock_timeout", c"1s");
    let mut reported_at: Option<Instant> = None;
    loop {
        bgworker::handle_interrupts(0);
        let has_readers = guc::http_is_on() || shmem::findings::is_followed();
        if area.router.agent_pid() != agent || !has_readers || database() != Some(own) {
            return;
        }
        if area.router.wanted_reports[index].swap(false, AcqRel) || reported_at.is_none() {
            let report = match monitor {
                Monitor::Views => read_views(),
                Monitor::Doctor => read(DOCTOR),
            };
            // The agent logs problems with the router.
            let _sent = Link::connect().and_then(|mut link| link.send(&ToRouter::Refreshed(monitor, report)));
            reported_at = Some(Instant::now());
        } else if reported_at.is_some_and(|at| at.elapsed() >= LINGER) {
            return;
        } else {
            latch::wait_quietly(STAY_INTERVAL, pg_sys::PG_WAIT_EXTENSION);
        }
    }
}

/// Its report ends the router's wait, so those of the further databases must be there first.
fn read_views() -> Sections {
    let further = databases::others().filter(|database| database.supervisor_pid.load(Acquire) != 0);
    let further: Vec<_> = further.collect();
    for database in &further {
        database.is_report_wanted.store(true, Release);
        database.wake_supervisor();
    }
    let report = read(VIEWS);
    shmem::wait_until(FURTHER_TIMEOUT, || {
        further
            .iter()
            .all(|database| !database.is_report_wanted.load(Acquire))
    });
    report
}

/// Runs the query of each section. A section is left out if its query fails, as on an outdated catalog.
fn read(sections: &[Section]) -> Sections {
    sections
        .iter()
        .filter_map(|(name, query)| Some(((*name).to_owned(), rows(query)?)))
        .collect()
}

fn rows(query: &str) -> Option<Value> {
    let sql = format!("SELECT coalesce(jsonb_agg(t), '[]') FROM ({query}) t");
    let rows = bgworker::read(|| spi::read_one(&sql, &[], |row| row.get::<JsonB>(1)));
    let JsonB(mut rows) = rows.ok()??;
    rows.as_array_mut().into_iter().flatten().for_each(redact);
    Some(rows)
}

/// HTTP clients may read no table. `ha.exceptions` goes by this worker's privileges, and an outdated catalog may
/// redact nothing that is stored in a table.
fn redact(row: &mut Value) {
    if let Some(Value::String(error)) = row.get_mut("last_error") {
        *error = redaction::error(error).into_owned();
    }
    if let Some(Value::String(sqlstate)) = row.get("sqlstate").cloned()
        && let Some(Value::String(message)) = row.get_mut("message")
    {
        *message = redaction::message(message, &sqlstate).into_owned();
    }
}

//! The counts of three nodes that replicate: the writer, the output plugin and the applier.
//!
//! Each works while the next is stopped, so that the next finds a backlog. How often a process sleeps between transactions
//! would depend on the machine's load.

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use nix::sys::signal::Signal;
use testkit::instance::Instance;
use testkit::process::signal;

use super::Count;
use super::client::{self, POLL, TABLES, TRANSACTIONS};
use crate::callgrind::{self, Profile};
use crate::kind::Kind;
use crate::mesh::{LIMIT, Mesh};
use crate::session::Session;
use crate::{DATABASE, Site};

const PROCESSES: [&str; 3] = ["Writer with peers", "Output plugin", "Applier"];
const WORKLOADS: [(&str, &str); 2] = [
    ("update", "UPDATE t SET v = v + 1 WHERE id = :n;"),
    ("delete", "DELETE FROM t WHERE id = 500 + :n;"),
];

/// callgrind slows the processes down, and they are stopped for a while. A watermark that arrived meanwhile would spare the
/// applier its tombstones.
const SETTINGS: &str =
    "ha.apply_workers = 1\nha.settle_interval = 1h\nwal_sender_timeout = 0\nwal_receiver_timeout = 0\n";

const SENDER: &str = "SELECT active_pid FROM pg_replication_slots WHERE slot_name LIKE '%n2_from_n1_sub%'";
const APPLIERS: &str = "SELECT pid FROM pg_stat_activity \
                         WHERE backend_type IN ('pg_ha applier', 'logical replication worker', 'logical replication apply worker')";

pub(super) fn count(site: &Site<'_>) -> Result<Vec<Count>> {
    let step = Step::begin("counting instructions on three nodes");
    let (native, ours) = (count_all(site, Kind::Native)?, count_all(site, Kind::PgHa)?);
    step.done("");
    let names = WORKLOADS
        .iter()
        .flat_map(|(work, _)| PROCESSES.map(|process| format!("{process}, {work}")));
    let count = |((name, native), ours): ((String, Profile), Profile)| Count {
        name,
        plain: native.instructions,
        ours,
    };
    Ok(names.zip(native).zip(ours).map(count).collect())
}

/// The profiles of [`PROCESSES`] for each of [`WORKLOADS`].
fn count_all(site: &Site<'_>, kind: Kind) -> Result<Vec<Profile>> {
    let mesh = Mesh::start(site, kind, "counted", 3, SETTINGS, TABLES)?;
    let restart = |node: usize| callgrind::restart(site, &mesh.nodes[node], &callgrind::dumping(site));
    let _postmasters = [restart(0)?, restart(1)?];
    let mut profiles = Vec::new();
    for (_, statement) in WORKLOADS {
        // The stream describes the table once.
        mesh.nodes[0].sql(DATABASE, &statement.replace(":n", "1000"))?;
        mesh.settle()?;
        profiles.extend(count_one(site, &mesh, statement)?);
    }
    Ok(profiles)
}

fn count_one(site: &Site<'_>, mesh: &Mesh, statement: &str) -> Result<[Profile; 3]> {
    let (provider, subscriber) = (&mesh.nodes[0], &mesh.nodes[1]);
    let sender = provider.sql(DATABASE, SENDER)?.parse()?;
    let appliers: Result<Vec<u32>, _> = subscriber
        .sql(DATABASE, APPLIERS)?
        .lines()
        .map(str::parse)
        .collect();
    let appliers = appliers?;
    for (server, pid) in appliers
        .iter()
        .map(|pid| (subscriber, *pid))
        .chain([(provider, sender)])
    {
        take(site, pid)?;
        stop_while_idle(server, pid)?;
    }
    let mut pgbench = provider.client("pgbench");
    let writer = client::count(
        site,
        provider,
        pgbench.env("PGDATABASE", DATABASE),
        statement,
        None,
    )?
    .remove(0);

    let end = provider.sql(DATABASE, "SELECT pg_current_wal_flush_lsn()")?;
    let has_sent = format!("SELECT sent_lsn >= '{end}' FROM pg_stat_replication WHERE pid = {sender}");
    let mut session = Session::open(provider, DATABASE)?;
    signal(sender, Signal::SIGCONT);
    session.wait_for(&has_sent, POLL, LIMIT)?;
    let plugin = take(site, sender)?;

    let rows = "SELECT count(*) + sum(v) FROM t";
    let has_applied = format!("SELECT ({rows}) = {}", provider.sql(DATABASE, rows)?);
    let mut session = Session::open(subscriber, DATABASE)?;
    appliers.iter().for_each(|pid| signal(*pid, Signal::SIGCONT));
    session.wait_for(&has_applied, POLL, LIMIT)?;
    let profiles: Result<Vec<_>> = appliers.iter().map(|pid| take(site, *pid)).collect();
    // The one for the third node has been idle.
    let applier = profiles?.into_iter().max_by_key(|profile| profile.instructions);
    Ok([writer, plugin, applier.context("no applier runs")?])
}

/// What a process has executed since the last call.
fn take(site: &Site<'_>, pid: u32) -> Result<Profile> {
    callgrind::take_after(site, pid, TRANSACTIONS, || {
        signal(pid, Signal::SIGHUP);
        Ok(())
    })
}

/// Stops a process at a moment when it holds no lock.
fn stop_while_idle(server: &Instance, pid: u32) -> Result<()> {
    let is_idle = format!(
        "SELECT wait_event_type IN ('Activity', 'Client', 'Extension', 'IPC') FROM pg_stat_activity WHERE pid = {pid}"
    );
    let mut session = Session::open(server, DATABASE)?;
    session.query(&is_idle)?;
    let try_stop = || {
        signal(pid, Signal::SIGSTOP);
        let is_stopped = session.query(&is_idle).is_ok_and(|answer| answer == "t");
        if !is_stopped {
            signal(pid, Signal::SIGCONT);
        }
        is_stopped
    };
    ensure!(
        testkit::poll(LIMIT, POLL, try_stop),
        "process {pid} is never idle"
    );
    Ok(())
}

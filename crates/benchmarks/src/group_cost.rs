//! The cost of a group (`--parts group_cost`): TPC-B on a primary with two standbys, against plain PostgreSQL that
//! replicates over TLS, and the CPU that pg_ha's own processes take meanwhile.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use devkit::console::Step;
use testkit::command::trimmed_output;
use testkit::process::{children, started_by_children, time_with_reaped_children, title};

use super::figures::{Row, section, tps};
use super::managed::{Cluster, Manager, Member};
use super::report::{Page, Section};
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site, cpu, default_setup};

const SCALE: usize = 10;
const CLIENTS: &str = "16";
/// Long enough for several rounds of the standbys' feedback.
const SECONDS: u64 = 12;
const SMALL_SECONDS: u64 = 8;
/// CPU is not counted this close to the ends of a run, where pgbench's sessions start and exit.
const MARGIN: Duration = Duration::from_secs(2);

/// Whether no WAL segment is older than the last checkpoint.
const HAS_RECYCLED: &str =
    "SELECT min(name) >= (pg_control_checkpoint()).redo_wal_file FROM pg_ls_waldir() WHERE length(name) = 24";

#[derive(Debug, Clone, Copy)]
enum Subject {
    /// Plain PostgreSQL, with further settings for its standbys.
    Plain(&'static str),
    PgHa,
}

/// The CPU seconds so far of a member's helper processes, by process id. Those that have exited count for the postmaster.
fn helper_times(member: &Member) -> Result<BTreeMap<u32, f64>> {
    let postmaster = member.postmaster()?;
    let is_helper = |pid: &u32| {
        let title = title(*pid);
        !title.contains("walsender") && (title.contains("pg_ha ") || title.contains(" ha_link "))
    };
    let keepers = started_by_children(postmaster, "pg_ha_router");
    let routers: Vec<u32> = keepers
        .into_iter()
        .flat_map(|(_, keeper)| children(keeper))
        .collect();
    ensure!(!routers.is_empty(), "no router runs");
    let helpers = children(postmaster).into_iter().filter(is_helper).chain(routers);
    let mut times: BTreeMap<u32, f64> = helpers.map(|pid| (pid, cpu::threads(pid))).collect();
    times.insert(postmaster, time_with_reaped_children(postmaster).as_secs_f64());
    Ok(times)
}

/// Each member's helper processes over this time, in percent of a core.
fn helper_shares(members: &[Member], time: Duration) -> Result<Vec<f64>> {
    let all = || members.iter().map(helper_times).collect::<Result<Vec<_>>>();
    let (before, began) = (all()?, Instant::now());
    sleep(time);
    let (after, seconds) = (all()?, began.elapsed().as_secs_f64());
    let share = |(before, after): (&BTreeMap<u32, f64>, &BTreeMap<u32, f64>)| {
        let used = after
            .iter()
            .map(|(pid, time)| time - before.get(pid).unwrap_or(&0.0));
        used.sum::<f64>() / seconds * 100.0
    };
    Ok(before.iter().zip(&after).map(share).collect())
}

/// Transactions a second, and the share of the busiest member's helper processes. Each run has new servers, so that no
/// others are idling beside it.
fn measure(site: &Site<'_>, subject: Subject) -> Result<[f64; 2]> {
    let mut cluster = Cluster::start(site, Manager::Unsharded, &[])?;
    let directory = cluster.directory.clone();
    let mut plain = Vec::new();
    if let Subject::Plain(settings) = subject {
        cluster.make_certificate()?;
        let site = Site {
            directory: &directory,
            ..*site
        };
        plain = default_setup::plain_group(&site, &cluster.certificate(), settings)?;
    } else {
        cluster.add_group(3)?;
    }
    let members = cluster.groups.first().map_or(&[][..], Vec::as_slice);
    let mut ports: Vec<u16> = plain.iter().map(|server| server.port).collect();
    ports.extend(members.iter().map(|member| member.port));
    let dsn = |port: u16| {
        format!(
            "host={} port={port} dbname={DATABASE} user=postgres",
            directory.display()
        )
    };
    let sql =
        |port: u16, sql: &str| trimmed_output(cluster.program("psql").args(["-XqAtc", sql, &dsn(port)]));

    let scale = site.size(SCALE).to_string();
    trimmed_output(
        cluster
            .program("pgbench")
            .args(["-iq", "-s", &scale, &dsn(ports[0])]),
    )?;
    let checkpoint = || -> Result<bool> {
        sql(ports[0], "CHECKPOINT")?;
        let replayed = format!(
            "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND replay_lsn >= '{}'",
            sql(ports[0], "SELECT pg_current_wal_flush_lsn()")?
        );
        let have_replayed = || sql(ports[0], &replayed).is_ok_and(|count| count == "2");
        ensure!(
            testkit::poll(LIMIT, MARGIN / 10, have_replayed),
            "the standbys do not catch up"
        );
        ports[1..]
            .iter()
            .try_for_each(|port| sql(*port, "CHECKPOINT").map(drop))?;
        Ok(ports
            .iter()
            .all(|port| sql(*port, HAS_RECYCLED).is_ok_and(|answer| answer == "t")))
    };
    // As on servers that have run for a while. Members advance each other's slots only now and then, and would otherwise
    // create each WAL segment that the run needs, while plain servers reuse theirs.
    let deadline = Instant::now() + LIMIT;
    while !checkpoint()? {
        ensure!(Instant::now() < deadline, "the servers do not recycle their WAL");
        sleep(MARGIN);
    }

    let seconds = if site.small { SMALL_SECONDS } else { SECONDS };
    let mut pgbench = cluster.program("pgbench");
    pgbench.args([
        "-n",
        "-Mprepared",
        "-c",
        CLIENTS,
        "-T",
        &seconds.to_string(),
        &dsn(ports[0]),
    ]);
    let running = pgbench.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    sleep(MARGIN);
    let shares = helper_shares(members, Duration::from_secs(seconds) - 2 * MARGIN);
    let output = running.wait_with_output()?;
    ensure!(
        output.status.success(),
        "pgbench failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let speed = tps(&String::from_utf8_lossy(&output.stdout))?;
    Ok([speed, shares?.into_iter().fold(0.0, f64::max)])
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let site = &site.with_rounds(Rounds::up_to(11));
    let peers = [Subject::Plain(""), Subject::Plain("hot_standby_feedback = on\n")];
    let results = site.rotate(&peers, Subject::PgHa, |subject, round| {
        let step = Step::begin(&format!("TPC-B on a group of three, round {round}"));
        measure(site, subject).inspect(|_| step.erase())
    })?;
    let [without_feedback, share] = results[0].clone();
    let [with_feedback, _] = results[1].clone();
    let rows = [
        Row::new("TPC-B", "tps", "plain", without_feedback),
        Row::new("TPC-B", "tps", "plain with `hot_standby_feedback`", with_feedback),
        Row::new(
            "CPU of a member's own processes, at most",
            "% of a core",
            "",
            share.without_peer(),
        ),
    ];
    let method = "pgbench's TPC-B (scale 10, 16 clients on the Unix socket, prepared statements, 12 s) on a primary whose \
                  commits wait for one of two standbys. All replicate over TLS and have data checksums. The plain servers \
                  have `wal_level = replica`; pg_ha is as `pg_ha init` sets it up, with `hot_standby_feedback`. Its own \
                  processes are the workers, the router, the other controllers' sessions and the postmaster.";
    Ok(section(
        Page::Failover,
        "group_cost",
        "The cost of a group",
        method,
        &rows,
    ))
}

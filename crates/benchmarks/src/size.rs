//! The size benchmark (`--parts size`): thousands of tables, partitions and sequences, on servers that the command sets up.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use devkit::console::Step;
use testkit::cleanup::{self, Resource};
use testkit::command::trimmed_output;
use testkit::process::processor_time;

use super::cluster::{seconds, start};
use super::figures::{Row, Samples, section};
use super::kind::Kind;
use super::managed::{Cluster, Manager};
use super::report::{Page, Section, median};
use super::session::Session;
use super::{DATABASE, Site, cpu};

/// Runs a statement for the numbers from 1, for which `%1$s` stands.
fn repeat(count: usize, statement: &str) -> String {
    format!("DO $$ BEGIN FOR n IN 1..{count} LOOP EXECUTE format('{statement}', n); COMMIT; END LOOP; END $$")
}

/// Creates `t1`, `t2` and so on, each with a serial key and ten rows.
pub(super) fn small_tables(count: usize) -> String {
    repeat(
        count,
        "CREATE TABLE t%1$s (id serial PRIMARY KEY, v int); INSERT INTO t%1$s (v) SELECT generate_series(1, 10)",
    )
}

/// A plain server with so many tables, and the seconds that `pg_ha init` takes to adopt it.
fn adopt<'a>(site: &Site<'a>, tables: usize) -> Result<(Cluster<'a>, f64)> {
    let mut cluster = Cluster::start(site, Manager::Unsharded, &[])?;
    let data = cluster.directory.join("g0n1");
    testkit::server::initdb(site.user, &site.prefix.bin, &data)?;
    // Not in single-user mode, which would give the first tables the OIDs of system objects.
    let server = cleanup::guard(Resource::Server(data.clone()));
    let run = |program: &str, arguments: &[&str]| {
        let mut command = cluster.program(program);
        command
            .env("PGDATA", &data)
            .env("PGHOST", &data)
            .env("PGUSER", "postgres");
        trimmed_output(command.args(arguments))
    };
    run(
        "pg_ctl",
        &["start", "-l", "/dev/null", "-o", "-F -k . -c listen_addresses="],
    )?;
    run("createdb", &[DATABASE])?;
    run("psql", &["-X", "-c", &small_tables(tables), DATABASE])?;
    run("pg_ctl", &["stop"])?;
    drop(server);
    // Nothing may start it with these options again.
    std::fs::remove_file(data.join("postmaster.opts"))?;
    // The restart must not pay for writing these files.
    trimmed_output(&mut std::process::Command::new("sync"))?;
    let time = seconds(|| cluster.add_group(1))?;
    Ok((cluster, time))
}

/// The percent of a core that the first server uses while idle.
fn idle(site: &Site<'_>, cluster: &Cluster<'_>) -> Result<f64> {
    let time = Duration::from_secs(site.size(60) as u64);
    cluster.sql("SELECT count(*) FROM ha.doctor()")?;
    sleep(time / 12);
    let postmaster = cluster.groups[0][0].postmaster()?;
    let before = processor_time(postmaster);
    sleep(time);
    Ok((processor_time(postmaster) - before).div_duration_f64(time) * 100.0)
}

/// The session's milliseconds of CPU for one more partition, on a plain server and on a node.
fn partition(site: &Site<'_>, partitions: usize) -> Result<Samples> {
    let mut sessions = Vec::new();
    for kind in [Kind::Native, Kind::PgHa] {
        let server = start(site, kind, &format!("{}_parts1", kind.name()))?;
        server.sql(
            DATABASE,
            "CREATE TABLE p (id int PRIMARY KEY, v int) PARTITION BY LIST (id)",
        )?;
        server.sql(
            DATABASE,
            &repeat(
                partitions,
                "CREATE TABLE p%1$s PARTITION OF p FOR VALUES IN (%1$s)",
            ),
        )?;
        if kind == Kind::PgHa {
            server.sql(
                DATABASE,
                &format!("SELECT ha.cluster_create('n1', '{}')", server.dsn(DATABASE)),
            )?;
        }
        sessions.push((Session::open(&server, DATABASE)?, server));
    }
    let [times] = site.alternate([0, 1], |index, round| {
        let session = &mut sessions[index].0;
        let pid = session.query("SELECT pg_backend_pid()")?.parse()?;
        let time = |n: usize| {
            let before = cpu::seconds(pid)?;
            session.query(&format!(
                "CREATE TABLE q{round}{n} PARTITION OF p FOR VALUES IN (-{round}{n}); SELECT 1"
            ))?;
            Ok((cpu::seconds(pid)? - before) * 1e3)
        };
        Ok([median((0..9).map(time).collect::<Result<Vec<_>>>()?.into_iter())])
    })?;
    Ok(times)
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let mut step = Step::begin("thousands of tables");
    let [tables, partitions, sequences] = [5000, 1000, 2000].map(|full| site.size(full));
    let (_, tenth) = adopt(site, tables / 10)?;
    let (cluster, whole) = adopt(site, tables)?;
    step.progress("idle");
    let percent = idle(site, &cluster)?;
    drop(cluster);
    step.progress("join");
    let join = |tables| adopt(site, tables).and_then(|(mut cluster, _)| seconds(|| cluster.add_group(1)));
    let growth = |work, times| Row::new(work, "s", "a tenth of them", Samples::once(times));
    let rows = [
        growth(format!("`pg_ha init` on {tables} tables"), [tenth, whole]),
        growth(
            format!("`pg_ha join` with {sequences} tables"),
            [join(sequences / 10)?, join(sequences)?],
        ),
        Row::new(
            format!("CPU of an idle node with {tables} tables"),
            "%",
            "",
            Samples::alone(percent),
        ),
        Row::new(
            format!("CPU for one more partition beside {partitions}"),
            "ms",
            "plain server",
            partition(site, partitions)?,
        ),
    ];
    step.done("");
    let method = "each table has a serial key, and so a sequence, and ten rows. Autovacuum is off. The commands run once. Idle \
                  CPU is that of a single server with its workers, in percent of a core, over a minute between two of the \
                  doctor's looks at all tables. The partition is a median of alternating rounds, in a cluster of one group.";
    Ok(section(Page::Scale, "size", "Thousands of tables", method, &rows))
}

//! The sharding benchmarks: pg_ha against Patroni, both with Citus (`--parts sharding`), and the cost of a transaction as
//! shard groups are added (`--parts shard_growth`). Citus must be installed in the system's PostgreSQL.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::apt;
use devkit::console::Step;
use testkit::command::trimmed_output;
use testkit::writer::{self, Writer};
use testkit::{process, server};

use super::failover::PATRONI_PACKAGES;
use super::figures::{Row, figure, section};
use super::managed::{Cluster, Manager, Member};
use super::report::{Page, Section, median, strings};
use super::site::{Rounds, Site};

const SCALE: &str = "4";
const CLIENTS: usize = 4;
const TRANSACTIONS: usize = 2000;
/// The group whose primary fails.
const SHARD: usize = 1;
/// Writes that have not resumed after this long fail the run.
const MAX_GAP: Duration = Duration::from_secs(120);

/// pgbench's scripts. The first writes one shard, and the second as a rule several, with a two-phase commit.
const SCRIPTS: [&str; 2] = ["simple-update", "tpcb-like"];

fn require_citus(site: &Site<'_>) -> Result<()> {
    let library = site.prefix.bin.with_file_name("lib").join("citus.so");
    ensure!(
        library.exists(),
        "this part needs Citus, installed in the system's PostgreSQL"
    );
    Ok(())
}

/// Creates pgbench's tables, distributed over all present groups.
fn load(cluster: &Cluster<'_>) -> Result<()> {
    let initialize = |steps: &str| {
        let options = ["-i", "-q", "-s", SCALE, "-I", steps, &cluster.server_dsn()];
        trimmed_output(cluster.program("pgbench").args(options))
    };
    initialize("dtp")?;
    if cluster.manager != Manager::Unsharded {
        for (table, key) in [
            ("accounts", "aid"),
            ("history", "aid"),
            ("tellers", "tid"),
            ("branches", "bid"),
        ] {
            cluster.sql(&format!(
                "SELECT create_distributed_table('pgbench_{table}', '{key}')"
            ))?;
        }
    }
    initialize("Gv").map(drop)
}

/// The microseconds of CPU per transaction that each member's PostgreSQL uses, by group.
fn cost(site: &Site<'_>, cluster: &Cluster<'_>, script: &str) -> Result<Vec<Vec<f64>>> {
    let used = || -> Result<Vec<Vec<f64>>> {
        let of = |member: &Member| Ok(process::processor_time(member.postmaster()?).as_secs_f64());
        cluster
            .groups
            .iter()
            .map(|group| group.iter().map(of).collect())
            .collect()
    };
    let (each, before) = (site.size(TRANSACTIONS) / CLIENTS, used()?);
    let mut pgbench = cluster.program("pgbench");
    pgbench.args([
        "-n",
        "-M",
        "prepared",
        "-b",
        script,
        "-s",
        SCALE,
        "-c",
        &CLIENTS.to_string(),
    ]);
    trimmed_output(pgbench.args(["-t", &each.to_string(), &cluster.server_dsn()]))?;
    let per_transaction = |(after, before): (&f64, &f64)| (after - before) * 1e6 / (each * CLIENTS) as f64;
    let of_group =
        |(after, before): (&Vec<f64>, &Vec<f64>)| after.iter().zip(before).map(per_transaction).collect();
    Ok(used()?.iter().zip(&before).map(of_group).collect())
}

/// A client that waits for its answers is fair only where a router finds the primary, or where errors are counted.
fn start_writer(site: &Site<'_>, cluster: &Cluster<'_>, is_patient: bool) -> Result<Writer> {
    cluster.sql("TRUNCATE acknowledged")?;
    let (user, psql) = (site.user.clone(), site.prefix.bin.join("psql"));
    let psql = move || server::program(&user, &psql, &[], &[]);
    let writer = if is_patient {
        Writer::start_patient(psql, cluster.client_dsn())
    } else {
        Writer::start(psql, cluster.client_dsn(), 1)
    };
    ensure!(await_writes(&writer), "the client cannot write");
    writer.take_longest_gap();
    Ok(writer)
}

pub(super) fn await_writes(writer: &Writer) -> bool {
    let before = writer.acknowledged();
    testkit::poll(MAX_GAP, Duration::from_millis(20), || {
        writer.acknowledged() > before + 50
    })
}

/// The write gap in a switchover of the shard group.
fn switchover(site: &Site<'_>, cluster: &Cluster<'_>) -> Result<f64> {
    let writer = start_writer(site, cluster, true)?;
    cluster.switch_over(SHARD)?;
    ensure!(await_writes(&writer), "writes do not resume after a switchover");
    let gap = writer.take_longest_gap();
    cluster.await_standbys(SHARD)?;
    Ok(gap.as_secs_f64())
}

/// The write gap when the shard group's primary is killed.
fn failover(site: &Site<'_>, cluster: &Cluster<'_>) -> Result<f64> {
    let writer = start_writer(site, cluster, cluster.manager == Manager::PgHa)?;
    cluster.kill(SHARD, cluster.primary(SHARD)?)?;
    ensure!(await_writes(&writer), "writes do not resume after a failover");
    let gap = writer.take_longest_gap();
    let acknowledged = writer.stop();
    let stored: usize = cluster.sql(&writer::count(&acknowledged))?.parse()?;
    ensure!(
        stored == acknowledged.len(),
        "{:?} has lost acknowledged rows",
        cluster.manager
    );
    Ok(gap.as_secs_f64())
}

pub(super) fn against_patroni(site: &Site<'_>) -> Result<Section> {
    require_citus(site)?;
    apt::install(&PATRONI_PACKAGES)?;
    let mut version = String::new();
    let site = &site.with_rounds(Rounds::exactly(3));
    let [cpu, switch, kill] = site.alternate([Manager::Patroni, Manager::PgHa], |manager, round| {
        let step = Step::begin(&format!("{manager:?}, round {round}"));
        let cluster = Cluster::start(site, manager, &[2, 3])?;
        version = cluster.sql("SELECT split_part(citus_version(), ' ', 2)")?;
        load(&cluster)?;
        let cpu = cost(site, &cluster, SCRIPTS[1])?.iter().flatten().sum();
        cluster.sql(writer::TABLE)?;
        cluster.sql("SELECT create_distributed_table('acknowledged', 'id')")?;
        let switch = switchover(site, &cluster)?;
        // A member that has just changed its role is no candidate yet.
        sleep(Duration::from_secs(5));
        let kill = failover(site, &cluster)?;
        step.done("");
        Ok([cpu, switch, kill])
    })?;
    let rows = [
        Row::new("Write gap, a shard's primary killed", "s", "Patroni", kill),
        Row::new("Write gap in its switchover", "s", "Patroni", switch),
        Row::new("CPU of all servers per TPC-B transaction", "µs", "Patroni", cpu),
    ];
    let method = format!(
        "Citus {version} with a coordinator that has one standby and a shard group that has two, all with synchronous commits. \
         Patroni has its default timeouts, and the CPU of its own processes and of etcd is not counted. pgbench connects to \
         the coordinator's server; the writer uses pg_ha's router."
    );
    Ok(section(
        Page::Sharding,
        "sharding",
        "Against Patroni with Citus",
        &method,
        &rows,
    ))
}

/// One row per script: the CPU of the coordinator's primary, and of the shard groups' busiest primary and all together.
fn growth_rows(site: &Site<'_>, cluster: &Cluster<'_>) -> Result<Vec<Vec<String>>> {
    load(cluster)?;
    let row = |script: &&str| {
        let mut rounds = Vec::new();
        for _ in 0..site.rounds.fewest {
            let primaries: Vec<f64> = cost(site, cluster, script)?
                .iter()
                .map(|group| group[0])
                .collect();
            let (first, shards) = primaries.split_first().context("there is no group")?;
            rounds.push([
                *first,
                shards.iter().copied().fold(0.0, f64::max),
                shards.iter().sum(),
            ]);
        }
        let shards = cluster.groups.len() - 1;
        let cell = |column: usize| {
            if column == 0 || shards > 0 {
                figure(median(rounds.iter().map(|round| round[column])))
            } else {
                "-".to_owned()
            }
        };
        let groups = if shards == 0 {
            "not sharded".to_owned()
        } else {
            shards.to_string()
        };
        Ok(vec![(*script).to_owned(), groups, cell(0), cell(1), cell(2)])
    };
    SCRIPTS.iter().map(row).collect()
}

pub(super) fn growth(site: &Site<'_>) -> Result<Section> {
    require_citus(site)?;
    let mut rows = growth_rows(site, &Cluster::start(site, Manager::Unsharded, &[2])?)?;
    let mut cluster = Cluster::start(site, Manager::PgHa, &[2])?;
    for shards in 1..=4 {
        cluster.add_group(2)?;
        if shards != 3 {
            rows.extend(growth_rows(site, &cluster)?);
        }
    }
    rows.sort_by(|a, b| a.first().cmp(&b.first()));
    Ok(Section {
        page: Page::Sharding,
        name: "shard_growth".to_owned(),
        title: "CPU per transaction as groups are added".to_owned(),
        preface: format!(
            "`cargo bench-peers --parts shard_growth`: microseconds of CPU on the primaries. pgbench at scale {SCALE} with {CLIENTS} clients and prepared statements, \
             without the router; each group has one standby. `simple-update` writes one shard, and `tpcb-like` several. \
             Medians of {} rounds of {} transactions.",
            site.rounds.fewest,
            site.size(TRANSACTIONS)
        ),
        header: strings([
            "script",
            "shard groups",
            "coordinator, or the one group",
            "busiest shard group",
            "all shard groups",
        ]),
        rows,
        names: 0,
    })
}

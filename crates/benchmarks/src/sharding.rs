//! The sharding benchmarks: pg_ha against Patroni, both with Citus (`--parts sharding`), and the cost of a transaction as
//! shard groups are added (`--parts shard_growth`). Citus must be installed in the system's PostgreSQL.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::apt;
use devkit::console::Step;
use testkit::command::trimmed_output;
use testkit::service::Service;
use testkit::writer::{self, Writer};
use testkit::{process, server};

use super::failover::PATRONI_PACKAGES;
use super::figures::{HEADER, Row, figure};
use super::managed::{Cluster, Manager, Member};
use super::report::{Page, Section, median, strings};
use super::site::Site;

const SCALE: &str = "4";
const CLIENTS: usize = 4;
const TRANSACTIONS: usize = 4000;
/// The group whose primary fails.
const SHARD: usize = 1;
/// Writes that have not resumed after this long are reported with this gap.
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
    let writer = match is_patient {
        true => Writer::start_patient(psql, cluster.client_dsn()),
        false => Writer::start(psql, cluster.client_dsn(), 1),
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

/// The failed reads and writes in a switchover of the shard group, and the write gap.
fn switchover(site: &Site<'_>, cluster: &Cluster<'_>) -> Result<[f64; 2]> {
    let writer = start_writer(site, cluster, true)?;
    let script = site.directory.join("reads.sql");
    fs::write(
        &script,
        "SELECT FROM acknowledged WHERE id = 0; SELECT pg_sleep(0.005);\n".repeat(50_000),
    )?;
    let mut psql = cluster.program("psql");
    psql.args(["-X", "-q", "-t", "-d", &cluster.client_dsn(), "-f"])
        .arg(&script);
    let reader = Service::spawn(&mut psql, &script.with_extension("log"))?;
    cluster.switch_over(SHARD)?;
    ensure!(await_writes(&writer), "writes do not resume after a switchover");
    let errors = writer.take_errors() + reader.stop()?.matches("ERROR:").count();
    let gap = writer.take_longest_gap();
    cluster.await_standbys(SHARD)?;
    Ok([errors as f64, gap.as_secs_f64()])
}

/// The write gap when the shard group's primary is killed or frozen. It is killed in the end, and its number returned.
fn failover(site: &Site<'_>, cluster: &Cluster<'_>, freezes: bool) -> Result<(f64, usize)> {
    let writer = start_writer(site, cluster, cluster.manager == Manager::PgHa)?;
    let primary = cluster.primary(SHARD)?;
    if freezes {
        for root in cluster.groups[SHARD][primary].roots()? {
            process::freeze_tree(root);
        }
    } else {
        cluster.kill(SHARD, primary)?;
    }
    let has_resumed = await_writes(&writer);
    let gap = writer.take_longest_gap().min(MAX_GAP);
    let acknowledged = writer.stop();
    if freezes {
        cluster.kill(SHARD, primary)?;
    }
    if has_resumed {
        let stored: usize = cluster.sql(&writer::count(&acknowledged))?.parse()?;
        ensure!(
            stored == acknowledged.len(),
            "{:?} has lost acknowledged rows",
            cluster.manager
        );
    }
    Ok((gap.as_secs_f64(), primary))
}

pub(super) fn against_patroni(site: &Site<'_>) -> Result<Section> {
    require_citus(site)?;
    apt::install(&PATRONI_PACKAGES)?;
    let mut version = String::new();
    let [cpu, errors, switch, kill, freeze] =
        site.alternate([Manager::Patroni, Manager::PgHa], |manager, round| {
            let step = Step::begin(&format!("{manager:?}, round {round}"));
            let mut cluster = Cluster::start(site, manager, &[2, 3])?;
            version = cluster.sql("SELECT split_part(citus_version(), ' ', 2)")?;
            load(&cluster)?;
            let cpu = cost(site, &cluster, SCRIPTS[1])?.iter().flatten().sum();
            cluster.sql(writer::TABLE)?;
            cluster.sql("SELECT create_distributed_table('acknowledged', 'id')")?;
            let [errors, switch] = switchover(site, &cluster)?;
            // A member that has just changed its role is no candidate yet.
            sleep(Duration::from_secs(5));
            let (kill, killed) = failover(site, &cluster, false)?;
            cluster.revive(SHARD, killed)?;
            sleep(Duration::from_secs(5));
            let (freeze, _) = failover(site, &cluster, true)?;
            step.done("");
            Ok([cpu, errors, switch, kill, freeze])
        })?;
    let rows = [
        ("Write gap, a shard's primary killed", "s", kill),
        ("Write gap, a shard's primary frozen", "s", freeze),
        ("Write gap in its switchover", "s", switch),
        ("Failed reads and writes in its switchover", "", errors),
        ("CPU of all servers per TPC-B transaction", "µs", cpu),
    ]
    .map(|(work, unit, samples)| Row::new(work, unit, "Patroni", samples));
    rows.iter().for_each(|row| say!("{}", row.rounds()));
    Ok(Section {
        page: Page::Sharding,
        name: "sharding".to_owned(),
        title: "Against Patroni with Citus".to_owned(),
        preface: format!(
            "Citus {version} on loopback: a coordinator with one standby and a shard group with two, all with synchronous \
             commits. Patroni has its default timeouts, and the CPU of its own processes and of etcd is not counted. pgbench \
             connects to the coordinator's server; the other clients use pg_ha's router. A gap is cut off at {} s. Medians \
             of alternating rounds; rounds: {}.",
            MAX_GAP.as_secs(),
            site.rounds
        ),
        header: strings(HEADER),
        rows: rows.iter().map(Row::cells).collect(),
        names: 0,
    })
}

/// One row per script: the CPU of the coordinator's primary, and of the shard groups' busiest primary and all together.
fn growth_rows(site: &Site<'_>, cluster: &Cluster<'_>) -> Result<Vec<Vec<String>>> {
    load(cluster)?;
    let row = |script: &&str| {
        let mut rounds = Vec::new();
        for _ in 0..site.rounds {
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
        let cell = |column: usize| match column == 0 || shards > 0 {
            true => figure(median(rounds.iter().map(|round| round[column]))),
            false => "-".to_owned(),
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
            "Microseconds of CPU on the primaries. pgbench at scale {SCALE} with {CLIENTS} clients and prepared statements, \
             without the router; each group has one standby. `simple-update` writes one shard, and `tpcb-like` several. \
             Medians; rounds: {}, each of {} transactions.",
            site.rounds,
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

//! The benchmark of a second site (`--parts sites`): what it costs a commit and the link, and the pause of a planned
//! switch beside that of Patroni's standby cluster.

mod hosts;
mod ours;
mod patroni;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use devkit::apt;
use testkit::writer::{self, Writer};

use self::hosts::{EAST, Hosts, WEST};
use super::figures::{Row, Samples, section};
use super::report::{Page, Section, median};
use super::site::{Rounds, Site};

/// Transactions a second, at which two cores stay mostly idle.
const RATE: &str = "--rate=200";
const TRANSACTIONS: usize = 1000;
const LIMIT: Duration = Duration::from_secs(180);

/// The hosts of the old and the new primary.
#[derive(Clone, Copy)]
struct Direction {
    from: usize,
    to: usize,
}

/// Three servers at each site, under one of the compared systems.
trait TwoSites {
    fn hosts(&self) -> &Hosts;
    /// A client at the first site.
    fn start_writer(&self) -> Writer;
    fn await_ready(&self, direction: Direction) -> Result<()>;
    /// Returns the number of commands that it took.
    fn switch(&self, direction: Direction) -> Result<usize>;
}

/// With `only` as `pg_ha`, Patroni is left out.
pub(super) fn run(site: &Site<'_>, only: Option<&str>) -> Result<Section> {
    ensure!(
        site.user.ids().is_some(),
        "the sites are network namespaces, which need root"
    );
    apt::install(&["iproute2", "etcd-server", testkit::application::PACKAGE])?;
    let mut theirs = <[Vec<f64>; 4]>::default();
    if only != Some("pg_ha") {
        let hosts = Hosts::create(site, "patroni")?;
        theirs = switches(site, &patroni::Patroni::start(&hosts)?)?;
        say!("Patroni's write gaps, commands and lost rows: {theirs:.2?}");
    }
    let two = Hosts::create(site, "two")?;
    ours::one_site(&two)?;
    ours::add_second_site(&two)?;
    let mut rows = costs(site, &two)?;
    let ours = switches(site, &ours::Ours(&two))?;
    say!("pg_ha's write gaps, commands and lost rows: {ours:.2?}");
    let figures = [
        ("Write gap of a switch to the second site", "s"),
        ("Write gap of the switch back", "s"),
        ("Commands for both", ""),
        ("Acknowledged rows lost", ""),
    ];
    for (((work, unit), theirs), ours) in figures.into_iter().zip(theirs).zip(ours) {
        rows.push(Row::new(work, unit, "Patroni", Samples { theirs, ours }));
    }
    let method = "three servers at each of two sites, with a round trip of 80 ms between them and `failover_scope = \
                  'region'`. The loads are one client at 200 transactions a second, for 5 s after a checkpoint. Bytes are whole frames in both \
                  directions, with TLS. Patroni 4.1 has a standby cluster, and switches with `demote-cluster` and \
                  `promote-cluster`. The writer is at the first site, and uses a router of pg_ha or Patroni's two \
                  leaders.";
    Ok(section(Page::Failover, "sites", "A second site", method, &rows))
}

/// Compares the group on two sites with one that has no second site, and then with that one and a plain standby.
fn costs(site: &Site<'_>, two: &Hosts) -> Result<Vec<Row>> {
    let site = &site.with_rounds(Rounds::up_to(8));
    let one = Hosts::create(site, "one")?;
    ours::one_site(&one)?;
    let transactions = format!("--transactions={}", site.size(TRANSACTIONS));
    let [latency] = site.alternate([&one, two], |hosts, round| {
        Ok([commit_latency(hosts, &transactions, round)?])
    })?;
    ours::add_plain_standby(&one)?;
    let [loaded, idle] = site.alternate([&one, two], |hosts, _| traffic(hosts, &transactions))?;
    Ok(vec![
        Row::new("Commit of one row, median", "ms", "one site", latency),
        Row::new(
            "Across the link, per TPC-B transaction",
            "B",
            "one standby",
            loaded,
        ),
        Row::new("Across the link, idle", "kB/s", "one standby", idle),
    ])
}

/// In milliseconds.
fn commit_latency(hosts: &Hosts, transactions: &str, round: usize) -> Result<f64> {
    let (home, log) = (hosts.home(EAST[0]), format!("latency{round}"));
    let insert = "INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (1, 1, 1, 1, now())";
    fs::write(home.join("insert.sql"), insert)?;
    let prefix = format!("--log-prefix={log}");
    hosts.run(
        EAST[0],
        "pgbench",
        &["-n", "--file=insert.sql", RATE, transactions, "--log", &prefix],
    )?;
    let mut files = fs::read_dir(&home)?.flatten();
    let file = files.find(|file| file.file_name().to_string_lossy().starts_with(&format!("{log}.")));
    let text = fs::read_to_string(file.context("pgbench has written no log")?.path())?;
    // The time since the transaction was due, less the delay of its start.
    let latency = |line: &str| {
        let fields: Vec<f64> = line.split(' ').flat_map(str::parse).collect();
        Some((fields.get(2)? - fields.get(6)?) / 1e3)
    };
    let latencies: Option<Vec<f64>> = text.lines().map(latency).collect();
    Ok(median(
        latencies.context("a short line in pgbench's log")?.into_iter(),
    ))
}

/// The bytes per transaction, and the kilobytes a second without any.
fn traffic(hosts: &Hosts, transactions: &str) -> Result<[f64; 2]> {
    let count = || hosts.sql(EAST[0], "SELECT count(*) FROM pgbench_history");
    hosts.sql(EAST[0], "CHECKPOINT")?;
    hosts.await_replay(EAST[0], &WEST[..1])?;
    let (rows, before) = (count()?.parse::<f64>()?, hosts.link.carried());
    hosts.run(EAST[0], "pgbench", &["-n", "--random-seed=1", RATE, transactions])?;
    hosts.await_replay(EAST[0], &WEST[..1])?;
    let loaded = (hosts.link.carried() - before) as f64 / (count()?.parse::<f64>()? - rows);
    let (began, before) = (Instant::now(), hosts.link.carried());
    std::thread::sleep(Duration::from_secs(3));
    let idle = (hosts.link.carried() - before) as f64 / 1e3 / began.elapsed().as_secs_f64();
    Ok([loaded, idle])
}

/// For each round: the write gap of the switch there and of the one back, and the commands. Then the lost rows of all.
fn switches(site: &Site<'_>, system: &dyn TwoSites) -> Result<[Vec<f64>; 4]> {
    let directions = [(EAST[0], WEST[0]), (WEST[0], EAST[0])].map(|(from, to)| Direction { from, to });
    system.await_ready(directions[0])?;
    let writer = system.start_writer();
    let await_rows = || {
        let wanted = writer.acknowledged() + 20;
        let writes = testkit::poll(LIMIT, Duration::from_millis(20), || {
            writer.acknowledged() >= wanted
        });
        ensure!(writes, "the client has not written for {} s", LIMIT.as_secs());
        Ok(())
    };
    let (mut gaps, mut commands) = ([Vec::new(), Vec::new()], Vec::new());
    for _ in 0..site.rounds.fewest {
        let mut count = 0;
        for (direction, gaps) in directions.into_iter().zip(&mut gaps) {
            system.await_ready(direction)?;
            await_rows()?;
            writer.take_longest_gap();
            count += system.switch(direction)?;
            await_rows()?;
            gaps.push(writer.take_longest_gap().as_secs_f64());
        }
        commands.push(count as f64);
    }
    let errors = writer.take_errors();
    ensure!(errors == 0, "the router's client has got {errors} errors");
    let acknowledged = writer.stop();
    let present: usize = system
        .hosts()
        .sql(EAST[0], &writer::count(&acknowledged))?
        .parse()?;
    let [there, back] = gaps;
    Ok([
        there,
        back,
        commands,
        vec![acknowledged.len().saturating_sub(present) as f64],
    ])
}

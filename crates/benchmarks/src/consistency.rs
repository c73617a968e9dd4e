//! The consistency benchmark (`--parts consistency`): what strict tables, advisory locks and commits that wait for
//! another group cost, on loopback and between distant groups.

pub(super) mod synchronous;

use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use devkit::process;
use testkit::group::literal;

use super::cluster::seconds;
use super::figures::{HEADER, Row, Samples};
use super::region::{DISTANCE, Region};
use super::report::{self, Page, Section, median};
use super::session::Session;
use super::{DATABASE, LIMIT, Site};

const INSERT: &str = "INSERT INTO written DEFAULT VALUES RETURNING id";
const SECONDS: usize = 10;
const STATEMENTS: usize = 20;
/// Longer than a group keeps a token that it has just received.
const IDLE: Duration = Duration::from_millis(300);

/// A run of pgbench's TPC-B that logs each transaction.
struct Load<'a> {
    pgbench: Child,
    directory: &'a Path,
    name: &'static str,
    seconds: usize,
}

struct Pair<'a> {
    site: &'a Site<'a>,
    regions: [Region; 2],
}

impl<'a> Pair<'a> {
    fn start(site: &'a Site<'a>, name: &str, round_trip: Duration) -> Result<Pair<'a>> {
        let region = |number| Region::start(site, &format!("{name}{number}"), round_trip);
        let (first, second) = (region(1)?, region(2)?);
        let scale = site.size(10).to_string();
        process::trimmed_output(
            first
                .server
                .client("pgbench")
                .args(["-i", "-q", "-s", &scale, DATABASE]),
        )?;
        first.sql(
            "CREATE TABLE written (id bigserial PRIMARY KEY); CREATE TABLE other (id integer PRIMARY KEY)",
        )?;
        first.create_cluster()?;
        second.join(&first)?;
        Ok(Pair {
            site,
            regions: [first, second],
        })
    }

    /// Runs a statement on the first group, and returns when both groups have applied everything.
    fn prepare(&self, sql: &str) -> Result<()> {
        self.regions[0].sql(sql)?;
        for (from, to) in [(0, 1), (1, 0)] {
            let position = literal(&self.regions[from].sql("SELECT ha.commit_position()")?);
            let wait = format!("SELECT ha.wait_for_position({position}, '{} s')", LIMIT.as_secs());
            ensure!(self.regions[to].sql(&wait)? == "t", "a group does not catch up");
            self.regions[to].sql("VACUUM")?;
        }
        Ok(())
    }

    fn load(&self, name: &'static str, dsn: &str, clients: usize) -> Result<Load<'a>> {
        let (directory, seconds) = (self.site.directory, self.site.size(SECONDS));
        let mut pgbench = self.regions[0].server.client("pgbench");
        pgbench
            .args([
                "-n",
                "-l",
                "-c",
                &clients.to_string(),
                "-T",
                &seconds.to_string(),
                "--log-prefix",
            ])
            .arg(directory.join(name))
            .arg(dsn);
        Ok(Load {
            pgbench: pgbench.stdout(Stdio::null()).spawn()?,
            directory,
            name,
            seconds,
        })
    }

    /// The rates of the first group alone, after each of two statements.
    fn one_region(&self, statements: [&str; 2]) -> Result<Samples> {
        let [rates] = self.site.alternate(statements, |statement, _| {
            self.prepare(statement)?;
            Ok([self.load("near", &self.regions[0].near(), 4)?.finish()?.0])
        })?;
        Ok(rates)
    }

    /// The rate of the second region's clients, and the 99th percentile of the latency of the slower region. They
    /// connect to the first group, or to their own.
    fn two_regions(&self) -> Result<[Samples; 2]> {
        let [first, second] = &self.regions;
        self.site.alternate([&first.far(), &second.near()], |dsn, _| {
            self.prepare("SELECT ha.set_consistency('strict')")?;
            let (near, far) = (self.load("near", &first.near(), 16)?, self.load("far", dsn, 16)?);
            let ((_, near_tail), (rate, far_tail)) = (near.finish()?, far.finish()?);
            Ok([rate, near_tail.max(far_tail)])
        })
    }

    /// The median milliseconds of a statement that idle groups run in turn, in the slower one. `after` is not timed.
    fn latency(
        &self,
        dsn: fn(&Region) -> String,
        setting: &str,
        statement: &str,
        after: &str,
    ) -> Result<f64> {
        let mut sessions = Vec::new();
        for region in &self.regions {
            let mut session = Session::open(&region.server, &dsn(region))?;
            session.query(&format!("{setting}; SELECT 1"))?;
            sessions.push((session, Vec::new()));
        }
        for _ in 0..self.site.size(STATEMENTS) {
            for (session, times) in &mut sessions {
                times.push(seconds(|| session.query(statement).map(drop))? * 1e3);
                session.query(after)?;
                std::thread::sleep(IDLE);
            }
        }
        let medians = sessions.into_iter().map(|(_, times)| median(times.into_iter()));
        Ok(medians.fold(0.0, f64::max))
    }

    fn rows(&self, place: &str, step: &mut Step) -> Result<Vec<Row>> {
        const EVENTUAL: &str = "SELECT ha.set_consistency('eventual')";
        let is_distant = self.regions[0].link.is_some();
        let row = |work: &str, unit, peer, samples| Row::new(format!("{place}: {work}"), unit, peer, samples);
        let round_trip = self.latency(Region::far, "", "SELECT 1", "SELECT 1")?;
        let in_round_trips = |work, ours| row(work, "ms", "round trip", Samples::once([round_trip, ours]));
        let mut rows = Vec::new();

        step.progress(&format!("{place}: one region"));
        if !is_distant {
            let other = |level| format!("SELECT ha.table_set_consistency('other', '{level}')");
            let rates = self.one_region([&other("eventual"), &other("strict")])?;
            rows.push(row(
                "eventual tables beside a strict one",
                "tps",
                "no strict table",
                rates,
            ));
        }
        let rates = self.one_region([EVENTUAL, "SELECT ha.set_consistency('strict')"])?;
        rows.push(row(
            "strict tables, one region writes",
            "tps",
            "eventual tables",
            rates,
        ));

        step.progress(&format!("{place}: two regions"));
        let [rates, tails] = self.two_regions()?;
        rows.push(row(
            "two regions write, the remote one's rate",
            "tps",
            "one primary",
            rates,
        ));
        rows.push(in_round_trips(
            "two regions write, 99th percentile",
            tails.medians()[1],
        ));

        step.progress(&format!("{place}: single statements"));
        self.prepare("SELECT")?;
        let fetch = self.latency(Region::near, "", INSERT, "SELECT 1")?;
        rows.push(in_round_trips("a write that fetches an idle token", fetch));
        let lock = self.latency(
            Region::near,
            "",
            "SELECT pg_advisory_lock(1)",
            "SELECT pg_advisory_unlock(1)",
        )?;
        rows.push(in_round_trips("an uncontended advisory lock", lock));
        self.prepare(EVENTUAL)?;
        let commit = self.latency(Region::near, "SET ha.commit_groups = 'one'", INSERT, "SELECT 1")?;
        rows.push(in_round_trips("a commit that waits for one group", commit));
        Ok(rows)
    }
}

impl Load<'_> {
    /// Transactions per second, and the 99th percentile of their milliseconds.
    fn finish(mut self) -> Result<(f64, f64)> {
        ensure!(self.pgbench.wait()?.success(), "pgbench failed");
        let log = self
            .directory
            .join(format!("{}.{}", self.name, self.pgbench.id()));
        let microseconds = |line: &str| line.split(' ').nth(2)?.parse::<u32>().ok();
        let times: Option<Vec<u32>> = std::fs::read_to_string(&log)?.lines().map(microseconds).collect();
        let mut times = times.context("pgbench logged a failed transaction")?;
        std::fs::remove_file(log)?;
        times.sort_unstable();
        let tail = times
            .get(times.len() * 99 / 100)
            .context("pgbench ran no transaction")?;
        Ok((times.len() as f64 / self.seconds as f64, f64::from(*tail) / 1e3))
    }
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let mut step = Step::begin("two groups, near and distant");
    let mut rows = Pair::start(site, "near", Duration::ZERO)?.rows("Loopback", &mut step)?;
    rows.extend(Pair::start(site, "far", DISTANCE)?.rows("80 ms", &mut step)?);
    step.done("");
    for row in &rows {
        say!("{}", row.rounds());
    }
    Ok(Section {
        page: Page::Consistency,
        name: "consistency".to_owned(),
        title: "Two groups".to_owned(),
        preface: "`cargo bench-peers --parts consistency`: two groups of one server, on loopback and behind a proxy that \
                  adds 80 ms to a round trip. Rates are medians of alternating runs of pgbench's TPC-B at scale 10 for \
                  10 s, with 4 clients in one region or 16 in each. For the peer \"one primary\", the remote clients \
                  connect to the other group. A single statement is the median of 20 on the slower group."
            .to_owned(),
        header: report::strings(HEADER),
        rows: rows.iter().map(Row::cells).collect(),
        names: 0,
    })
}

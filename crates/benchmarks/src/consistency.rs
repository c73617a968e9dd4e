//! The consistency benchmark (`--parts consistency`): what strict tables, advisory locks and commits that wait for
//! another group cost between distant groups.

pub(super) mod synchronous;

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use devkit::process;
use testkit::group::literal;

use super::cluster::seconds;
use super::figures::{Row, Samples, section, tps};
use super::region::Region;
use super::report::{Page, Section, median};
use super::session::Session;
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site};

const INSERT: &str = "INSERT INTO written DEFAULT VALUES RETURNING id";
const SECONDS: usize = 5;
const STATEMENTS: usize = 10;
/// Longer than a group keeps a token that it has just received.
const IDLE: Duration = Duration::from_millis(300);

/// A run of pgbench's TPC-B that logs each transaction.
struct Load {
    pgbench: Child,
    logs: PathBuf,
}

struct Pair<'a> {
    site: &'a Site<'a>,
    regions: [Region; 2],
}

impl<'a> Pair<'a> {
    fn start(site: &'a Site<'a>, name: &str) -> Result<Pair<'a>> {
        let region = |number| Region::start(site, &format!("{name}{number}"));
        let (first, second) = (region(1)?, region(2)?);
        let scale = site.size(10).to_string();
        process::trimmed_output(
            first
                .server
                .client("pgbench")
                .args(["-i", "-q", "-s", &scale, DATABASE]),
        )?;
        first.sql("CREATE TABLE written (id bigserial PRIMARY KEY)")?;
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

    fn load(&self, name: &str, dsn: &str, clients: usize) -> Result<Load> {
        let logs = self.site.directory.join(format!("{name}-logs"));
        std::fs::create_dir(&logs)?;
        self.site.user.chown(&logs)?;
        let mut pgbench = self.regions[0].server.client("pgbench");
        pgbench
            .args([
                "-n",
                "-l",
                "-c",
                &clients.to_string(),
                // With a thread each, the clients connect at once.
                &format!("-j{clients}"),
                "-T",
                &SECONDS.to_string(),
                "--log-prefix",
            ])
            .arg(logs.join("pgbench"))
            .arg(dsn);
        Ok(Load {
            pgbench: pgbench.stdout(Stdio::piped()).spawn()?,
            logs,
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

    fn rows(&self) -> Result<Vec<Row>> {
        const EVENTUAL: &str = "SELECT ha.set_consistency('eventual')";
        let round_trip = self.latency(Region::far, "", "SELECT 1", "SELECT 1")?;
        let in_round_trips =
            |work, ours| Row::new(work, "ms", "round trip", Samples::once([round_trip, ours]));
        let alone = self.one_region([EVENTUAL, "SELECT ha.set_consistency('strict')"])?;
        let [rates, tails] = self.two_regions()?;
        let tails = Samples {
            theirs: vec![round_trip],
            ..tails
        };
        let mut rows = vec![
            Row::new(
                "Strict tables, one region writes",
                "tps",
                "eventual tables",
                alone,
            ),
            Row::new(
                "Two regions write: the remote one's rate",
                "tps",
                "one primary",
                rates,
            ),
            Row::new("Two regions write: 99th percentile", "ms", "round trip", tails),
        ];
        self.prepare("SELECT")?;
        let fetch = self.latency(Region::near, "", INSERT, "SELECT 1")?;
        rows.push(in_round_trips("A write that fetches an idle token", fetch));
        let lock = self.latency(
            Region::near,
            "",
            "SELECT pg_advisory_lock(1)",
            "SELECT pg_advisory_unlock(1)",
        )?;
        rows.push(in_round_trips("An uncontended advisory lock", lock));
        self.prepare(EVENTUAL)?;
        let commit = self.latency(Region::near, "SET ha.commit_groups = 'one'", INSERT, "SELECT 1")?;
        rows.push(in_round_trips("A commit that waits for one group", commit));
        Ok(rows)
    }
}

impl Load {
    /// Transactions per second, and the 99th percentile of their milliseconds.
    fn finish(self) -> Result<(f64, f64)> {
        let output = self.pgbench.wait_with_output()?;
        ensure!(output.status.success(), "pgbench failed");
        let mut times: Vec<u32> = Vec::new();
        // Each thread has a log.
        for log in std::fs::read_dir(&self.logs)? {
            for line in std::fs::read_to_string(log?.path())?.lines() {
                let microseconds = line.split(' ').nth(2).and_then(|field| field.parse::<u32>().ok());
                times.push(microseconds.context("pgbench logged a failed transaction")?);
            }
        }
        std::fs::remove_dir_all(&self.logs)?;
        times.sort_unstable();
        let tail = times
            .get(times.len() * 99 / 100)
            .context("pgbench ran no transaction")?;
        Ok((
            tps(&String::from_utf8_lossy(&output.stdout))?,
            f64::from(*tail) / 1e3,
        ))
    }
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let site = &site.with_rounds(Rounds::up_to(11));
    let step = Step::begin("two distant groups");
    let rows = Pair::start(site, "far")?.rows()?;
    step.done("");
    let method = "rates are those of pgbench's TPC-B at scale 10 for 5 s, with 4 clients in one region or 16 in each. For the \
                  peer \"one primary\", the remote clients connect to the other group. A single statement is the median of 10 \
                  on the slower group.";
    Ok(section(
        Page::Consistency,
        "consistency",
        "Two groups",
        method,
        &rows,
    ))
}

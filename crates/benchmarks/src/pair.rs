//! A provider and a subscriber, connected by one kind of replication; everything else is the same.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use devkit::console::Step;
use devkit::process;
use testkit::instance::Instance;

use super::arguments::BenchArguments;
use super::figures::Row;
use super::kind::{self, Kind};
use super::{DATABASE, MARKER, Site};

const SCALE: &str = "10";

pub(super) struct Pair {
    pub(super) kind: Kind,
    pub(super) provider: Instance,
    pub(super) subscriber: Instance,
}

impl Pair {
    /// Two servers; the subscriber without a database of its own.
    pub(super) fn start(site: &Site<'_>, kind: Kind, purpose: &str) -> Result<Self> {
        let make = |number: usize| site.start(kind, &format!("{}_{purpose}{number}", kind.name()), "");
        Ok(Self {
            kind,
            provider: make(1)?,
            subscriber: make(2)?,
        })
    }

    /// A pair that streams, with the tables of all workloads.
    pub(super) fn streaming(site: &Site<'_>, kind: Kind) -> Result<Self> {
        let mut step = Step::begin(&format!("preparing a pair of servers for {}", kind.name()));
        let pair = Self::start(site, kind, "stream")?;
        for server in [&pair.provider, &pair.subscriber] {
            step.progress(&server.name);
            server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
            process::trimmed_output(server.client("pgbench").args(["-i", "-q", "-s", SCALE, DATABASE]))?;
            // The marker is the last change of each backlog: when it is visible, all is.
            server.sql(
                DATABASE,
                &format!(
                    "CREATE TABLE {MARKER} (id integer PRIMARY KEY); \
                     CREATE TABLE bench_latency (id integer PRIMARY KEY); \
                     CREATE TABLE bench_inserts (id bigserial PRIMARY KEY, part integer NOT NULL, filler text)"
                ),
            )?;
            server.sql(DATABASE, "VACUUM ANALYZE")?;
            kind.join(server, DATABASE)?;
        }
        kind.publish(&pair.provider, DATABASE, "bench", &kind::stream_tables())?;
        kind.publish_inserts(&pair.provider, "pgbench_history")?;
        kind.subscribe(&pair.subscriber, "bench", &pair.provider.dsn(DATABASE), "bench")?;
        pair.wait_for_stream(true)?;
        step.done("");
        Ok(pair)
    }

    /// Until the provider sends, or no longer sends.
    pub(super) fn wait_for_stream(&self, flowing: bool) -> Result<()> {
        let (compared, what) = if flowing {
            (">", "the stream to start")
        } else {
            ("=", "the stream to stop")
        };
        self.provider.wait_for(
            DATABASE,
            what,
            &format!("SELECT count(*) {compared} 0 FROM pg_stat_replication"),
            Duration::from_secs(60),
        )
    }

    pub(super) fn enable(&self, on: bool) -> Result<()> {
        self.subscriber
            .sql(DATABASE, &self.kind.enable("bench", on))
            .map(drop)
    }

    pub(super) fn senders(&self) -> Result<Vec<u32>> {
        pids(
            &self
                .provider
                .sql(DATABASE, "SELECT pid FROM pg_stat_replication")?,
        )
    }

    pub(super) fn appliers(&self) -> Result<Vec<u32>> {
        pids(&self.subscriber.sql(DATABASE, self.kind.appliers())?)
    }

    /// A fast replication that loses rows is no result.
    pub(super) fn check(&self, question: &str) -> Result<()> {
        let (sent, applied) = (
            self.provider.sql(DATABASE, question)?,
            self.subscriber.sql(DATABASE, question)?,
        );
        if sent != applied {
            bail!(
                "{}: the subscriber has {applied}, the provider {sent} ({question})",
                self.kind.name()
            );
        }
        Ok(())
    }
}

/// Measures a pair of each kind in turn. `figures` has the name and the unit of each value that `measure` returns.
pub(super) fn compare<const N: usize>(
    site: &Site<'_>,
    arguments: &BenchArguments,
    prepare: fn(&Site<'_>, Kind) -> Result<Pair>,
    figures: [(&str, &'static str); N],
    measure: impl FnMut(&Pair, usize) -> Result<[f64; N]>,
) -> Result<Vec<Row>> {
    let kinds = kind::peers(arguments.only.as_deref(), site.server.major.number())?;
    let peers: Vec<Pair> = kinds
        .iter()
        .map(|kind| prepare(site, *kind))
        .collect::<Result<_>>()?;
    let ours = prepare(site, Kind::PgHa)?;
    let results = site.rotate(&peers.iter().collect::<Vec<_>>(), &ours, measure)?;
    let mut rows = Vec::new();
    for (place, (work, unit)) in figures.into_iter().enumerate() {
        for (kind, samples) in kinds.iter().zip(&results) {
            rows.push(Row::new(work, unit, kind.name(), samples[place].clone()));
        }
    }
    Ok(rows)
}

fn pids(text: &str) -> Result<Vec<u32>> {
    text.lines()
        .map(|line| {
            line.parse()
                .with_context(|| format!("{line:?} is not a process id"))
        })
        .collect()
}

//! The history of a counter that clients read and increment on all servers. A read under a lease must miss no commit.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::support::CURRENT;
use crate::harness::node::Node;
use crate::harness::region::Region;
use crate::harness::sql::Session;
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::Stage;

/// The scenario creates the table, with one row.
pub(super) const READ: &str = "SELECT n FROM counter";
pub(super) const BUMP: &str = "UPDATE counter SET n = n + 1 RETURNING n";

/// What the clients of all servers have seen.
#[derive(Default)]
pub(crate) struct History {
    /// The highest value of the counter that was acknowledged.
    acknowledged: AtomicI64,
    /// By region: the reads that were checked, and the writes.
    reads: [AtomicI64; 3],
    writes: [AtomicI64; 3],
    is_over: AtomicBool,
}

impl History {
    /// Runs a reader and a writer on each server of the three regions, beside `work`.
    pub(crate) fn during(
        stage: &Stage,
        regions: &[Region],
        work: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<()> {
        let history = &Self::default();
        ensure!(
            regions.len() == history.reads.len(),
            "three regions were asked for"
        );
        let members = regions.iter().map(Region::nodes).collect::<Result<Vec<_>>>()?;
        thread::scope(|scope| {
            let mut clients = Vec::new();
            for (region, nodes) in members.into_iter().enumerate() {
                for node in nodes {
                    clients.extend(
                        [true, false].map(|writes| scope.spawn(move || history.client(node, region, writes))),
                    );
                }
            }
            let outcome = work(history);
            history.is_over.store(true, SeqCst);
            let mut clients = clients.into_iter();
            clients
                .try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
                .and(outcome)
        })?;
        let reads: i64 = history.reads.iter().map(|count| count.load(SeqCst)).sum();
        stage.measured(format!(
            "{} commits, {reads} reads under a lease",
            history.acknowledged.load(SeqCst)
        ));
        Ok(())
    }

    /// Returns what was wrong, if the server has answered.
    fn turn(&self, session: &mut Session, region: usize, writes: bool) -> Result<Option<String>> {
        let least = self.acknowledged.load(SeqCst);
        // A lease that holds at any moment covers what was acknowledged before it.
        let is_current = session.text(CURRENT)? == "t";
        let read = session.number(READ)?;
        if is_current && read < least {
            return Ok(Some(format!(
                "a read gives {read} after {least} was acknowledged"
            )));
        }
        self.reads[region].fetch_add(is_current.into(), SeqCst);
        if writes {
            let written = session.number(BUMP)?;
            self.acknowledged.fetch_max(written, SeqCst);
            self.writes[region].fetch_add(1, SeqCst);
            return Ok(
                (written <= least).then(|| format!("a write gives {written} after {least} was acknowledged"))
            );
        }
        Ok(None)
    }

    fn client(&self, node: &Node, region: usize, writes: bool) -> Result<()> {
        let mut session: Option<Session> = None;
        while !self.is_over.load(SeqCst) {
            let connected = session.take().map_or_else(|| node.session(), Ok);
            match connected.and_then(|mut open| Ok((self.turn(&mut open, region, writes)?, open))) {
                Ok((wrong, open)) => {
                    ensure_rows!(wrong.is_none(), "on {}, {}", node.name, wrong.unwrap_or_default());
                    session = Some(open);
                    wait::pause(Duration::from_millis(40));
                }
                Err(_) => wait::pause(Duration::from_millis(200)),
            }
        }
        Ok(())
    }

    pub(crate) fn wait_for_all_regions(&self) -> Result<()> {
        let counts = || {
            self.reads
                .iter()
                .chain(&self.writes)
                .map(|count| count.load(SeqCst))
                .collect::<Vec<_>>()
        };
        let before = counts();
        wait::until(
            "every region reads under a lease, and writes",
            Duration::from_secs(150),
            || {
                let now = counts();
                let has_grown = now.iter().zip(&before).all(|(now, before)| *now >= before + 5);
                Ok(Probe::when(has_grown, format!("{before:?} to {now:?}")))
            },
        )
    }
}

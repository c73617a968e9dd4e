//! A fault run: a group under client load goes through a series of faults. After each fault it checks that a failover
//! happened (or did not, where none should), that the failed member streams again without help, and that `ha.history`
//! is the same on all members. At the end it checks the rows acknowledged to the client.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::workload::client::Writer;

/// The longest time without a write that a test accepts: what is promised is measured elsewhere, on a quiet machine.
const LONGEST_GAP: Duration = Duration::from_secs(20);
/// After several changes of primary in a few minutes the next one waits, longer each time.
const LONGEST_DAMPED_GAP: Duration = Duration::from_secs(90);
const UNDAMPED_CHANGES: u32 = 3;

#[derive(Debug)]
pub(crate) struct FaultRun<'a> {
    stage: &'a Stage,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) writer: Writer,
    changes: Cell<u32>,
    /// Commits do not wait for standbys.
    asynchronous: Cell<bool>,
}

impl<'a> FaultRun<'a> {
    pub(crate) fn start(stage: &'a Stage, plan: Plan) -> Result<Self> {
        let cluster = group::start(stage, plan)?;
        let writer = Writer::start(&cluster);
        writer.wait_for_more(50)?;
        Ok(Self {
            stage,
            cluster,
            writer,
            changes: Cell::new(0),
            asynchronous: Cell::new(false),
        })
    }

    pub(crate) fn primary(&self) -> Result<&Node> {
        group::primary(&self.cluster)
    }

    /// All members but this one.
    pub(crate) fn others(&self, node: &Node) -> Vec<&Node> {
        let number = node.number;
        let others = self.cluster.nodes.iter().filter(|other| other.number != number);
        others.collect()
    }

    /// Sets the sync policy to `async`.
    pub(crate) fn set_async_policy(&self) -> Result<()> {
        self.primary()?
            .exec("SELECT ha.config_set('sync_policy', 'async')")?;
        self.asynchronous.set(true);
        self.wait_complete()
    }

    /// Waits until all members stream again, with the sync state that the policy requires.
    pub(crate) fn wait_complete(&self) -> Result<()> {
        if self.asynchronous.get() {
            group::wait_streaming(&self.cluster, &["async"])
        } else {
            group::wait_complete(&self.cluster)
        }
    }

    /// `inject` makes the primary fail, and a standby is promoted. After `restore` the old primary must rejoin by
    /// itself.
    pub(crate) fn takeover(
        &self,
        what: &str,
        inject: impl FnOnce(&Node) -> Result<()>,
        restore: impl FnOnce(&Node) -> Result<()>,
    ) -> Result<()> {
        self.writer.wait_for_more(50)?;
        let old = self.primary()?;
        let before = self.epoch_count(old)?;
        self.writer.take_longest_gap();
        inject(old)?;
        let new = group::other_primary(&self.cluster, old)?;
        self.writer.wait_for_more(50)?;
        self.outage(what)?;
        restore(old)?;
        self.wait_complete()?;
        self.check_history(new, before + 1)
    }

    /// Records the longest write gap since the last measurement, and checks it against the limit.
    pub(crate) fn outage(&self, what: &str) -> Result<()> {
        let gap = self.writer.take_longest_gap();
        self.stage
            .measured(format!("write gap after {what}: {} ms", gap.as_millis()));
        self.changes.set(self.changes.get() + 1);
        let limit = if self.changes.get() > UNDAMPED_CHANGES {
            LONGEST_DAMPED_GAP
        } else {
            LONGEST_GAP
        };
        ensure!(
            gap < testkit::slowed(limit),
            "after {what} the write gap was {:.1} s",
            gap.as_secs_f64()
        );
        Ok(())
    }

    /// Injects a fault that must not cause a failover.
    pub(crate) fn expect_no_failover(
        &self,
        what: &str,
        fault: impl FnOnce(&Node) -> Result<()>,
    ) -> Result<()> {
        self.writer.wait_for_more(50)?;
        let primary = self.primary()?;
        let before = self.epoch_count(primary)?;
        self.writer.take_longest_gap();
        fault(primary)?;
        self.writer.wait_for_more(50)?;
        let gap = self.writer.take_longest_gap();
        self.stage
            .measured(format!("write gap during {what}: {} ms", gap.as_millis()));
        self.wait_complete()?;
        let history =
            sql::show(&primary.rows("SELECT epoch, node_name, reason FROM ha.history ORDER BY epoch")?);
        ensure!(
            self.epoch_count(primary)? == before,
            "{what} led to another primary:\n{history}"
        );
        self.check_history(primary, before)
    }

    /// Clients can write for so long without a pause that they would call an outage.
    pub(crate) fn writes_for(&self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.writer.wait_for_more(10)?;
        }
        Ok(())
    }

    /// Opens a reader on each standby that blocks the replay of a received change. Returns the sessions with their node
    /// numbers.
    pub(crate) fn block_replay_with_readers(&self, primary: &Node) -> Result<Vec<(usize, Session)>> {
        primary.exec("CREATE TABLE IF NOT EXISTS held (id int)")?;
        let position = primary.text("SELECT pg_current_wal_insert_lsn()")?;
        let mut readers = Vec::new();
        for standby in self.others(primary) {
            let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{position}'");
            wait::until(&format!("{} has the table", standby.name), TIMEOUT, || {
                let answer = standby.text(&replayed)?;
                Ok(Probe::when(answer == "t", "it has not"))
            })?;
            let mut reader = standby.session()?;
            reader.exec("BEGIN; SELECT count(*) FROM held")?;
            readers.push((standby.number, reader));
        }
        primary.exec("TRUNCATE held")?;
        let waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND mode = 'AccessExclusiveLock'";
        for standby in self.others(primary) {
            wait::until(&format!("replay on {} waits", standby.name), TIMEOUT, || {
                let count = standby.number(waits)?;
                Ok(Probe::when(count > 0, "it does not"))
            })?;
        }
        Ok(readers)
    }

    /// The number of epochs in `ha.history` on this member.
    pub(crate) fn epoch_count(&self, node: &Node) -> Result<i64> {
        node.number("SELECT count(*) FROM ha.history")
    }

    /// Checks that `ha.history` is the same on all members, ends with this primary's epoch, and has a different
    /// timeline for each epoch.
    pub(crate) fn check_history(&self, primary: &Node, count: i64) -> Result<()> {
        let story = "SELECT string_agg(epoch || ' ' || node_name || ' ' || timeline, ', ' ORDER BY epoch) FROM ha.history";
        for node in &self.cluster.nodes {
            wait::until(&format!("{} shows {count} epochs", node.name), TIMEOUT, || {
                let found = self.epoch_count(node)?;
                Ok(Probe::when(found == count, format!("{found} epochs")))
            })?;
            let last = node.text("SELECT node_name FROM ha.history ORDER BY epoch DESC LIMIT 1")?;
            ensure!(last == primary.name, "{} says that {last} is primary", node.name);
            ensure_rows!(
                node.text(story)? == primary.text(story)?,
                "{} shows a different history than {}",
                node.name,
                primary.name
            );
        }
        let twice = "SELECT count(*) - count(DISTINCT timeline) FROM ha.history";
        ensure!(primary.number(twice)? == 0, "two epochs share a timeline");
        Ok(())
    }

    /// Checks the rows acknowledged to the client against the rows in the group.
    pub(crate) fn end(self) -> Result<()> {
        self.end_allowing_loss(0)
    }

    /// Like `end`, but each change of primary may lose the rows in the last `bytes` of WAL.
    pub(crate) fn end_allowing_loss(self, bytes: i64) -> Result<()> {
        let rows = self.writer.check(&self.cluster, bytes)?;
        self.stage.measured(format!("{rows} rows acknowledged"));
        // Repetitions begin with a group of their own.
        self.stage.release(&self.cluster);
        Ok(())
    }
}

//! The task worker: it does a sharded primary's work that may wait for other groups. The shard worker starts it, and
//! ends it when the fence closes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{AcqRel, Release};
use std::time::{Duration, Instant};

use pg_ha_backup_policy::config;
use pg_ha_sharding::restore_points::NextXids;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::catalog::{self, Cluster};
use super::prerequisites::unprepared;
use super::request::{self, Request};
use super::rows::{in_transaction, one};
use super::{citus, commands, peers, rebalance, restore_points, status};
use crate::guc;
use crate::node::entries;
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::{bgworker, latch, server};
use crate::shmem::{self, shard::ShardState};

const TICK: Duration = Duration::from_millis(500);
/// For a connection or an answer during a recovery.
const TIMEOUT: Duration = Duration::from_secs(2);
const SECOND: Duration = Duration::from_secs(1);

/// In the order in which they are done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Task {
    Recovery,
    Size,
    Cleanup,
    Removal,
    RestorePoint,
    Review,
}

impl Task {
    const ALL: [Task; 6] = [
        Task::Recovery,
        Task::Size,
        Task::Cleanup,
        Task::Removal,
        Task::RestorePoint,
        Task::Review,
    ];

    fn failure(self) -> &'static str {
        match self {
            Task::Recovery => "could not resolve all prepared transactions",
            Task::Size => "could not measure the database",
            Task::Cleanup => "could not drop moved shards",
            Task::Removal => "could not remove the group",
            Task::RestorePoint => "could not create a restore point",
            Task::Review => "could not check the restore points",
        }
    }
}

struct Worker {
    state: &'static ShardState,
    /// When each task last ended, and how long after that it is due.
    schedule: BTreeMap<Task, (Instant, Duration)>,
    errors: BTreeMap<Task, (String, LastLogged)>,
    /// A recovery was asked for, and has not succeeded yet.
    owes_recovery: bool,
    next_xids: NextXids,
    reviewed_at: Option<Instant>,
}

pub(crate) fn run(database: u32) -> ! {
    let Some(state) = shmem::shard::state() else {
        bgworker::exit(0)
    };
    bgworker::connect(database);
    state.task_errors.set(&BTreeMap::<Task, String>::new());
    state.task_worker_pid.store(server::process_id(), Release);
    bgworker::at_exit(
        |_| shmem::shard::state().map_or((), |state| state.task_worker_pid.store(0, Release)),
        0,
    );
    if let Err(error) = in_transaction(citus::act_as_maintenance_daemon) {
        error.log_as("pg_ha shard task worker");
        bgworker::exit(0);
    }
    let mut worker = Worker {
        state,
        schedule: BTreeMap::new(),
        errors: BTreeMap::new(),
        owes_recovery: true,
        next_xids: NextXids::default(),
        reviewed_at: None,
    };
    loop {
        bgworker::handle_interrupts(0);
        match worker.next() {
            Some(task) => worker.attempt(task),
            None => latch::wait(TICK),
        }
    }
}

impl Worker {
    fn next(&mut self) -> Option<Task> {
        if self.state.wants_recovery.swap(false, AcqRel) {
            self.owes_recovery = true;
            self.schedule.remove(&Task::Recovery);
        }
        Task::ALL.into_iter().find(|task| {
            self.schedule.get(task).is_none_or(|(ended, pause)| {
                // The setting may have changed since.
                let limit = guc::restore_point_interval().filter(|_| *task == Task::RestorePoint);
                ended.elapsed() >= limit.map_or(*pause, |limit| limit.min(*pause))
            })
        })
    }

    fn attempt(&mut self, task: Task) {
        let pause = match self.perform(task) {
            Ok(pause) => {
                self.errors.remove(&task);
                pause
            }
            Err(error) => {
                let error = error.prefixed(task.failure());
                let (text, logged) = self.errors.entry(task).or_default();
                *text = status::shortened(&error);
                logged.log("pg_ha shard task worker", error);
                if task == Task::Recovery {
                    SECOND
                } else {
                    3 * SECOND
                }
            }
        };
        self.schedule.insert(task, (Instant::now(), pause));
        let errors: BTreeMap<_, _> = self.errors.iter().map(|(task, (text, _))| (task, text)).collect();
        self.state.task_errors.set(&errors);
    }

    /// Does the task if there is a need, and returns the time until it is due again.
    fn perform(&mut self, task: Task) -> SqlResult<Duration> {
        let Some(cluster) = in_transaction(catalog::load)?.filter(Cluster::is_open) else {
            bgworker::exit(0)
        };
        match task {
            Task::Recovery => {
                if self.owes_recovery || in_transaction(citus::has_decisions)? {
                    recover(&cluster)?;
                    self.owes_recovery = false;
                }
                Ok(60 * SECOND)
            }
            Task::Size => {
                let size = in_transaction(|| one("SELECT pg_database_size(current_database())", &[]))?;
                self.state.size_bytes.store(size, Release);
                Ok(15 * SECOND)
            }
            Task::Cleanup => drop_orphans().map(|()| 5 * SECOND),
            _ if !cluster.is_coordinator() => Ok(3600 * SECOND),
            Task::Removal => continue_removal(&cluster).map(|()| SECOND),
            Task::RestorePoint => match guc::restore_point_interval() {
                Some(interval) if entries::get(config::ENTRY).is_some() => {
                    let mut next = self.next_xids.clone();
                    in_transaction(|| restore_points::create_if_changed(&cluster, &mut next))?;
                    self.next_xids = next;
                    Ok(interval)
                }
                _ => Ok(SECOND),
            },
            Task::Review => self.review(&cluster),
        }
    }

    /// Looks at the archives each minute, and often while a new point waits.
    fn review(&mut self, cluster: &Cluster) -> SqlResult<Duration> {
        let is_due = self.reviewed_at.is_none_or(|at| at.elapsed() >= 60 * SECOND);
        if is_due || in_transaction(restore_points::is_any_pending)? {
            let xid: Option<u64> = in_transaction(|| {
                restore_points::review(cluster)?;
                one("SELECT pg_current_xact_id_if_assigned()::text::numeric", &[])
            })?;
            xid.inspect(|xid| self.next_xids.skip(&cluster.local_uid, *xid));
            self.reviewed_at = Some(Instant::now());
        }
        Ok(2 * SECOND)
    }
}

/// Commits once, which only the group's true primary can. All that it has read until then survives a failover.
fn prove_primary() -> SqlResult<()> {
    in_transaction(request::confirm)?;
    // A commit that must not be acknowledged ends the process here.
    bgworker::handle_interrupts(0);
    Ok(())
}

/// Resolves the prepared transactions that began in this group.
///
/// Citus deletes a decision once the transaction is not prepared on its node any more. A deposed primary may show that
/// although its successor still has the transaction, which would then be rolled back. So the deletes are committed only
/// after each server that was asked has confirmed a commit of its own, over a connection that was opened before.
fn recover(cluster: &Cluster) -> SqlResult<()> {
    prove_primary()?;
    in_transaction(|| {
        let (own, nodes) = (peers::own_dsn()?, citus::nodes()?);
        let others = cluster
            .directory
            .groups
            .iter()
            .filter(|group| group.uid != cluster.local_uid);
        let asked = nodes
            .iter()
            .filter(|node| others.clone().any(|group| group.citus_node_id == node.node_id));
        let peers: Vec<_> = asked
            .map(|node| peers::connect(&own, &node.address, TIMEOUT))
            .collect();
        let count = citus::recover_prepared_transactions()?;
        if count > 0 {
            pgrx::log!("pg_ha shard task worker: resolved {count} prepared transactions");
        }
        for peer in peers {
            peer?.call::<_, Value>(&Request::Confirm)?;
        }
        if citus::nodes()? == nodes {
            Ok(())
        } else {
            Err(unprepared("a primary has changed meanwhile"))
        }
    })
}

fn drop_orphans() -> SqlResult<()> {
    if in_transaction(|| citus::has_orphans(None))? {
        prove_primary()?;
        in_transaction(citus::drop_orphans)?;
    }
    Ok(())
}

/// Moves the shards away from a group that is being removed, and removes it when it has none.
fn continue_removal(cluster: &Cluster) -> SqlResult<()> {
    if cluster
        .directory
        .groups
        .iter()
        .all(|group| group.removal.is_none())
    {
        return Ok(());
    }
    drop_orphans()?;
    let failed = in_transaction(|| {
        catalog::lock()?;
        let Some(mut cluster) = catalog::load()? else {
            return Ok(None);
        };
        let leaving = cluster
            .directory
            .groups
            .iter()
            .find_map(|group| Some((group.clone(), group.removal?)));
        let (Some((group, mode)), job) = (leaving, citus::last_rebalance()?) else {
            return Ok(None);
        };
        if job.as_ref().is_some_and(|job| !job.has_ended()) {
            return Ok(job.filter(|job| job.last_error.is_some()));
        }
        if citus::shard_count(group.citus_group_id)? > 0 {
            rebalance::check_movable(Some(group.citus_group_id), mode)?;
            citus::start_rebalance(mode, true)?;
        } else if !citus::has_orphans(Some(group.citus_group_id))? {
            commands::forget_group(&mut cluster, &group)?;
        }
        Ok(None)
    })?;
    match failed.and_then(|job| job.last_error) {
        Some(error) => Err(unprepared(format!("a move has failed and is retried: {error}"))),
        None => Ok(()),
    }
}

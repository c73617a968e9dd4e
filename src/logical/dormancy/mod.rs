//! Dormant multi-master: waking it, and dissolving the cluster on request or after a join that did not finish.
//!
//! Both convert every table and sequence, which takes a lock on each. They do so in [`step`]s, which the calling session
//! runs through a connection to its own server, so that each commits and releases its locks. A session within a transaction
//! block runs them itself, and holds the locks until it commits.

mod batch;
pub(crate) mod explain;
pub(crate) mod step;

use std::time::{Duration, Instant};

use pg_ha_join::lock_wait::{self, LockWait, SHORT_TRANSACTION};
use pgrx::pg_sys;

use self::batch::Extent;
use self::step::{Goal, Progress, Request};
use crate::guc;
use crate::logical::catalog::dormancy::{self, State, UNCAPTURED_DDL};
use crate::logical::catalog::{joins, schema_mode, write_sets};
use crate::logical::ddl::{lock, privileged};
use crate::node::local::{require_local_node, require_updated_primary};
use crate::node::peer::call::Call;
use crate::node::peer::connection::{Peer, PeerError, Purpose};
use crate::node::peer::groups;
use crate::node::prerequisites;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::{held_locks, latch, permissions, session, spi, xact};

/// The time between two attempts at a step that has to wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// One step may have to convert a table with thousands of partitions.
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);
/// The timeout of callers that try again by themselves, and show the reason meanwhile. It suffices to see short
/// transactions end.
const WORKER_TIMEOUT: Duration = SHORT_TRANSACTION.saturating_add(Duration::from_secs(2));

/// Wakes multi-master for good, unless it is awake.
pub(crate) fn wake() -> SqlResult<()> {
    wake_for_group()?;
    if dormancy::is_provisional() {
        privileged(|| Ok(dormancy::set_provisional(false)?))?;
        // That may have waited for the first step of a reversion.
        wake_for_group()?;
    }
    Ok(())
}

/// Wakes multi-master for a subscription from or to another group. That may be a joining one, and does not keep it awake.
pub(crate) fn wake_for_group() -> SqlResult<()> {
    wake_as(Goal::Wake, guc::ddl_lock_timeout(), &|| Ok(()))
}

/// Wakes multi-master on behalf of a joining node. `go_on` is asked before each step.
pub(crate) fn wake_for_join(go_on: &dyn Fn() -> SqlResult<()>) -> SqlResult<()> {
    wake_as(Goal::Join, WORKER_TIMEOUT, go_on)
}

fn wake_as(goal: Goal, timeout: Duration, go_on: &dyn Fn() -> SqlResult<()>) -> SqlResult<()> {
    match dormancy::state() {
        State::Awake => Ok(()),
        _ => prerequisites::require_multi_master().and_then(|()| reach(goal, timeout, go_on)),
    }
}

/// Whether multi-master was woken for joins that have all ended without a new group.
pub(crate) fn is_reverting() -> SqlResult<bool> {
    Ok(dormancy::is_provisional()
        && privileged(|| Ok(joins::all()?.is_empty() && groups::others()?.is_empty()))?)
}

/// Keeps multi-master awake for good if the last join has ended, and there is another group.
pub(crate) fn keep_if_shared() -> SqlResult<()> {
    privileged(|| {
        if dormancy::is_provisional() && joins::all()?.is_empty() && !groups::others()?.is_empty() {
            dormancy::set_provisional(false)?;
        }
        Ok(())
    })
}

/// Makes multi-master dormant again, for as long as it [`is_reverting`].
pub(crate) fn revert() -> SqlResult<()> {
    reach(Goal::Revert, WORKER_TIMEOUT, &|| Ok(()))
}

/// `ha.cluster_dissolve`.
pub(crate) fn dissolve() -> SqlResult<()> {
    let had_strict_tables = privileged(write_sets::are_in_use)?;
    reach(Goal::Dissolve, guc::ddl_lock_timeout(), &|| Ok(()))?;
    if had_strict_tables {
        report!(ERRCODE_WARNING, "all tables have the consistency level eventual again")
            .detail("That makes no difference to one group.")
            .hint("Before another group joins, set the levels again with ha.set_consistency() or ha.table_set_consistency().")
            .warn();
    }
    let chosen = "SELECT relation::text FROM ha.replication_set_tables UNION SELECT relation::text FROM ha.column_merge_rules \
                   ORDER BY 1";
    let chosen: Vec<String> = privileged(|| Ok(spi::read(chosen, &[], |row| row.get(1))?))?;
    if !chosen.is_empty() {
        report!(ERRCODE_SUCCESSFUL_COMPLETION, "tables keep the replication sets and merge rules that were chosen for them")
        .detail(format!("This concerns {}.", pg_ha_join::checks::some_of(&chosen)))
        .hint("Remove those with ha.repset_remove_table(), ha.column_set_merge() and ha.replicate_large_objects(false).")
        .notice();
    }
    Ok(())
}

/// Repeats steps until the goal is reached. Fails if none makes progress within `timeout`.
fn reach(goal: Goal, timeout: Duration, go_on: &dyn Fn() -> SqlResult<()>) -> SqlResult<()> {
    require_updated_primary(goal.action())?;
    if session::is_read_only() {
        let message = format!("cannot {} in a read-only transaction", goal.action());
        return Err(report!(ERRCODE_READ_ONLY_SQL_TRANSACTION, message));
    }
    let local = privileged(require_local_node)?;
    let mut own_server = None;
    if can_delegate(goal) {
        let peer = own_server.insert(Peer::connect(
            &local.dsn,
            Purpose::Sql,
            InterruptMode::Interruptible,
        )?);
        peer.set_timeout(STEP_TIMEOUT)?;
    }
    let mut request = Request {
        goal,
        stride: guc::sequence_stride(),
        first: Vec::new(),
        wait: Duration::ZERO,
    };
    let (mut progressed, mut wait) = (Instant::now(), LockWait::default());
    loop {
        go_on()?;
        let progress = match &mut own_server {
            Some(peer) => delegate(peer, &request)?,
            None => privileged(|| step::perform(&request, Extent::All))?,
        };
        match progress {
            Progress::Done => break,
            Progress::More => {
                progressed = Instant::now();
                wait.succeeded();
            }
            Progress::Waiting {
                reason,
                relation,
                holders,
            } => {
                wait.failed(holders);
                // A session that keeps its locks must not wait for long with them.
                if own_server.is_some() && wait.get() > request.wait.max(lock_wait::FIRST) {
                    (request.wait, progressed) = (wait.get(), Instant::now());
                }
                if progressed.elapsed() >= timeout {
                    return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, "could not {}", goal.action())
                        .detail(reason)
                        .hint(
                            "Try again when that has ended. ha.cluster_state() shows the state meanwhile.",
                        ));
                }
                // The application may lock its tables in another order than that of their OIDs.
                request.first.retain(|known| Some(*known) != relation);
                request.first.splice(..0, relation);
                latch::pause(RETRY_INTERVAL);
            }
        }
    }
    session::accept_catalog_changes();
    Ok(())
}

/// Has the other session perform a step. Its errors read as if this session had raised them.
fn delegate(own_server: &mut Peer, request: &Request) -> SqlResult<Progress> {
    let answer = own_server
        .simple(&request.statement())
        .map_err(|error| match &error {
            PeerError::Server { error: raised, .. } => {
                let message = raised.message.clone();
                Report::from(error).with_message(message)
            }
            _ => error.into(),
        })?;
    serde_json::from_str(&answer.value().unwrap_or_default()).map_err(Request::invalid)
}

/// Whether another session can do the work: nothing of it would wait for this one, and no rollback is expected to undo it.
fn can_delegate(goal: Goal) -> bool {
    let weakest_conflict = match goal {
        Goal::Dissolve | Goal::Revert => pg_sys::AccessShareLock,
        Goal::Wake | Goal::Join => pg_sys::RowExclusiveLock,
    };
    let is_users = |relation: pg_sys::Oid| {
        relation.to_u32() >= pg_sys::FirstNormalObjectId
            && permissions::relation_in(c"ha", relation).is_none()
    };
    // In mode manual the link role may not be allowed to.
    schema_mode::is_automatic()
        && !xact::is_in_block()
        && !xact::wrote()
        && !lock::is_held()
        && !UNCAPTURED_DDL.is_shared_here()
        && (weakest_conflict..=pg_sys::AccessExclusiveLock)
            .all(|mode| held_locks::relations(mode, is_users).is_empty())
}

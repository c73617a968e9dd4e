//! The watch that a group keeps on joining nodes, so that none of them has to clean up after itself.
//!
//! It ends a join that is stalled for `ha.join_timeout`, resumes DDL that is suspended for a node that is not joining, and
//! makes multi-master dormant again if no join has finished. The supervisor starts the join worker for it every few
//! seconds. That stays only while something is wrong, so a restart or failover gives a node the full time again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde_json::json;

use super::member::GroupConnection;
use super::worker::transaction;
use super::{part, retire};
use crate::guc;
use crate::logical::catalog::ddl_log;
use crate::logical::catalog::joins::{self, Reservation};
use crate::logical::dormancy;
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::local::{local_node, require_origin};
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::latch;
use crate::pg::libpq::InterruptMode;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// At the end of a join, the entry that resumes DDL may reach a group after the request that deletes the reservation.
const STRAY_SUSPENSION: Duration = Duration::from_secs(10);
/// How long a cancellation or a part waits for multi-master to become dormant. The watch goes on afterwards.
const REVERSION_WAIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Watch {
    /// Since when each join has not advanced.
    stalled: HashMap<String, Instant>,
    /// Since when DDL is suspended for a node that is not joining.
    stray_since: Option<Instant>,
    last_logged: LastLogged,
}

impl Watch {
    /// Does what is due. If something needs another look, it pauses and returns true.
    pub(super) fn look(&mut self) -> bool {
        let needs_more = self.clean_up().unwrap_or_else(|error| {
            self.last_logged
                .log("pg_ha could not clean up after a join", error);
            true
        });
        if needs_more {
            latch::wait(POLL_INTERVAL);
        }
        needs_more
    }

    fn clean_up(&mut self) -> SqlResult<bool> {
        if !transaction(|| Ok(local_node()?.is_some() && joins::need_watching()?))? {
            return Ok(false);
        }
        self.end_stalled_joins()?;
        self.end_stray_suspension()?;
        transaction(dormancy::keep_if_shared)?;
        if self.stray_since.is_none() && transaction(dormancy::is_reverting)? {
            transaction(dormancy::revert)?;
        }
        Ok(!self.stalled.is_empty() || self.stray_since.is_some())
    }

    fn end_stalled_joins(&mut self) -> SqlResult<()> {
        let Some(timeout) = guc::join_timeout() else {
            self.stalled.clear();
            return Ok(());
        };
        let mut watched = transaction(|| Ok(joins::all()?))?;
        watched.retain(|join| join.dsn.is_some());
        self.stalled
            .retain(|name, _| watched.iter().any(|join| join.name == *name));
        for join in watched {
            let Err(cause) = transaction(|| require_progress(&join)) else {
                self.stalled.remove(&join.name);
                continue;
            };
            let since = self.stalled.entry(join.name.clone()).or_insert_with(Instant::now);
            if since.elapsed() >= timeout && transaction(|| revoke(&join.name))? {
                transaction(|| part::remove(&join.name, true))?;
                let message = format!(
                    "the join of node \"{}\" was ended after ha.join_timeout: {}",
                    join.name,
                    cause.message()
                );
                events::record(
                    "join",
                    Severity::Warning,
                    &message,
                    json!({"node_name": join.name}),
                );
            }
        }
        Ok(())
    }

    /// A node cannot finish its join without its reservation on this group, so each group decides by itself.
    fn end_stray_suspension(&mut self) -> SqlResult<()> {
        let stray = transaction(|| Ok(joins::stray_suspension()?))?;
        self.stray_since = stray
            .as_ref()
            .map(|_| self.stray_since.unwrap_or_else(Instant::now));
        if self
            .stray_since
            .is_some_and(|since| since.elapsed() >= STRAY_SUSPENSION)
        {
            transaction(|| {
                catalog::lock()?;
                if joins::stray_suspension()? == stray {
                    ddl_log::set_suspended_by(None)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// Fails unless the node answers, and says that its join goes on.
fn require_progress(join: &Reservation) -> SqlResult<()> {
    let mut members = catalog::group_of(|node| node.node_id == join.id)?;
    members.retain(Node::has_data);
    let dsn = join.dsn.as_deref().unwrap_or_default();
    let about = GroupConnection::find(dsn, &members, InterruptMode::Interruptible)?.about;
    if about.group.node_id == join.id && about.join_advances() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "it has failed, or cannot reach a group"
    ))
}

/// Keeps a join from being confirmed. False if it has been, since its node may have taken writes.
fn revoke(name: &str) -> SqlResult<bool> {
    catalog::lock()?;
    let Some(join) = joins::find(name)?.filter(|join| join.dsn.is_some()) else {
        return Ok(false);
    };
    match catalog::by_id(join.id)? {
        Some(node) => retire::retire(&node.as_group(), &require_origin()?)?,
        None => joins::set_turn(name, false)?,
    }
    Ok(true)
}

/// Gives groups that were dormant before a join a moment to become so again.
pub(super) fn await_reversion(members: &mut [GroupConnection]) {
    let started = Instant::now();
    for member in members {
        while member.refresh().is_ok() && member.about.is_reverting && started.elapsed() < REVERSION_WAIT {
            latch::pause(Duration::from_millis(50));
        }
    }
}

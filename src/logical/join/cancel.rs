//! The steps that undo a join.

use pg_ha_join::request::Request;
use pg_ha_join::step::Step;
use serde_json::json;

use super::member::send_to_all;
use super::worker::{Attempt, transaction};
use super::{contents, ddl, retire, steps, watch};
use crate::logical::catalog::{join_state, repsets, schema_mode, subscriptions};
use crate::logical::repset;
use crate::logical::subscription::alter;
use crate::node::catalog;
use crate::node::events::{self, Severity};
use crate::node::local::{require_local_node, require_origin};
use crate::pg::error::SqlResult;
use crate::pg::spi;
use crate::pg::utility::as_extension_owner;
use crate::shmem::databases;
use crate::topology::node;

pub(super) fn reset(attempt: &Attempt) -> SqlResult<()> {
    // The workers stop at this commit, and would hold locks on the tables until then.
    drop_subscriptions(attempt)?;
    attempt.finish(contents::drop_user_objects)
}

pub(super) fn drop_subscriptions(attempt: &Attempt) -> SqlResult<()> {
    attempt.commit(|| {
        for subscription in subscriptions::all()? {
            as_extension_owner(|| alter::sub_drop(&subscription.name, false))?;
        }
        Ok(())
    })
}

/// Drops the subscriptions, slots and nodes of all other groups.
pub(super) fn isolate() -> SqlResult<()> {
    transaction(|| as_extension_owner(|| retire::isolate(&require_origin()?)))
}

pub(super) fn withdraw(attempt: &Attempt) -> SqlResult<()> {
    let (mut members, unreachable) = steps::reachable(attempt);
    let (name, uid) = (&attempt.local.node_name, || attempt.local.node_uid.clone());
    // The mark keeps the groups from learning of this node again from each other, until all have forgotten it.
    send_to_all(
        &mut members,
        &Request::Retire {
            group: attempt.group(),
        },
    )?;
    send_to_all(&mut members, &Request::Detach { uid: uid() })?;
    isolate()?;
    if unreachable.is_ok() {
        ddl::resume(&mut members, name)?;
    }
    ddl::forget(&mut members, name)?;
    send_to_all(&mut members, &Request::Forget { uid: uid() })?;
    send_to_all(&mut members, &Request::Release { name: name.clone() })?;
    match unreachable {
        Ok(()) => send_to_all(&mut members, &Request::Purge { uid: uid() })?,
        Err(_) if attempt.state.step == Step::Abandon => {}
        Err(error) => return Err(error),
    }
    watch::await_reversion(&mut members);
    attempt.finish(|| Ok(()))
}

pub(super) fn erase(attempt: &Attempt) -> SqlResult<()> {
    let name = &attempt.local.node_name;
    transaction(|| {
        contents::drop_user_objects()?;
        contents::undo_access(&attempt.state.undo);
        for name in repsets::names()? {
            if !repset::PREDEFINED.contains(&name.as_str()) {
                as_extension_owner(|| repset::repset_drop(&name, false))?;
            }
        }
        spi::execute(
            "DELETE FROM ha.parted_nodes; DELETE FROM ha.forgotten_deletes",
            &[],
        )?;
        // No row carries the origins any more.
        spi::execute(
            "WITH mapped AS (DELETE FROM ha.origin_ids RETURNING roident) \
             SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin JOIN mapped USING (roident)",
            &[],
        )?;
        schema_mode::reset()?;
        join_state::delete()?;
        // A node that has got standbys meanwhile stays, as a group of its own.
        if catalog::all()?.len() == 1 || databases::is_further() {
            let own = require_local_node()?.node_name;
            as_extension_owner(|| node::node_drop(own, false))?;
        }
        Ok(())
    })?;
    let message = format!("the join of node \"{name}\" was canceled");
    events::record_for(Some(name.clone()), "join", Severity::Info, &message, json!({}));
    Ok(())
}

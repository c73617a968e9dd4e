//! The steps that undo a join.

use pg_ha_join::request::Request;
use pg_ha_join::step::Step;
use pgrx::JsonB;
use serde_json::json;

use super::member::{self, tell_all};
use super::worker::{Attempt, transaction};
use super::{contents, ddl, steps};
use crate::logical::catalog::{join_state, schema_mode};
use crate::node::catalog;
use crate::node::events::{self, Severity};
use crate::pg::error::SqlResult;
use crate::pg::spi;

pub(super) fn reset(attempt: &Attempt) -> SqlResult<()> {
    // The workers stop at this commit, and would hold locks on the tables until then.
    attempt.commit(|| {
        spi::execute(
            "SELECT ha.sub_drop(subscription_name) FROM ha.subscription_catalog",
            &[],
        )?;
        Ok(())
    })?;
    attempt.finish(contents::drop_user_objects)
}

/// Drops the subscriptions, slots and nodes of all other groups.
pub(super) fn isolate() -> SqlResult<()> {
    let request = serde_json::to_value(Request::Isolate).map_err(member::invalid)?;
    transaction(|| {
        spi::execute("SELECT ha.join_request($1)", &[JsonB(request).into()])?;
        Ok(())
    })
}

pub(super) fn withdraw(attempt: &Attempt) -> SqlResult<()> {
    let (mut members, unreachable) = steps::reachable(attempt);
    let (name, uid) = (&attempt.local.node_name, || attempt.local.node_uid.clone());
    // The mark keeps the groups from learning of this node again from each other, until all have forgotten it.
    tell_all(
        &mut members,
        &Request::Retire {
            group: attempt.group(),
        },
    )?;
    tell_all(&mut members, &Request::Detach { uid: uid() })?;
    isolate()?;
    if unreachable.is_ok() {
        ddl::resume(&mut members, name)?;
    }
    ddl::forget(&mut members, name)?;
    tell_all(&mut members, &Request::Forget { uid: uid() })?;
    tell_all(&mut members, &Request::Release { name: name.clone() })?;
    match unreachable {
        Ok(()) => tell_all(&mut members, &Request::Purge { uid: uid() })?,
        Err(_) if attempt.state.step == Step::Abandon => {}
        Err(error) => return Err(error),
    }
    attempt.finish(|| Ok(()))
}

pub(super) fn erase(attempt: &Attempt) -> SqlResult<()> {
    let name = &attempt.local.node_name;
    transaction(|| {
        contents::drop_user_objects()?;
        contents::undo_access(&attempt.state.undo);
        spi::execute(
            "SELECT ha.repset_drop(set_name) FROM ha.replication_sets WHERE set_id > 100; \
             DELETE FROM ha.parted_nodes; DELETE FROM ha.forgotten_deletes",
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
        if catalog::all()?.len() == 1 {
            spi::execute("SELECT ha.node_drop($1::name)", &[name.as_str().into()])?;
        }
        Ok(())
    })?;
    let message = format!("the join of node \"{name}\" was canceled");
    events::record_for(Some(name.clone()), "join", Severity::Info, &message, json!({}));
    Ok(())
}

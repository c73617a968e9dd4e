//! `ha.replicate_large_objects`: switches the replication of large objects on or off, on all groups.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_ha_join::checks::{self, some_of};
use pg_ha_join::request::{LargeObjectDigest, Request};
use pgrx::pg_sys::Oid;

use super::member::{self, GroupConnection};
use crate::logical::catalog::{choices, join_state, repsets, subscriptions};
use crate::logical::large_object::{capture, chunks, storage, wrappers};
use crate::logical::sequence;
use crate::node::catalog;
use crate::node::local::{require_local_node, require_updated_primary};
use crate::node::peer::groups;
use crate::pg::error::SqlResult;
use crate::pg::{large_object as native, memory, server, spi};

/// The objects in one request to another group, which reads them all.
const BATCH: usize = 500;
const BATCH_TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns how many existing objects are sent to the other groups.
pub(crate) fn replicate(enabled: bool, set_name: String) -> SqlResult<i64> {
    let set = enabled.then_some(set_name);
    require_updated_primary("switch the replication of large objects")?;
    require_local_node()?;
    require_read_committed()?;
    let nodes = catalog::all()?;
    let connect = |node: &catalog::Node| GroupConnection::connect(&nodes, &node.group_name);
    let mut members = groups::others()?
        .iter()
        .map(connect)
        .collect::<SqlResult<Vec<_>>>()?;
    require_no_join(&members)?;
    // First, so that no local object changes while they are compared.
    switch(set.as_deref())?;
    let request = Request::ReplicateLargeObjects { set: set.clone() };
    let Some(set) = set else {
        member::send_to_all(&mut members, &request)?;
        return Ok(0);
    };
    let elsewhere = compare(&mut members)?;
    sequence::assign_slots()?;
    member::send_to_all(&mut members, &request)?;
    warn_of_other_sets(&set, &members)?;
    let mut count = capture::adopt_all()?;
    for (member, objects) in members.iter_mut().zip(elsewhere) {
        for oids in objects.chunks(BATCH) {
            let request = Request::AdoptLargeObjects { oids: oids.to_vec() };
            count += member.with_timeout(BATCH_TIMEOUT, |member| member.ask::<i64>(&request))?;
        }
    }
    Ok(count)
}

/// Fails at an isolation level above read committed. An older snapshot would show, and send, objects as they were
/// before the call waited for their writers.
fn require_read_committed() -> SqlResult<()> {
    match server::setting("transaction_isolation").as_deref() {
        Some(level @ ("repeatable read" | "serializable")) => Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot switch the replication of large objects at this isolation level"
        )
        .detail(format!("The transaction's level is {level}."))
        .hint("Call it after BEGIN ISOLATION LEVEL READ COMMITTED.")),
        _ => Ok(()),
    }
}

/// Fails while a node joins. A joining node has copied the replication sets, and may not be known yet.
fn require_no_join(members: &[GroupConnection]) -> SqlResult<()> {
    let joining = spi::read_one("SELECT FROM ha.joins WHERE has_turn", &[], |_| Ok(()))?;
    if joining.is_some() || join_state::read()?.is_some_and(|state| !state.step.accepts_writes()) {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot switch the replication of large objects while a node joins or parts"
        )
        .detail("That node would miss the change.")
        .hint("See ha.status_join, and try again on a full member when that has ended."));
    }
    for member in members {
        checks::require_member(&member.about)?;
    }
    Ok(())
}

/// Has this group send its large objects through a set, or not at all.
pub(super) fn switch(set_name: Option<&str>) -> SqlResult<()> {
    choices::change(|choices| {
        choices.has_local_large_objects = set_name.is_none();
        choices.join_sends_large_objects = false;
    })?;
    let Some(name) = set_name else {
        return chunks::stop_sending();
    };
    wrappers::install()?;
    let Some(set) = repsets::by_name(name)? else {
        return Err(report!(
            ERRCODE_UNDEFINED_OBJECT,
            "replication set \"{name}\" does not exist"
        )
        .detail("Every group sends its large objects through the set of that name.")
        .hint("Create it with ha.repset_create(), or use the set \"default\"."));
    };
    if !(set.actions.insert && set.actions.update && set.actions.delete) {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "replication set \"{name}\" cannot send large objects"
        )
        .detail("It does not send all of INSERT, UPDATE and DELETE.")
        .hint("Use a set that does, such as \"default\"."));
    }
    chunks::start_sending(set.id)
}

fn digest_of(object: Oid) -> SqlResult<LargeObjectDigest> {
    let stored = chunks::stored_digest(object)?;
    Ok(LargeObjectDigest {
        oid: object.to_u32(),
        is_replicated: stored.is_some(),
        digest: match stored {
            Some(digest) => digest,
            None => memory::with_temporary(|| chunks::contents(object))?.digest,
        },
    })
}

/// The digests of this group's next objects.
pub(super) fn digests(after: u32) -> SqlResult<Vec<LargeObjectDigest>> {
    let query = format!("{} WHERE oid > $1::oid ORDER BY oid LIMIT {BATCH}", storage::ALL);
    let objects = spi::read(&query, &[i64::from(after).into()], |row| row.get(1))?;
    objects.into_iter().map(digest_of).collect()
}

/// Sends those of these objects that this group does not replicate yet, and returns their number.
pub(super) fn adopt(objects: &[u32]) -> SqlResult<i64> {
    let mut count = 0;
    for object in objects {
        count += i64::from(memory::with_temporary(|| capture::adopt(Oid::from(*object)))?);
    }
    Ok(count)
}

/// Fails if two groups have different objects under one OID, since one of them would be lost. Returns, for each member,
/// the objects that it is to send because this group lacks them.
fn compare(members: &mut [GroupConnection]) -> SqlResult<Vec<Vec<u32>>> {
    let (mut lacking, mut assigned) = (BTreeMap::<u32, Vec<u8>>::new(), Vec::new());
    for member in members {
        let (mut after, mut own, mut different) = (0, Vec::new(), Vec::new());
        loop {
            let request = Request::LargeObjectDigests { after };
            let batch: Vec<LargeObjectDigest> =
                member.with_timeout(BATCH_TIMEOUT, |member| member.ask(&request))?;
            let Some(last) = batch.last() else { break };
            after = last.oid;
            for theirs in batch {
                let differs = if native::exists(theirs.oid.into()) {
                    let ours = digest_of(theirs.oid.into())?;
                    // Between replicated objects, a difference is a change in transit.
                    ours.digest != theirs.digest && !(ours.is_replicated && theirs.is_replicated)
                } else if let Some(digest) = lacking.get(&theirs.oid) {
                    *digest != theirs.digest
                } else {
                    if !theirs.is_replicated {
                        own.push(theirs.oid);
                        lacking.insert(theirs.oid, theirs.digest);
                    }
                    false
                };
                different.extend(differs.then(|| theirs.oid.to_string()));
            }
        }
        if !different.is_empty() {
            return Err(report!(ERRCODE_DUPLICATE_OBJECT, "the groups have different large objects with the same OID")
                .detail(format!("On group \"{}\" this concerns {}.", member.name(), some_of(&different)))
                .hint("On one of the groups, remove each with lo_unlink(), after copying it to a new OID if you need both. Then try again."));
        }
        assigned.push(own);
    }
    Ok(assigned)
}

fn warn_of_other_sets(set: &str, members: &[GroupConnection]) -> SqlResult<()> {
    let lacks_set = |sets: &[String]| !sets.iter().any(|name| name == set);
    let local = subscriptions::all()?
        .into_iter()
        .filter(|known| lacks_set(&known.replication_sets));
    let mut names: Vec<String> = local.map(|known| format!("\"{}\" here", known.name)).collect();
    for member in members {
        let providers = member
            .about
            .providers
            .iter()
            .filter(|provider| lacks_set(&provider.sets));
        names.extend(
            providers.map(|provider| format!("\"{}\" on group \"{}\"", provider.subscription, member.name())),
        );
    }
    if !names.is_empty() {
        report!(ERRCODE_WARNING, "some subscriptions do not receive large objects")
            .detail(format!(
                "These lack replication set \"{set}\": {}.",
                some_of(&names)
            ))
            .hint("Subscribe them to that set, and run ha.sub_resync_table() for ha.large_object_chunks.")
            .warn();
    }
    Ok(())
}

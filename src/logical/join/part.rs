//! `ha.node_part`: removes a group from the cluster.
//!
//! The session only sends requests, to its own node too. Each commits by itself and can be repeated, so a part that was
//! interrupted is finished by calling the function again.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use pg_ha_join::checks::some_of;
use pg_ha_join::part::{even_out, replaceable};
use pg_ha_join::request::{Description, Group, Inventory, Request};
use pg_ha_join::step::Step;
use pg_ha_model::text::count;
use pgrx::PgSqlErrorCode as Code;

use super::member::{GroupConnection, descriptions, is_refusal, require_running, send_to_all};
use super::start::tell_on_abort;
use super::wait::require_own_transaction;
use super::{ddl, move_clients, tokens, watch};
use crate::guc;
use crate::logical::catalog::join_state;
use crate::logical::compare::survivors::repair_survivor;
use crate::node::catalog::{self, Node};
use crate::node::local::{reject_in_recovery, require_origin};
use crate::pg::error::SqlResult;
use crate::pg::latch;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn node_part(name: String, force: bool) -> SqlResult<()> {
    require_own_transaction("ha.node_part()")?;
    watch::await_reversion(&mut remove(&name, force)?);
    Ok(())
}

/// Removes a group, or whatever is left of a node's join. Returns the survivors.
pub(super) fn remove(name: &str, force: bool) -> SqlResult<Vec<GroupConnection>> {
    let (local, nodes) = (require_origin()?, catalog::all()?);
    let here = GroupConnection::connect(&nodes, &local.group_name)?.about;
    let target = find(name, &nodes, &here)?;
    let group = target
        .as_ref()
        .map_or(name, |target| &target.group_name)
        .to_owned();
    // A mere reservation is in the way of no other join.
    if (target.is_some() || !force) && !may_part(&group, &here, force)? {
        return Ok(Vec::new());
    }
    let mut survivors = connect_survivors(&nodes, target.as_ref(), force)?;
    if !force {
        move_clients::require_no_guests(&group, &survivors)?;
    }
    if let Some(target) = target.or_else(|| registered_elsewhere(name, &survivors)) {
        part(&target, &nodes, &mut survivors, force)?;
    }
    // In this order: without its reservation, a node cannot suspend DDL again.
    send_to_all(&mut survivors, &Request::Release { name: group.clone() })?;
    ddl::forget(&mut survivors, &group)?;
    Ok(survivors)
}

/// The group to part, which may be half parted. `None` for a node that has only reserved its name, or
/// suspended DDL.
fn find(name: &str, nodes: &[Node], here: &Description) -> SqlResult<Option<Group>> {
    let is_named = |node: &&Node| node.is_origin() && (node.node_name == name || node.group_name == name);
    if let Some(founder) = nodes.iter().find(is_named) {
        return Ok(Some(founder.as_group()));
    }
    if let Some(member) = nodes.iter().find(|node| node.node_name == name) {
        return Err(report!(
            ERRCODE_WRONG_OBJECT_TYPE,
            "node \"{name}\" is only a member of group \"{}\"",
            member.group_name
        )
        .detail("ha.node_part() removes a whole group from the cluster.")
        .hint(
            "Pass the name of the group, or remove this member with ha.node_drop() on the group's primary.",
        ));
    }
    if here.is_joining(name) || here.suspended_by.as_deref() == Some(name) {
        return Ok(None);
    }
    let mut parted = here.parted.iter().map(|parted| &parted.group);
    match parted.find(|group| group.node_name == name || group.group_name == name) {
        Some(group) => Ok(Some(group.clone())),
        None => Err(
            report!(ERRCODE_UNDEFINED_OBJECT, "node \"{name}\" does not exist")
                .detail("No node of that name is known in this database.")
                .hint("See ha.nodes for the known nodes."),
        ),
    }
}

/// A joining node that another group has registered already, and this one not yet.
fn registered_elsewhere(name: &str, survivors: &[GroupConnection]) -> Option<Group> {
    let reserving = survivors.iter().filter(|member| member.about.is_joining(name));
    let mut nodes = reserving.flat_map(|member| &member.response.nodes);
    nodes
        .find(|node| node.is_origin() && node.node_name == name)
        .map(Node::as_group)
}

/// Refuses a part while a node joins. False if there is nothing left to do.
fn may_part(group: &str, here: &Description, force: bool) -> SqlResult<bool> {
    let step = here.step.as_deref().and_then(Step::parse);
    let joining = match step {
        Some(step) if step.has_parted() && group == here.name() => return Ok(false),
        Some(step) if step.is_joining() || step.is_canceling() => Some(here.name()),
        _ => {
            let mut joins = here.joins.iter();
            let blocks = joins.find(|join| if join.name == group { !force } else { join.has_turn });
            blocks.map(|join| join.name.as_str())
        }
    };
    match joining {
        None => Ok(true),
        Some(joining) => Err(report!(ERRCODE_OBJECT_IN_USE, "cannot part a node while node \"{joining}\" is joining")
        .detail("The join needs every group of the cluster.")
        .hint(
            "Wait for it, or call ha.node_join_cancel() on that node. If that node is gone for good, part it from \
             another node with force => true.",
        )),
    }
}

fn connect_survivors(nodes: &[Node], target: Option<&Group>, force: bool) -> SqlResult<Vec<GroupConnection>> {
    let survives =
        |node: &&Node| node.is_origin() && target.is_none_or(|target| target.node_uid != node.node_uid);
    let mut survivors = Vec::new();
    for node in nodes.iter().filter(survives) {
        match GroupConnection::connect(nodes, &node.group_name) {
            Ok(member) => survivors.push(member),
            Err(error) if force && !is_refusal(error.code()) => error
                .with_code(Code::ERRCODE_WARNING)
                .hint("That group is left out. When it is back, call ha.node_part() again to finish the part there.")
                .warn(),
            Err(error) => return Err(error),
        }
    }
    if survivors.is_empty() {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot part the only group of the cluster"
        )
        .detail("No other group is known and reachable.")
        .hint("To make this server stop being a node, call ha.node_drop()."));
    }
    Ok(survivors)
}

fn part(target: &Group, nodes: &[Node], survivors: &mut [GroupConnection], force: bool) -> SqlResult<()> {
    let uid = || target.node_uid.clone();
    let has_begun = survivors
        .iter()
        .any(|member| member.about.parted(&target.node_uid).is_some());
    let is_known = nodes.iter().any(|node| node.node_uid == target.node_uid);
    let mut leaver = match is_known.then(|| GroupConnection::connect(nodes, &target.group_name)) {
        Some(Err(error)) if !force && !has_begun => return Err(error),
        connected => connected.and_then(Result::ok),
    };
    let can_reopen = Rc::new(Cell::new(!has_begun));
    let mut drained = false;
    if let Some(leaver) = &mut leaver {
        let is_due = Rc::clone(&can_reopen);
        tell_on_abort(
            nodes,
            leaver.name(),
            move || is_due.get(),
            Request::Fence { closed: false },
        );
        leaver.send(&Request::Fence { closed: true })?;
        if !has_begun {
            let deadline = force.then(|| Instant::now() + guc::connect_timeout());
            match drain(leaver, survivors, deadline) {
                Ok(()) => drained = true,
                Err(error) if force => error
                    .prefixed("parting without the node's last changes")
                    .with_code(Code::ERRCODE_WARNING)
                    .warn(),
                Err(error) => return Err(error),
            }
        }
    }
    require_settled(target, survivors)?;
    can_reopen.set(false);
    send_to_all(
        survivors,
        &Request::Retire {
            group: target.clone(),
        },
    )?;
    send_to_all(survivors, &Request::Detach { uid: uid() })?;
    if !drained {
        ddl::even_out(survivors)?;
        even_out_rows(target, survivors)?;
    }
    tokens::recover_lost(survivors)?;
    send_to_all(survivors, &Request::Forget { uid: uid() })?;
    match leaver.map_or(Ok(()), |mut leaver| leaver.send(&Request::Isolate)) {
        // It learns of the part when it next connects to a survivor.
        Err(error) if force => {
            let warning = error.prefixed("could not tell the node that it was parted");
            warning.with_code(Code::ERRCODE_WARNING).warn();
            Ok(())
        }
        outcome => outcome,
    }
}

/// Waits until the survivors have everything that the leaver's sessions wrote before it was fenced.
fn drain(
    leaver: &mut GroupConnection,
    survivors: &mut [GroupConnection],
    deadline: Option<Instant>,
) -> SqlResult<()> {
    let in_time = || match deadline {
        Some(deadline) if Instant::now() >= deadline => Err(report!(
            ERRCODE_LOCK_NOT_AVAILABLE,
            "they did not arrive within ha.connect_timeout"
        )),
        _ => Ok(()),
    };
    let (mut among, mut notice_at) = (None, Some(Instant::now() + guc::connect_timeout()));
    loop {
        let writers: Vec<String> = leaver.ask(&Request::Writers { among })?;
        if writers.is_empty() {
            break;
        }
        in_time()?;
        if notice_at.take_if(|at| Instant::now() >= *at).is_some() {
            let writers = count(writers.len(), "transaction", "transactions");
            report!(
                ERRCODE_SUCCESSFUL_COMPLETION,
                "waiting for {writers} on node \"{}\"",
                leaver.name()
            )
            .hint("See pg_stat_activity and pg_prepared_xacts there.")
            .notice();
        }
        among = Some(writers);
        latch::pause(POLL_INTERVAL);
    }
    for survivor in survivors {
        if survivor.about.provider(leaver.name()).is_some() {
            survivor.catch_up_with(leaver, in_time)?;
            wait_for_copies(survivor, leaver.name(), in_time)?;
        }
    }
    Ok(())
}

pub(super) fn wait_for_copies(
    subscriber: &mut GroupConnection,
    provider: &str,
    go_on: impl Fn() -> SqlResult<()>,
) -> SqlResult<()> {
    loop {
        subscriber.refresh()?;
        match subscriber.about.provider(provider) {
            Some(subscription) if subscription.pending_copies > 0 => {
                require_running(subscriber.name(), subscription)?
            }
            _ => return Ok(()),
        }
        go_on()?;
        latch::pause(POLL_INTERVAL);
    }
}

/// Refuses to drop a subscription whose quarantined changes would be lost, and warns of prepared transactions.
fn require_settled(target: &Group, survivors: &mut [GroupConnection]) -> SqlResult<()> {
    for survivor in survivors {
        survivor.refresh()?;
        let (name, parting) = (survivor.name(), &target.node_name);
        let Some(subscription) = survivor.about.provider(&target.group_name) else {
            continue;
        };
        if subscription.exceptions > 0 {
            let changes = count(subscription.exceptions, "change", "changes");
            return Err(report!(ERRCODE_OBJECT_IN_USE, "node \"{name}\" has {changes} of node \"{parting}\" in quarantine")
            .detail("They could no longer be applied after the part.")
            .hint("Resolve them there with ha.exception_retry() or ha.exception_discard(), and call ha.node_part() again."));
        }
        if subscription.prepared > 0 {
            let prepared = count(
                subscription.prepared,
                "prepared transaction",
                "prepared transactions",
            );
            report!(
                ERRCODE_WARNING,
                "node \"{name}\" has {prepared} of node \"{parting}\""
            )
            .detail("Their outcome will never arrive.")
            .hint("Finish those in pg_prepared_xacts there in the same way on every node.")
            .warn();
        }
    }
    Ok(())
}

/// Repairs each survivor that lacks transactions of the parted group from one that has them, and has it copy the tables
/// that cannot be repaired.
fn even_out_rows(target: &Group, survivors: &mut [GroupConnection]) -> SqlResult<()> {
    survivors.iter_mut().try_for_each(GroupConnection::refresh)?;
    for resync in even_out(&descriptions(survivors), &target.node_uid) {
        let source = survivors.iter().position(|member| member.name() == resync.source);
        let Some(Ok([behind, source])) =
            source.map(|source| survivors.get_disjoint_mut([resync.survivor, source]))
        else {
            continue;
        };
        let (ours, theirs): (Inventory, Inventory) =
            (behind.ask(&Request::Inventory)?, source.ask(&Request::Inventory)?);
        let (mut tables, kept) = replaceable((&behind.about, &ours), (&source.about, &theirs));
        let lack = format!(
            "node \"{}\" lacks changes of node \"{}\"",
            behind.name(),
            target.node_name
        );
        if !kept.is_empty() {
            report!(
                ERRCODE_WARNING,
                "{lack}, and cannot copy all tables from node \"{}\"",
                source.name()
            )
            .detail(format!(
                "The two do not exchange these tables whole and in both directions: {}.",
                some_of(&kept)
            ))
            .hint("Compare those tables, and repair them with ha.sub_resync_table() or by hand.")
            .warn();
        }
        // A table that is being copied has no rows to compare.
        let mut subscriptions = behind.about.providers.iter().chain(&source.about.providers);
        if !tables.is_empty() && subscriptions.all(|subscription| subscription.pending_copies == 0) {
            let repaired = repair_survivor(&target.group_name, [source.name(), behind.name()], &tables);
            tables.retain(|table| !repaired.tables.contains(table));
            if !repaired.tables.is_empty() {
                let message = format!(
                    "{lack}; compared {} with node \"{}\", and repaired {}",
                    count(repaired.tables.len(), "table", "tables"),
                    source.name(),
                    count(repaired.rows, "row", "rows")
                );
                report!(ERRCODE_SUCCESSFUL_COMPLETION, message).notice();
            }
        }
        if !tables.is_empty() {
            let copied = count(tables.len(), "table", "tables");
            let message = format!("{lack}, and copies {copied} from node \"{}\"", source.name());
            report!(ERRCODE_SUCCESSFUL_COMPLETION, message).notice();
            // A copy waits only briefly for the source to receive the rows that it replaces.
            source.catch_up_with(behind, || Ok(()))?;
        }
        let uid = target.node_uid.clone();
        behind.send(&Request::Resync {
            uid,
            source: resync.source,
            lsn: resync.lsn,
            tables,
        })?;
    }
    // Also for the copies that an interrupted call has requested.
    let groups: Vec<String> = survivors.iter().map(|member| member.name().to_owned()).collect();
    for survivor in survivors {
        groups
            .iter()
            .try_for_each(|group| wait_for_copies(survivor, group, || Ok(())))?;
        let uid = target.node_uid.clone();
        let tables: Vec<String> = survivor.ask(&Request::IncompleteCopies { uid })?;
        if !tables.is_empty() {
            report!(
                ERRCODE_WARNING,
                "node \"{}\" may lack recent changes",
                survivor.name()
            )
            .detail(format!(
                "It copied these tables from a node that was lagging: {}.",
                some_of(&tables)
            ))
            .hint("Copy them again there with ha.sub_resync_table(), when lag_bytes in ha.status is low.")
            .warn();
        }
    }
    Ok(())
}

/// Opens a node for writes that has parted, has moved its clients, or waits for its first contact with the other groups.
pub(crate) fn node_accept_writes() -> SqlResult<bool> {
    reject_in_recovery("accept writes")?;
    let was_waiting = crate::shmem::tokens::assume_contact();
    let has_parted = join_state::lock()? == Some(Step::Parted);
    if has_parted {
        join_state::delete()?;
    }
    Ok(move_clients::take_back()? || has_parted || was_waiting)
}

//! The steps of a join, in their order. [`Step`] says what each is for.

use std::time::{Duration, Instant};

use pg_ha_join::request::{Inventory, Provider, Request};
use pg_ha_join::step::{Step, is_transient};
use pg_ha_join::{checks, plan};
use pg_ha_model::text::count;
use serde_json::json;

use super::member::{self, GroupConnection, descriptions, require_running};
use super::worker::{Attempt, transaction};
use super::{cancel, contents, ddl, horizon, terms, tokens, views};
use crate::guc;
use crate::logical::catalog::residency::Change;
use crate::logical::catalog::sequences::SequenceValue;
use crate::logical::catalog::{ddl_log, join_state, replica_triggers, schema_mode, subscriptions};
use crate::logical::sequence;
use crate::logical::subscription::alter;
use crate::node::catalog;
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, latch, spi};

/// The node has caught up when a marker takes less than this,
const CAUGHT_UP: Duration = Duration::from_secs(2);
/// or after this many markers.
const MAX_ROUNDS: usize = 10;

/// How long to wait for standbys to copy the new slots. A standby may be down.
const SLOT_COPY_WAIT: Duration = Duration::from_secs(10);

/// How many tables one transaction analyzes.
const ANALYZED_TOGETHER: usize = 50;

pub(super) fn queue(attempt: &Attempt) -> SqlResult<()> {
    let mut nodes = attempt.state.nodes.clone();
    let mut members = member::discover(&mut nodes, attempt.source_name())?;
    let groups = member::names(&members);
    if groups != attempt.state.groups {
        // A cancellation must know whom this attempt has asked.
        return attempt.commit(|| join_state::set_groups(&groups, &nodes));
    }
    if let Some(source) = members.first_mut().filter(|source| source.about.is_dormant) {
        transaction(|| contents::rehearse(source))?;
    }
    // Two nodes that ask in the same order do not take a turn each.
    members.sort_by_key(|member| member.about.group.node_id);
    let (name, applicant) = (attempt.local.node_name.clone(), attempt.applicant());
    let request = Request::TakeTurn { applicant };
    for index in 0..members.len() {
        if let Some(reason) = members[index].ask::<Option<String>>(&request)? {
            for member in &mut members {
                member.send(&Request::YieldTurn { name: name.clone() })?;
            }
            return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, reason));
        }
    }
    // Another node may have finished its join since the first look.
    let mut members = member::discover_with(members, &mut nodes, attempt.source_name())?;
    if member::names(&members) != groups {
        return Ok(());
    }
    checks::require_mesh(&descriptions(&members))?;
    ddl::suspend(&mut members[0], &name)?;
    let settled = terms::settle(&mut members[0], &name, &transaction(terms::stored)?);
    // The cure may be DDL.
    if settled
        .as_ref()
        .is_err_and(|error| !is_transient(&sqlstate_text(error.code())))
    {
        ddl::resume(&mut members, &name)?;
    }
    let defers_level = settled?;
    // A change of the level is DDL too.
    let position = ddl::suspend(&mut members[0], &name)?;
    attempt.finish(|| {
        position.adopt()?;
        terms::adopt(&members[0], defers_level)?;
        join_state::set_groups(&groups, &nodes)
    })?;
    attempt.keep(members);
    Ok(())
}

pub(super) fn roles(attempt: &Attempt) -> SqlResult<()> {
    let mut source = attempt.connect(attempt.source_name())?;
    let inventory: Inventory = source.ask(&Request::Inventory)?;
    attempt.keep([source]);
    attempt.finish(|| contents::copy_access(&inventory.access))
}

pub(super) fn slots(attempt: &Attempt) -> SqlResult<()> {
    create_slots(attempt)?;
    attempt.finish(|| Ok(()))
}

fn create_slots(attempt: &Attempt) -> SqlResult<()> {
    let (here, mut members) = (attempt.connect_here()?, attempt.connect_all()?);
    if here.about.providers.is_empty() {
        horizon::establish(&mut members)?;
    }
    for index in 1..members.len() {
        if here.about.provider(members[index].name()).is_none() {
            let sets = plan::sets_of(&members[index].about, &descriptions(&members));
            attempt.commit(|| super::subscribe(&mut members[index], &sets, false, false))?;
        }
    }
    attempt.keep(members.into_iter().chain([here]));
    Ok(())
}

/// Lets the cluster run DDL while a join that has copied nothing waits for an administrator. The cure may be DDL.
pub(super) fn resume_ddl(attempt: &Attempt) -> SqlResult<()> {
    if !transaction(|| Ok(schema_mode::is_automatic()))? {
        return Ok(());
    }
    ddl::resume(
        &mut [attempt.connect(attempt.source_name())?],
        &attempt.local.node_name,
    )
}

/// After [`resume_ddl`], suspends DDL again, and repeats the steps that DDL may have outdated.
fn renew_suspension(attempt: &Attempt, source: &mut GroupConnection) -> SqlResult<()> {
    let adopted = transaction(|| Ok(schema_mode::is_automatic().then(ddl_log::position)))?;
    if adopted.is_none() || adopted == source.about.ddl_position {
        return Ok(());
    }
    let position = ddl::suspend(source, &attempt.local.node_name)?;
    if transaction(|| Ok(position.is_adopted()))? {
        return Ok(());
    }
    let inventory: Inventory = source.ask(&Request::Inventory)?;
    attempt.commit(|| contents::copy_access(&inventory.access))?;
    cancel::drop_subscriptions(attempt)?;
    create_slots(attempt)?;
    attempt.commit(|| position.adopt())
}

pub(super) fn structure(attempt: &Attempt) -> SqlResult<()> {
    let mut members = attempt.connect_all()?;
    let Some(sets) = members
        .first()
        .map(|source| plan::sets_of(&source.about, &descriptions(&members)))
    else {
        return Ok(());
    };
    let source = &mut members[0];
    renew_suspension(attempt, source)?;
    attempt.finish(|| {
        super::subscribe(source, &sets, true, true)?;
        let mut inventory: Inventory = source.ask(&Request::Inventory)?;
        for filter in inventory.set_tables.iter_mut().filter_map(|table| table.row_filter.as_mut()) {
            *filter = contents::in_own_version(source, filter);
        }
        contents::complete_schema(source, &inventory)?;
        contents::copy_sets(&inventory)?;
        if inventory.has_residency_rules {
            source
                .ask::<Vec<Change>>(&Request::ResidencyRules)?
                .iter()
                .try_for_each(Change::store)?;
        }
        tokens::copy(source)?;
        terms::declare_local(&source.about.local_unlogged)?;
        // The source has refused the join unless it has declared them all.
        for trigger in replica_triggers::undeclared(None)? {
            replica_triggers::declare(trigger.table, &trigger.name)?;
        }
        let parted = serde_json::to_value(&source.about.parted).map_err(member::invalid)?;
        spi::execute(
            "INSERT INTO ha.parted_nodes (node_uid, node_id, node_name, group_name) \
             SELECT node_uid, node_id, node_name, group_name FROM jsonb_populate_recordset(NULL::ha.parted_nodes, $1) \
             ON CONFLICT DO NOTHING",
            &[pgrx::JsonB(parted).into()],
        )?;
        Ok(())
    })?;
    attempt.keep(members);
    Ok(())
}

fn subscription_to<'m>(subscriber: &'m GroupConnection, group: &str) -> SqlResult<&'m Provider> {
    subscriber.about.provider(group).ok_or_else(|| {
        report!(
            ERRCODE_UNDEFINED_OBJECT,
            "node \"{}\" has no subscription to group \"{group}\"",
            subscriber.name()
        )
        .detail("It was dropped during the join.")
        .hint("Cancel the join with ha.node_join_cancel(), and start it again.")
    })
}

pub(super) fn copy(attempt: &Attempt) -> SqlResult<()> {
    let mut here = attempt.connect_here()?;
    let started = Instant::now();
    loop {
        let subscription = subscription_to(&here, attempt.source_name())?;
        require_running(here.name(), subscription)?;
        if subscription.pending_copies == 0 {
            attempt.keep([here]);
            return attempt.finish(|| Ok(()));
        }
        // A copy that waits for another node says why.
        if let Some(reason) = &subscription.last_error {
            return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, reason.clone()));
        }
        if attempt.state.error.is_some() {
            return Ok(());
        }
        latch::wait((started.elapsed() / 10).clamp(Duration::from_millis(20), Duration::from_secs(1)));
        bgworker::handle_interrupts(0);
        here.refresh()?;
    }
}

/// Waits until this node has what the others have committed, and is not far behind them afterwards.
fn catch_up_with_all(here: &mut GroupConnection, members: &mut [GroupConnection]) -> SqlResult<()> {
    for _ in 0..MAX_ROUNDS {
        let started = Instant::now();
        for member in members.iter_mut() {
            here.catch_up_with(member, || Ok(()))?;
        }
        if started.elapsed() < CAUGHT_UP {
            break;
        }
    }
    Ok(())
}

pub(super) fn catch_up(attempt: &Attempt) -> SqlResult<()> {
    attempt.commit(|| {
        for subscription in subscriptions::all()? {
            as_extension_owner(|| alter::sub_enable(&subscription.name))?;
        }
        Ok(())
    })?;
    let (mut here, mut members) = (attempt.connect_here()?, attempt.connect_all()?);
    catch_up_with_all(&mut here, &mut members)?;
    attempt.keep(members.into_iter().chain([here]));
    attempt.finish(|| Ok(()))
}

pub(super) fn analyze(attempt: &Attempt) -> SqlResult<()> {
    let mut source = attempt.connect(attempt.source_name())?;
    let inventory: Inventory = source.ask(&Request::Inventory)?;
    // Materialized views may read them.
    attempt.commit(|| contents::copy_unlogged_tables(&source, &inventory))?;
    attempt.keep([source]);
    // A view that is refreshed here may read one that is copied.
    for view in &inventory.copied_views {
        copy_view(attempt, view)?;
    }
    let relations = transaction(|| contents::relations_to_analyze(&inventory))?;
    // A commit takes longer than a small table. A view is never refreshed twice.
    let runs = relations.chunk_by(|(_, is_view), (_, next_is_view)| !is_view && !next_is_view);
    for batch in runs.flat_map(|run| run.chunks(ANALYZED_TOGETHER)) {
        if batch.len() == 1 || transaction(|| contents::analyze(batch)).is_err() {
            batch.iter().for_each(analyze_or_warn);
        }
    }
    attempt.finish(|| Ok(()))
}

/// Like [`analyze_or_warn`], but another attempt follows an error that may pass.
fn copy_view(attempt: &Attempt, view: &str) -> SqlResult<()> {
    let mut source = attempt.connect(attempt.source_name())?;
    match transaction(|| views::copy(&mut source, contents::oid_of(view)?, view)) {
        Ok(()) => attempt.keep([source]),
        Err(error) if is_transient(&sqlstate_text(error.code())) => return Err(error),
        Err(error) => warn_of("copy", view, &error),
    }
    Ok(())
}

fn warn_of(verb: &str, relation: &str, error: &Report) {
    let message = format!("the join could not {verb} {relation}: {error}");
    events::record("join", Severity::Warning, &message, json!({"relation": relation}));
}

/// A view that cannot be filled here says so when it is read, and need not hold up the join.
fn analyze_or_warn(listed @ (relation, is_view): &(String, bool)) {
    if let Err(error) = transaction(|| contents::analyze(std::slice::from_ref(listed))) {
        warn_of(if *is_view { "refresh" } else { "analyze" }, relation, &error);
    }
}

fn has_slot(provider: &GroupConnection, subscription: &Provider) -> bool {
    provider
        .about
        .slots
        .iter()
        .any(|slot| slot.name == subscription.slot)
}

pub(super) fn subscribe(attempt: &Attempt) -> SqlResult<()> {
    // In this order: a subscription that the members report has its slot by then.
    let (mut members, here) = (attempt.connect_all()?, attempt.connect_here()?);
    let (group, sets) = (here.name(), plan::sets_of(&here.about, &descriptions(&members)));
    for member in &mut members {
        match member.about.provider(group) {
            Some(subscription) if has_slot(&here, subscription) => continue,
            Some(_) => member.send(&Request::Unsubscribe {
                group: group.to_owned(),
            })?,
            None => {}
        }
        let request = Request::Subscribe {
            group: group.to_owned(),
            sets: sets.clone(),
        };
        // It may wait for running transactions on both nodes.
        member.ask_within::<()>(&request, guc::slot_timeout() * 2)?;
    }
    attempt.keep(members.into_iter().chain([here]));
    attempt.finish(|| Ok(()))
}

pub(super) fn sequences(attempt: &Attempt) -> SqlResult<()> {
    let (mut values, mut members): (Vec<SequenceValue>, _) = (Vec::new(), attempt.connect_all()?);
    for member in &mut members {
        values.append(&mut member.ask(&Request::Sequences)?);
    }
    attempt.finish(|| {
        contents::advance_sequences(&values)?;
        sequence::join(&mut member::peers(&mut members))
    })?;
    attempt.keep(members);
    Ok(())
}

pub(super) fn verify(attempt: &Attempt) -> SqlResult<()> {
    let (mut here, mut members) = (attempt.connect_here()?, attempt.connect_all()?);
    // A move may be older than its stream's slot, and newer than the copy. The catch-up below brings the writes.
    attempt.commit(|| tokens::adopt(&mut members))?;
    let started = Instant::now();
    for member in members.iter_mut().chain([&mut here]) {
        while member.about.slots.iter().any(|slot| !slot.copied) && started.elapsed() < SLOT_COPY_WAIT {
            latch::wait(Duration::from_millis(100));
            member.refresh()?;
        }
    }
    for member in &mut members {
        member.catch_up_with(&mut here, || Ok(()))?;
    }
    catch_up_with_all(&mut here, &mut members)?;
    here.refresh()?;
    let exceptions: u64 = here
        .about
        .providers
        .iter()
        .map(|provider| provider.exceptions)
        .sum();
    if exceptions > 0 {
        return Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "{} could not be applied on the new node", count(exceptions, "change", "changes"))
        .detail("They are in ha.exceptions. The schema may have changed during the join.")
        .hint("Resolve them with ha.exception_retry() or ha.exception_discard(), or cancel the join and start it again."));
    }
    let name = attempt.local.node_name.clone();
    let confirm = Request::Confirm { name };
    for member in &mut members {
        member.send(&confirm)?;
    }
    attempt.keep(members);
    attempt.finish(|| Ok(()))
}

pub(super) fn release(attempt: &Attempt) -> SqlResult<()> {
    let name = &attempt.local.node_name;
    let (mut members, unreachable) = reachable(attempt);
    // That needs a majority. Without one, the groups must still be free to part those that are lost.
    let resumed = ddl::resume(&mut members, name);
    for member in &mut members {
        member.send(&Request::Release { name: name.clone() })?;
    }
    unreachable.and(resumed)?;
    attempt.finish(|| Ok(()))?;
    let message = format!("node \"{name}\" has joined the cluster and accepts writes");
    events::record(
        "join",
        Severity::Info,
        &message,
        json!({"groups": attempt.state.groups}),
    );
    Ok(())
}

/// The groups that can be reached, and the error for one that cannot and has not been parted.
pub(super) fn reachable(attempt: &Attempt) -> (Vec<GroupConnection>, SqlResult<()>) {
    let (mut members, mut errors) = (Vec::new(), Vec::new());
    for group in &attempt.state.groups {
        match attempt.connect(group) {
            Ok(member) => members.push(member),
            Err(error) => errors.push((group, error)),
        }
    }
    let mut parted = transaction(|| Ok(catalog::parted()?)).unwrap_or_default();
    let elsewhere = members.iter().flat_map(|member| &member.about.parted);
    parted.extend(elsewhere.map(|known| known.group.node_uid.clone()));
    let has_parted = |group: &String| {
        let mut nodes = attempt.state.nodes.iter();
        nodes.any(|node| node.group_name == *group && parted.contains(&node.node_uid))
    };
    let error = errors.into_iter().find(|(group, _)| !has_parted(group));
    (members, error.map_or(Ok(()), |(_, error)| Err(error)))
}

/// The error if the source has ended the join. Any other failure is then a consequence of that.
pub(super) fn end_of_join(attempt: &Attempt) -> Option<Report> {
    let step = attempt.state.step;
    if !step.is_joining() || step == Step::Queue {
        return None;
    }
    let source = bgworker::catch(|| attempt.connect(attempt.source_name()))
        .ok()?
        .ok()?;
    source
        .about
        .require_turn(&attempt.local.node_name)
        .err()
        .map(Report::from)
}

/// Goes back to an earlier step if a failover has lost a slot before the standbys had copied it.
pub(super) fn recover_lost_slots(attempt: &Attempt) -> SqlResult<()> {
    if !matches!(attempt.state.step, Step::Copy | Step::CatchUp | Step::Verify) {
        return Ok(());
    }
    let (here, members) = (attempt.connect_here()?, attempt.connect_all()?);
    let lacks_slot = |provider: &GroupConnection, subscriber: &GroupConnection| {
        let subscription = subscriber.about.provider(provider.name());
        subscription.is_some_and(|subscription| !has_slot(provider, subscription))
    };
    let step = if members.iter().any(|member| lacks_slot(member, &here)) {
        Step::Reset
    } else if attempt.state.step == Step::Verify && members.iter().any(|member| lacks_slot(&here, member)) {
        Step::Subscribe
    } else {
        return Ok(());
    };
    attempt.commit_and_go(Some(step), || Ok(()))?;
    let message = format!(
        "the join returns to step \"{}\" because a replication slot was lost",
        step.name()
    );
    events::record("join", Severity::Warning, &message, json!({"step": step.name()}));
    Ok(())
}

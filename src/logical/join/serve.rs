//! `ha.join_request`: this group's side of a join or part. [`Request`] says what each request does.

use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use pg_ha_join::request::{Applicant, Description, Request};
use pg_ha_join::step::Step;
use pg_ha_model::require_node_release;
use pg_ha_replication::consistency::token::Token;
use serde::Serialize;
use serde_json::Value;

use super::member::{GroupConnection, invalid};
use super::private_rows;
use super::{contents, horizon, move_clients, retire, switch_large_objects, terms, views};
use crate::logical::catalog::dormancy::{State, state};
use crate::logical::catalog::residency;
use crate::logical::catalog::subscriptions::{self, Subscription};
use crate::logical::catalog::tokens::{self, Move};
use crate::logical::catalog::trust::require_trusted;
use crate::logical::catalog::write_sets;
use crate::logical::catalog::{choices, ddl_log, join_state, joins};
use crate::logical::large_object::transfer;
use crate::logical::subscription::alter;
use crate::logical::wait::sync_event;
use crate::logical::{dormancy, join};
use crate::node::capacity;
use crate::node::catalog::{self, Node};
use crate::node::local::{require_origin, require_updated_primary};
use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::InterruptMode;
use crate::pg::{bgworker, latch, server, spi, xact};
use crate::shmem;
use crate::topology::options;

/// The longest wait for a marker in one request, which holds a snapshot meanwhile.
const AWAIT: Duration = Duration::from_millis(500);

pub(crate) fn join_request(request: Value) -> SqlResult<Value> {
    fn json(answer: SqlResult<impl Serialize>) -> SqlResult<Value> {
        serde_json::to_value(answer?).map_err(invalid)
    }
    let request: Request = serde_json::from_value(request).map_err(invalid)?;
    require_updated_primary("take part in a join or part")?;
    let local = require_origin()?;
    require_trusted("add or remove a node")?;
    match request {
        Request::Describe => json(describe(&local)),
        Request::Inventory => json(contents::inventory()),
        Request::Schema => json(contents::dump_schema()),
        Request::WriteSets => json(write_sets::state()),
        Request::ReceiveToken {
            write_set,
            number,
            giver,
        } => {
            let token = Token {
                number,
                holder: local.node_id,
                giver,
            };
            json(tokens::receive(Move::bare(write_set, token), local.node_id).map_err(Report::from))
        }
        Request::Sequences => json(contents::sequence_values()),
        Request::ViewRows { view, block } => json(views::rows(&view, block)),
        Request::LargeObjects { after } => json(transfer::batch(after)),
        Request::LargeObjectChunk { oid, from } => json(transfer::chunk(oid, from)),
        Request::LargeObjectDigests { after } => json(switch_large_objects::digests(after)),
        Request::ReplicateLargeObjects { set } => json(switch_large_objects::switch(set.as_deref())),
        Request::AdoptLargeObjects { oids } => json(switch_large_objects::adopt(&oids)),
        Request::Reserve { applicant, dsn } => {
            require_reachable(&applicant, &dsn, &local)?;
            dormancy::explain::require_joinable()?;
            horizon::note_finished()?;
            json(reserve(&applicant))
        }
        Request::CheckTerms { terms } => json(terms::require_possible(&terms)),
        Request::MeetTerm { name, term } => {
            describe(&local)?.require_turn(&name)?;
            json(terms::meet(&name, &term))
        }
        Request::TakeTurn { applicant } => json(take_turn(&applicant, &local)),
        Request::YieldTurn { name } => json(joins::set_turn(&name, false).map_err(Report::from)),
        Request::Confirm { name } => json(confirm(&local, &name)),
        Request::Release { name } => json(release(&name)),
        Request::Subscribe { group, sets } => json(subscribe(&local, &group, &sets)),
        Request::Unsubscribe { group } => json(unsubscribe(&local, &group)),
        Request::Flush => json(horizon::flush()),
        Request::Marker => json(sync_event::sync_event()),
        Request::Await { group, lsn } => json(await_marker(&group, lsn)),
        Request::Fence { closed } => json(fence(&local, closed)),
        Request::Writers { among } => json(writers(among)),
        Request::AdvanceSequences { values, cycling } => {
            json(move_clients::advance_sequences(values, cycling))
        }
        Request::AcceptClients { from } => json(move_clients::accept(from)),
        Request::CyclingSequences { unless_joined } => json(move_clients::cycling_sequences(unless_joined)),
        Request::ResidencyRules => json(Ok(residency::rules())),
        Request::Partner { group, step } => json(private_rows::serve(group, step)),
        Request::HasJoinedThrough { group } => json(Ok(
            join_state::read()?.is_some_and(|join| join.groups.first() == Some(&group))
        )),
        Request::Retire { group } => json(retire::retire(&group, &local)),
        Request::Detach { uid } => json(retire::detach(&uid)),
        Request::Resync {
            uid,
            source,
            lsn,
            tables,
        } => json(retire::resync(&uid, &source, lsn, &tables)),
        Request::IncompleteCopies { uid } => json(retire::hasty_copies(&uid)),
        Request::Forget { uid } => json(retire::forget(&uid)),
        Request::Purge { uid } => json(change(
            "DELETE FROM ha.parted_nodes WHERE node_uid = $1::uuid",
            &uid,
        )),
        Request::Isolate => json(retire::isolate(&local)),
        Request::Cancel { force } => json(cancel(&local, force)),
    }
}

fn change(sql: &str, argument: &str) -> SqlResult<()> {
    spi::execute(sql, &[argument.into()])?;
    Ok(())
}

fn describe(local: &Node) -> SqlResult<Description> {
    let mut stored: Description = contents::query(include_str!("describe.sql"))?;
    // An error may quote a private row. A node that is joining has none.
    let join = join_state::read()?;
    if residency::has_rules() && !join.as_ref().is_some_and(|join| join.step.is_joining()) {
        for error in stored
            .providers
            .iter_mut()
            .filter_map(|provider| provider.last_error.as_mut())
        {
            *error = format!("see ha.status_subscriptions in group \"{}\"", local.group_name);
        }
    }
    Ok(Description {
        group: local.as_group(),
        server_version: server::version_number(),
        has_write_sets: !write_sets::latest().is_empty(),
        // JSON cannot carry all text of other encodings.
        dumps_schema: server::encoding() == "UTF8",
        moved_to: move_clients::moved_to(),
        capacity: capacity::read()?,
        is_stalled: join.is_some_and(|join| join.is_stalled()),
        is_dormant: state() == State::Dormant,
        is_awake: state() == State::Awake,
        is_reverting: dormancy::is_reverting()?,
        suspended_by: ddl_log::suspended_by(),
        ddl_position: Some(ddl_log::position()),
        choices: choices::get().unwrap_or_default(),
        local_unlogged: choices::local_unlogged()?,
        awaits_clients: choices::awaits_clients(),
        applied_until: horizon::applied_until()?,
        finished: horizon::finished(),
        ..stored
    })
}

fn require_reachable(applicant: &Applicant, dsn: &str, local: &Node) -> SqlResult<()> {
    let context = format!(
        "group \"{}\" cannot reach the new node through local_dsn",
        local.group_name
    );
    let found = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)
        .and_then(|mut peer| {
            peer.query(
                "SELECT system_identifier::text, (SELECT extversion FROM pg_catalog.pg_extension WHERE extname = 'pg_ha') \
                   FROM pg_catalog.pg_control_system()",
                &[],
            )
        })
        .map_err(|error| Report::from(error).prefixed(&context))?;
    if let Some([Some(identifier), catalog]) = found.first().map(Vec::as_slice)
        && *identifier == applicant.system_identifier
    {
        // The handshake would refuse it only after its copy.
        return Ok(require_node_release(
            &applicant.name,
            catalog.as_deref().unwrap_or_default(),
        )?);
    }
    Err(report!(ERRCODE_INVALID_PARAMETER_VALUE, context)
        .detail("From there, the connection string leads to another server.")
        .hint("Pass an address that is valid on all nodes."))
}

/// Reserves an applicant's name and id. An applicant's earlier reservation is replaced: its transaction may have been
/// lost in a crash.
fn reserve(applicant: &Applicant) -> SqlResult<bool> {
    let Applicant {
        name,
        id,
        system_identifier,
        dsn,
        ..
    } = applicant;
    options::node_name(name)?;
    options::node_id(*id)?;
    catalog::lock()?;
    let known = catalog::all()?;
    let reserved = joins::all()?;
    if known
        .iter()
        .any(|node| node.node_name == *name || node.group_name == *name)
        || reserved
            .iter()
            .any(|other| other.name == *name && other.system_identifier != *system_identifier)
    {
        return Err(report!(ERRCODE_DUPLICATE_OBJECT, "node name \"{name}\" is already in use")
            .detail("The cluster has a node or group of that name, or one is joining.")
            .hint("Pass another name. If that node is gone for good, remove it with ha.node_part(..., force => true)."));
    }
    if known.iter().any(|node| node.node_id == *id)
        || reserved
            .iter()
            .any(|other| other.name != *name && other.id == *id)
    {
        return Ok(false);
    }
    joins::reserve(name, *id, system_identifier)?;
    joins::set_dsn(name, dsn.as_deref())?;
    Ok(true)
}

fn confirm(local: &Node, name: &str) -> SqlResult<()> {
    catalog::lock()?;
    bgworker::with_latest_snapshot(|| describe(local))?.require_turn(name)?;
    joins::set_dsn(name, None)
}

fn release(name: &str) -> SqlResult<()> {
    catalog::lock()?;
    joins::delete(name)?;
    terms::conclude()?;
    dormancy::keep_if_shared()
}

fn take_turn(applicant: &Applicant, local: &Node) -> SqlResult<Option<String>> {
    // This group may have joined after the applicant made its reservations.
    if !reserve(applicant)? {
        return Err(report!(
            ERRCODE_DUPLICATE_OBJECT,
            "node id {} is already in use",
            applicant.id
        )
        .detail("Another node has taken it since the join began.")
        .hint("Cancel the join with ha.node_join_cancel(), and start it again."));
    }
    let reason = spi::read_one(
        "SELECT format('waiting until node \"%s\" has joined', node_name) FROM ha.joins \
          WHERE has_turn AND node_name <> $1::name \
          UNION ALL \
         SELECT format('waiting until node \"%s\" has parted', p.node_name) \
           FROM ha.parted_nodes p JOIN ha.node_catalog USING (node_uid) \
          UNION ALL \
         SELECT format('waiting for node \"%s\", which is %s', $2, state) FROM ha.join_state WHERE step <> 'done'",
        &[applicant.name.as_str().into(), local.node_name.as_str().into()],
        |row| row.get::<String>(1),
    )?;
    if reason.is_none() {
        joins::set_turn(&applicant.name, true)?;
        horizon::request_watermark();
    }
    Ok(reason)
}

/// The subscription to a group.
pub(super) fn subscription_to(group: &str) -> SqlResult<Option<Subscription>> {
    let nodes = catalog::all()?;
    let is_provider = |subscription: &Subscription| {
        let mut providers = nodes
            .iter()
            .filter(|node| node.node_id == subscription.provider_node_id);
        providers.any(|node| node.group_name == group)
    };
    Ok(subscriptions::all()?.into_iter().find(is_provider))
}

/// Subscriptions are made and dropped on request only for the node that is joining.
fn subscribe(local: &Node, group: &str, sets: &[String]) -> SqlResult<()> {
    describe(local)?.require_turn(group)?;
    if subscription_to(group)?.is_none() {
        join::subscribe(
            &mut GroupConnection::connect(&catalog::all()?, group)?,
            sets,
            false,
            true,
        )?;
        // That may have waited for running transactions, and the join may have been canceled meanwhile.
        describe(local)?.require_turn(group)?;
    }
    Ok(())
}

fn unsubscribe(local: &Node, group: &str) -> SqlResult<()> {
    describe(local)?.require_turn(group)?;
    if let Some(subscription) = subscription_to(group)? {
        alter::sub_drop(&subscription.name, false)?;
    }
    Ok(())
}

fn await_marker(group: &str, lsn: u64) -> SqlResult<bool> {
    let founder = catalog::all()?
        .into_iter()
        .find(|node| node.group_name == group && node.is_origin());
    let name = founder.map_or(group.to_owned(), |node| node.node_name);
    sync_event::wait_for_sync_event(&name, lsn, Some(AWAIT))
}

fn fence(local: &Node, closed: bool) -> SqlResult<()> {
    match (join_state::lock()?, closed) {
        (None | Some(Step::Done), true) => join_state::set_step(local.node_id, Step::Drain)?,
        (Some(Step::Drain), false) => join_state::set_step(local.node_id, Step::Done)?,
        _ => {}
    }
    Ok(())
}

/// A statement locks its table before it passes the write gate, and may get a transaction id much later. A transaction
/// changes its name when it is prepared, so those are always included.
fn writers(among: Option<Vec<String>>) -> SqlResult<Vec<String>> {
    Ok(spi::read(
        "SELECT DISTINCT l.virtualtransaction FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid) \
          WHERE CASE l.locktype \
                WHEN 'relation' THEN l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
                     AND l.mode NOT IN ('AccessShareLock', 'RowShareLock', 'ShareUpdateExclusiveLock') \
                WHEN 'transactionid' THEN a.datname = current_database() END \
            AND (l.pid IS NULL OR a.backend_type !~ '^(pg_ha |autovacuum)' \
                                  AND coalesce(l.virtualtransaction = ANY ($1), true))",
        &[among.into()],
        |row| row.get(1),
    )?)
}

fn cancel(local: &Node, force: bool) -> SqlResult<bool> {
    if join_state::read()?.is_some_and(|join| join.step.is_joining()) {
        // Its transaction may hold the lock.
        terminate_worker();
    }
    match join_state::lock()? {
        Some(Step::Erase) => return Ok(true),
        Some(step) if step.is_joining() || step.is_canceling() => {}
        _ => return Ok(false),
    }
    join_state::set_step(local.node_id, if force { Step::Abandon } else { Step::Withdraw })?;
    xact::after_commit(terminate_worker);
    Ok(true)
}

/// Its step may take hours. The supervisor starts another worker.
fn terminate_worker() {
    if let Some(database) = shmem::database() {
        latch::terminate(database.join_worker_pid.load(Acquire));
    }
}

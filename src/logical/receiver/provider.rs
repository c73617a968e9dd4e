//! Provider discovery: finds the primary of the provider's group and checks that its WAL continues what is applied
//! here.
//!
//! A subscription is to a group. Its stream resumes from whichever member is primary, in the slot of the same name. On
//! each connection the subscriber stores the group's members, epoch and timeline history, so that it can find the next
//! primary. It never continues across a gap: a primary whose timeline forked before the applied position is rejected.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pg_ha_model::group::passwords;
use pg_ha_model::{Conninfo, Lsn};
use pg_ha_replication::apply::timeline_history::TimelineHistory;
use pgrx::prelude::*;

use super::{StreamEnd, mask_secrets};
use crate::guc;
use crate::logical::catalog::worker_config::{self, PlannedSubscription};
use crate::logical::catalog::{join_state, subscription_tables, subscriptions};
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::local::require_local_node;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::find_primary::{self, FindPrimaryError};
use crate::node::peer::handshake::{self, Request, Response};
use crate::pg::bgworker::read;
use crate::pg::error::Report;
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::walreceiver::{Connection, StreamError};
use crate::pg::{bgworker, latch};
use crate::shmem::{self, layout};

/// How long one member may take to answer while others may be primary.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to keep searching a group without a primary, which is probably electing one.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
/// The pause between searches.
const PAUSE: Duration = Duration::from_millis(100);

/// Connects to the primary of the provider's group, for a stream that starts at `start`.
pub(super) fn connect(
    shared: &layout::Subscription,
    subscription: &PlannedSubscription,
    start: u64,
) -> Result<Connection, StreamEnd> {
    let members = read(|| members(subscription)).map_err(StreamEnd::Catalog)?;
    let (mut dsn, response) = match members.len() {
        0 | 1 => (subscription.dsn.clone(), None),
        _ => find(shared, subscription, &members).map(|(dsn, answer)| (dsn, Some(answer)))?,
    };
    // As native logical replication does: it is what synchronous_standby_names knows the subscription by, unless the
    // connection string says otherwise.
    // A stream confirms the commits of other databases without having them, so it must not pass for one of theirs.
    let application_name = match shmem::databases::own_registration() {
        Some(further) => format!("{}_{}", further.name, subscription.name),
        None => subscription.name.clone(),
    };
    let open = |dsn: &str| {
        Connection::open_promptly(dsn, &application_name, subscription.compression()).map_err(|error| {
            shared.contact.note_attempt(false);
            match error {
                StreamError::Rejected(_) => StreamEnd::Rejected(mask_secrets(dsn, &error)),
                _ => StreamEnd::Unreachable(mask_secrets(dsn, &error)),
            }
        })
    };
    let mut connection = open(&dsn)?;
    let mut answer = match response {
        Some(answer) => answer,
        None => identify(&dsn, &mut connection)?,
    };
    // The only member that is known here may know others, one of which has taken over.
    if answer
        .standing
        .as_ref()
        .is_some_and(|standing| !standing.accepts_writes)
        && answer.members().len() > 1
    {
        (dsn, answer) = find(shared, subscription, &members)?;
        connection = open(&dsn)?;
    }
    let accepts_writes = answer
        .standing
        .as_ref()
        .is_none_or(|standing| standing.accepts_writes);
    shared.contact.note_attempt(accepts_writes);
    refuse_if_parted(&answer)?;
    check(subscription, &answer, start)?;
    if answer
        .node
        .as_ref()
        .is_some_and(|node| passwords::is_concealed(&node.dsn))
        && let Err(report) = return_password(&dsn)
    {
        report.log_as("pg_ha could not give the provider the nodes' password");
    }
    if read(|| record_provider(subscription, &dsn, &answer)).map_err(StreamEnd::Catalog)? {
        // Tablesync and retry workers read the provider's address when they start.
        shmem::catalog_changed();
    }
    if let Some(standing) = &answer.standing {
        shared.peer.set_epoch(standing.current_epoch());
    }
    if let Some(node) = &answer.node {
        let known = read(catalog::all).map_err(StreamEnd::Catalog)?;
        let id = match handshake::rival(&known, node) {
            Some(_) => subscription.provider_node,
            None => node.node_id,
        };
        shared.provider_node.store(id.unsigned_abs(), Ordering::Relaxed);
    }
    if let Some(threshold) = guc::early_apply_threshold().filter(|_| subscription.allows_early_apply()) {
        stream_from(&dsn, &mut connection, threshold)?;
    }
    if !subscription.apply_delay.is_zero() {
        let announce = "SELECT pg_catalog.set_config('ha.subscriber_is_delayed', 'on', false)";
        connection
            .query(announce, 1)
            .map_err(|error| StreamEnd::Refused(mask_secrets(&dsn, &error)))?;
    }
    Ok(connection)
}

/// Tells a provider that has lost its state directory of the local group's members, and so of the nodes' password.
fn return_password(dsn: &str) -> Result<(), Report> {
    let local = read(require_local_node)?;
    let mut nodes = read(catalog::all)?;
    nodes.retain(|node| node.group_name == local.group_name);
    let request = Request {
        from: Some(local.node_uid),
        nodes,
        ..Request::default()
    };
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    handshake::ask(&mut peer, &request).map(drop)
}

/// Has the walsender stream transactions from this size on. It would otherwise hold back what could be applied early.
fn stream_from(dsn: &str, connection: &mut Connection, bytes: u64) -> Result<(), StreamEnd> {
    let lower = format!(
        "SELECT pg_catalog.set_config(name, GREATEST({0}, min_val::bigint)::text, false) FROM pg_catalog.pg_settings \
          WHERE name = 'logical_decoding_work_mem' AND setting::bigint > {0}",
        bytes / 1024
    );
    connection
        .query(&lower, 1)
        .map_err(|error| StreamEnd::Refused(mask_secrets(dsn, &error)))?;
    Ok(())
}

/// The members of the provider's group that have data.
fn members(subscription: &PlannedSubscription) -> Result<Vec<Node>, crate::pg::spi::Error> {
    catalog::group_of(|node| node.node_id == subscription.provider_node)
}

/// What a new connection has found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Probed {
    /// The current provider accepts writes.
    Answers,
    /// Another member of its group does.
    Moved,
    NoPrimary,
}

pub(super) fn probe(subscription: &PlannedSubscription) -> Probed {
    let (Ok(members), Ok(Some(now))) = (
        read(|| members(subscription)),
        read(|| worker_config::subscriptions(Some(subscription.id))).map(|mut found| found.pop()),
    ) else {
        return Probed::NoPrimary;
    };
    let search = || {
        find_primary::provider(
            &now.dsn,
            &members,
            now.epoch,
            InterruptMode::Interruptible,
            MEMBER_TIMEOUT,
        )
    };
    let Ok(Ok(found)) = bgworker::catch(search) else {
        return Probed::NoPrimary;
    };
    let name = found.response.node.map(|node| node.node_name);
    if members.len() > 1 && name.is_some() && name != now.present_node {
        Probed::Moved
    } else {
        Probed::Answers
    }
}

fn find(
    shared: &layout::Subscription,
    subscription: &PlannedSubscription,
    members: &[Node],
) -> Result<(String, Response), StreamEnd> {
    let since = Instant::now();
    loop {
        let search = || {
            let (first, past) = (&subscription.dsn, subscription.epoch);
            find_primary::provider(first, members, past, InterruptMode::Interruptible, MEMBER_TIMEOUT)
        };
        let found = bgworker::catch(search).map_err(|caught| StreamEnd::Lost(caught.into()))?;
        shared.contact.note_attempt(found.is_ok());
        match found {
            Ok(found) => return Ok((found.dsn, found.response)),
            Err(error @ FindPrimaryError::NoPrimary(_)) if since.elapsed() >= ELECTION_WAIT => {
                return Err(StreamEnd::NoPrimary(error.to_string()));
            }
            Err(FindPrimaryError::Unreachable(error)) => {
                return Err(StreamEnd::Unreachable(
                    error.with_code(PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE),
                ));
            }
            Err(FindPrimaryError::Rejected(error)) => {
                return Err(StreamEnd::Rejected(
                    error.with_code(PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE),
                ));
            }
            Err(FindPrimaryError::NoPrimary(_)) => latch::wait(PAUSE),
        }
        bgworker::handle_interrupts(0);
    }
}

/// Asks the server at the other end of a replication connection for its identity and state.
fn identify(dsn: &str, connection: &mut Connection) -> Result<Response, StreamEnd> {
    let question = handshake::probe_sql();
    let rows = connection
        .query(&question, 1)
        .map_err(|error| StreamEnd::Refused(mask_secrets(dsn, &error)))?;
    let text = rows.value().unwrap_or_default();
    handshake::parse_response(&text).map_err(StreamEnd::Refused)
}

/// Ends the stream, and local writes, if the provider says that this group was parted.
fn refuse_if_parted(answer: &Response) -> Result<(), StreamEnd> {
    let is_parted =
        |local: &layout::LocalNode| answer.parted.iter().any(|uid| uid == local.origin_uid.as_str());
    let Some(local) = shmem::local_node().filter(is_parted) else {
        return Ok(());
    };
    read(|| join_state::note_parted(local.origin_id.cast_signed())).map_err(StreamEnd::Catalog)?;
    Err(StreamEnd::Refused(handshake::parted_error(
        local.group_name.as_str(),
    )))
}

/// Rejects a server that is not primary, or whose WAL lacks changes that are applied here.
fn check(subscription: &PlannedSubscription, answer: &Response, start: u64) -> Result<(), StreamEnd> {
    let (Some(node), Some(standing)) = (&answer.node, &answer.standing) else {
        return Ok(());
    };
    if !standing.accepts_writes {
        let refused = format!("node \"{}\" does not accept writes", node.node_name);
        return Err(StreamEnd::NoPrimary(refused));
    }
    match fork_point(subscription, &standing.lineage) {
        Some((known, fork)) if Lsn(start) > fork => Err(StreamEnd::Forked {
            node: node.node_name.clone(),
            applied: Lsn(start),
            timeline: known.current().0,
            fork,
        }),
        _ => Ok(()),
    }
}

/// The timeline history of the WAL applied here, and the LSN at which `theirs` forked from it.
fn fork_point(subscription: &PlannedSubscription, theirs: &str) -> Option<(TimelineHistory, Lsn)> {
    let parse = |text: &str| text.parse::<TimelineHistory>().ok();
    let known = subscription.timeline_history.as_deref().and_then(parse)?;
    let fork = known.fork(&parse(theirs)?)?;
    Some((known, fork))
}

/// Records the current provider and its group's members, before the first change is applied. Returns true if other
/// workers must reload the catalogs.
fn record_provider(subscription: &PlannedSubscription, dsn: &str, answer: &Response) -> Result<bool, Report> {
    let (Some(node), Some(standing)) = (&answer.node, &answer.standing) else {
        return Ok(false);
    };
    if let Err(report) = handshake::merge_group(&answer.nodes, Some(node)) {
        // The stream does not depend on it.
        report.log();
    }
    let present = subscriptions::CurrentProvider {
        node: node.node_name.clone(),
        dsn: (!same_server(dsn, &subscription.given_dsn)).then(|| dsn.to_owned()),
        epoch: standing.current_epoch(),
        timeline_history: standing.lineage.clone(),
    };
    if !subscriptions::set_current_provider(subscription.id, &subscription.given_dsn, &present)? {
        return Ok(false);
    }
    let mut changes = false;
    if let Some((_, fork)) = fork_point(subscription, &standing.lineage) {
        let copied = subscription_tables::copy_again_beyond(subscription.id, fork.0)?;
        changes = !copied.is_empty();
        let names = |again: bool| {
            let names = copied.iter().filter(|(_, copies)| *copies == again);
            names
                .map(|(name, _)| name.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        };
        let (again, kept) = (names(true), names(false));
        let (name, node) = (&subscription.name, &present.node);
        if !again.is_empty() {
            log!(
                "pg_ha subscription \"{name}\" resynchronizes tables that were copied from beyond the fork \
                 point of new primary \"{node}\": {again}"
            );
        }
        if !kept.is_empty() {
            let message = format!(
                "rows that new primary \"{node}\" lacks may remain in tables that were copied without \
                 truncation: {kept}"
            );
            log!("pg_ha subscription \"{name}\": {message}");
            events::record(
                "copy_beyond_failover",
                Severity::Warning,
                &format!("subscription \"{name}\": {message}"),
                serde_json::json!({ "subscription": name, "tables": kept }),
            );
        }
    }
    let moved = subscription
        .present_node
        .as_ref()
        .is_some_and(|before| *before != present.node);
    if moved {
        let (name, node) = (subscription.name.clone(), present.node);
        log!("pg_ha subscription \"{name}\" follows its provider's group to node \"{node}\"");
        events::record(
            "subscription_moved",
            Severity::Info,
            &format!("subscription \"{name}\" follows its provider's group to node \"{node}\""),
            serde_json::json!({ "subscription": name, "provider": node }),
        );
    }
    Ok(changes || moved)
}

fn same_server(one: &str, other: &str) -> bool {
    match (Conninfo::parse(one), Conninfo::parse(other)) {
        (Ok(one), Ok(other)) => ["host", "hostaddr", "port"]
            .iter()
            .all(|key| one.get(key) == other.get(key)),
        _ => one == other,
    }
}

//! The watch: one thread for each address, which asks that member for its view of the group, as some client's role.
//!
//! It keeps a session on each standby while there are clients. The primary's connections are scarce and its backends report
//! anyway, so it is asked only in doubt, and through a free backend whether it is crowded.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pg_ha_routing::discovery::{Endpoint, Fault};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::{self, HEADER};

use super::check_connection::{self, CheckConnection};
use super::fault;
use super::identity::Identity;
use super::state::Standalone;
use crate::host::lock;
use crate::proxy::backend::Backend;
use crate::proxy::connection::Received;
use crate::proxy::dial::closed;
use crate::proxy::mail::{Eviction, Mail};
use crate::proxy::shared::Shared;

/// Between two questions, and after a failure: while a client has no primary, and otherwise. A shared listener must hear of
/// a switchover within a second.
const URGENT_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];
const PAUSES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(2)];
/// A member that is silent for this long counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A session outlasts its role's clients by this time. DROP DATABASE waits five seconds for it.
const LINGER: Duration = Duration::from_millis(2500);
/// Without a client, a health check has an address probed this often at most.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Between two questions through a free backend, and how long a crowded server counts as such after its last view.
const CROWDING_INTERVAL: Duration = Duration::from_millis(500);
const MAX_MESSAGE: usize = 256 << 10;

/// A session with a member.
struct Session {
    backend: Box<Backend>,
    identity: Arc<Identity>,
    claimed_at: u64,
}

struct Plan {
    /// Clients are there, and it is not their undoubted primary.
    is_wanted: bool,
    is_spared: bool,
    is_urgent: bool,
    /// A login that this member has not refused.
    identity: Option<Arc<Identity>>,
    must_probe: bool,
    wakes: u64,
    outages: u64,
}

/// None if the address is no longer a member's.
fn plan(standalone: &Standalone, endpoint: &Endpoint) -> Option<Plan> {
    let (mut state, now) = (lock(&standalone.state), standalone.shared.now());
    if !state.discovery.endpoints().contains(endpoint) {
        state.watched.remove(endpoint);
        state.logged.remove(endpoint);
        return None;
    }
    let mut accepted = state.identities().to_vec();
    accepted.retain(|identity| identity.is_accepted());
    let is_spared = accepted
        .iter()
        .any(|it| state.discovery.is_spared(endpoint, &it.database, now));
    let must_probe = state
        .discovery
        .last_attempt(endpoint)
        .is_none_or(|(at, is_down)| {
            is_down || (state.health_asked_at > at && now >= at + micros(PROBE_INTERVAL))
        });
    Some(Plan {
        is_wanted: !(is_spared || accepted.is_empty()),
        is_spared,
        is_urgent: !state.is_settled(),
        identity: accepted
            .into_iter()
            .find(|it| it.may_ask(endpoint, state.outages, state.is_in_outage, now)),
        must_probe: must_probe && !is_spared,
        wakes: state.wakes,
        outages: state.outages,
    })
}

pub(super) fn run(standalone: &Standalone, endpoint: &Endpoint) {
    let mut session: Option<Session> = None;
    let mut next_loan = 0;
    while let Some(mut plan) = plan(standalone, endpoint) {
        let now = standalone.shared.now();
        let is_over = |session: &mut Session| {
            if session.identity.is_claimed() {
                session.claimed_at = now;
            }
            plan.is_spared || now >= session.claimed_at + micros(LINGER)
        };
        if let Some(mut over) = session.take_if(is_over) {
            over.backend.terminate();
        }
        let is_well = match (&mut session, plan.identity.take()) {
            (Some(_), _) if !plan.is_wanted => true,
            (Some(open), _) => {
                let result = ask(standalone, endpoint, &mut open.backend);
                session.take_if(|_| result != Some(true));
                // A session that was merely ended is replaced at once.
                let Some(is_well) = result else { continue };
                is_well
            }
            (None, Some(identity)) if plan.is_wanted => {
                session = open(standalone, endpoint, identity, &plan);
                session.is_some()
            }
            (None, _) => !plan.must_probe || probe(standalone, endpoint),
        };
        let member = follow_crowding(standalone, endpoint);
        if let Some(node) = member.filter(|_| session.is_none() && now >= next_loan) {
            next_loan = now + micros(CROWDING_INTERVAL);
            ask_free_backend(standalone, endpoint, node);
        }
        let pause = if plan.is_urgent { URGENT_PAUSES } else { PAUSES }[usize::from(!is_well)];
        let waited = standalone
            .woken
            .wait_timeout_while(lock(&standalone.state), pause, |state| state.wakes == plan.wakes);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }
}

/// Tells the pools if the member at this address is crowded. Returns its id.
fn follow_crowding(standalone: &Standalone, endpoint: &Endpoint) -> Option<u32> {
    let (node, is_crowded) = lock(&standalone.state).discovery.crowding(endpoint)?;
    if is_crowded {
        let until = standalone.shared.now() + micros(CROWDING_INTERVAL);
        standalone
            .shared
            .with_state(|state| state.pools.note_crowded(node, until));
    }
    Some(node)
}

/// A router whose clients are idle would never hear that others need the connections of its free backends. A silent server
/// must not hold up the watch, so the question has its own thread.
fn ask_free_backend(standalone: &Standalone, endpoint: &Endpoint, node: u32) {
    let now = standalone.shared.now();
    let Some((mut backend, loan)) = standalone.shared.with_state(|state| state.pools.lend(node, now)) else {
        return;
    };
    let endpoint = endpoint.clone();
    standalone.spawn(move |standalone| {
        let shared = &standalone.shared;
        let is_alive = sync_free_backend(&mut backend, shared).is_some();
        if let Some(view) = backend.link.server_report.take().and_then(|report| report.view) {
            // Its group was checked as it started.
            _ = standalone.update(|state, now| state.discovery.note_view(None, view, now));
            follow_crowding(standalone, &endpoint);
        }
        if backend.link.is_terminated {
            shared.broadcast(|| {
                Mail::Evict(Eviction::Backend {
                    pool: backend.pool,
                    last_user: backend.last_user,
                })
            });
        }
        shared.with_state(|state| {
            state
                .pools
                .end_loan(loan, is_alive.then_some(backend), shared.now())
        });
    });
}

/// None if the backend is of no further use.
fn sync_free_backend(backend: &mut Backend, shared: &Shared) -> Option<()> {
    backend.detach(shared.registries()).ok()?;
    backend
        .connection
        .socket()
        .set_read_timeout(Some(ANSWER_TIMEOUT))
        .ok()?;
    let is_clean = exchange(backend)? && backend.connection.input.is_empty();
    backend
        .connection
        .socket()
        .set_nonblocking(true)
        .ok()
        .filter(|()| is_clean)
}

/// Returns whether a server answers.
pub(super) fn probe(standalone: &Standalone, endpoint: &Endpoint) -> bool {
    let member = lock(&standalone.state).discovery.member_at(endpoint);
    let result = fault::probe(&member).map_err(|fault| standalone.note_fault(endpoint, fault));
    if result.is_ok() {
        standalone.update(|state, now| state.discovery.note_open(endpoint, now));
    }
    result.is_ok()
}

fn open(
    standalone: &Standalone,
    endpoint: &Endpoint,
    identity: Arc<Identity>,
    plan: &Plan,
) -> Option<Session> {
    let began = standalone.shared.now();
    let CheckConnection { backend, report, .. } =
        check_connection::open(&identity, standalone, endpoint, false)
            .inspect_err(|error| {
                check_connection::note_refusal(&identity, standalone, endpoint, error, plan.outages, began)
            })
            .ok()?;
    // The session could take the last connection that the role's own clients are waiting for.
    let is_limited = report
        .state
        .login
        .is_some_and(|it| it.role_limit.or(it.database_limit).is_some());
    if is_limited && !backend.link.is_standby() {
        backend.close();
        return None;
    }
    let socket = backend.connection.socket();
    socket
        .set_nonblocking(false)
        .and_then(|()| socket.set_read_timeout(Some(ANSWER_TIMEOUT)))
        .ok()?;
    Some(Session {
        backend,
        identity,
        claimed_at: began,
    })
}

/// Returns whether the member has answered. None means that the session has ended.
fn ask(standalone: &Standalone, endpoint: &Endpoint, backend: &mut Backend) -> Option<bool> {
    let has_answered = exchange(backend)?;
    let noted = match backend.link.server_report.take().filter(|_| has_answered) {
        Some(report) => standalone.note_answer(endpoint, Some(&report)),
        None => Err((Fault::Down, closed())),
    };
    Some(
        noted
            .map_err(|fault| standalone.note_fault(endpoint, fault))
            .is_ok(),
    )
}

/// Sends a Sync, which leaves any new report in the link. Returns whether an answer came; None if the session has ended.
fn exchange(backend: &mut Backend) -> Option<bool> {
    let connection = &mut backend.connection;
    connection.send(b"S\0\0\0\x04").ok()?;
    loop {
        let Some((tag, body)) = wire::message(&connection.input, MAX_MESSAGE).ok()? else {
            match connection.fill_blocking() {
                Received::Bytes(_) => continue,
                Received::Nothing => return Some(false),
                Received::Closed => return None,
            }
        };
        if tag == b'S' {
            backend.link.note_parameter(body).ok()?;
        }
        connection.consume(HEADER + body.len());
        if tag == b'Z' {
            backend.link.tags.note_ready();
            return Some(true);
        }
    }
}

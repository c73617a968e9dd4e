//! The watch: one thread for each address, which asks that member for its view of the group, as some client's role.
//!
//! It keeps a session on each standby while there are clients. The primary's connections are scarce and its backends report
//! anyway, so it is asked only in doubt.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use pg_ha_router_api::standalone::ServerReport;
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
            .find(|it| it.may_ask(endpoint, state.outages, now)),
        must_probe: must_probe && !is_spared,
        wakes: state.wakes,
        outages: state.outages,
    })
}

pub(super) fn run(standalone: &Standalone, endpoint: &Endpoint) {
    let mut session: Option<Session> = None;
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
        let pause = if plan.is_urgent { URGENT_PAUSES } else { PAUSES }[usize::from(!is_well)];
        let waited = standalone
            .woken
            .wait_timeout_while(lock(&standalone.state), pause, |state| state.wakes == plan.wakes);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }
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
    let noted = match exchange(backend)? {
        Some(report) => standalone.note_answer(endpoint, Some(&report)),
        None => Err((Fault::Down, closed())),
    };
    Some(
        noted
            .map_err(|fault| standalone.note_fault(endpoint, fault))
            .is_ok(),
    )
}

/// Each ReadyForQuery brings a report. The inner None stands for silence.
fn exchange(backend: &mut Backend) -> Option<Option<Box<ServerReport>>> {
    let connection = &mut backend.connection;
    connection.send(b"S\0\0\0\x04").ok()?;
    loop {
        let Some((tag, body)) = wire::message(&connection.input, MAX_MESSAGE).ok()? else {
            match connection.fill_blocking() {
                Received::Bytes(_) => continue,
                Received::Nothing => return Some(None),
                Received::Closed => return None,
            }
        };
        if tag == b'S' {
            backend.link.note_parameter(body).ok()?;
        }
        connection.consume(HEADER + body.len());
        if tag == b'Z' {
            backend.link.note_ready();
            return Some(backend.link.server_report.take());
        }
    }
}

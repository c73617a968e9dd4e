//! Eviction: the ways in which an administrator or a timeout ends a client that may have no backend.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict, Method, Secret};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::{Client, End};
use crate::proxy::event_loop::EventLoop;
use crate::proxy::shared::{ClientEvent, Eviction};

/// How long a closing router lets a client read its last reply.
const REPLY_TIME: Duration = Duration::from_millis(100);

/// The grounds on which a client was admitted.
pub(in crate::proxy) struct Admission {
    question: LoginQuestion,
    /// The stored password that it has proved to know, if it had to.
    secret: Option<Secret>,
    pub(super) is_connect_unchecked: bool,
    /// Its verdict may be used again, so the server is no standby and counts its changes.
    pub(super) is_reusable: bool,
    pub(super) time: u64,
    is_rechecking: bool,
}

impl Admission {
    pub(in crate::proxy) fn new(question: LoginQuestion, verdict: &LoginVerdict, now: u64) -> Admission {
        let has_proved = matches!(verdict.method, Method::Password | Method::Md5 | Method::Scram);
        Admission {
            question,
            secret: has_proved.then(|| verdict.secret.clone()),
            is_connect_unchecked: verdict.is_connect_unchecked,
            is_reusable: verdict.reusable_until.is_some(),
            time: now,
            is_rechecking: false,
        }
    }
}

pub(super) fn terminated() -> SqlError {
    SqlError::new("57P01", "terminating connection due to administrator command")
}

pub(super) fn dismissed() -> SqlError {
    terminated().detail("This member is stopping. No transaction was open; connect again.")
}

impl Client {
    /// What an eviction means for this client.
    pub(in crate::proxy) fn client_event_for(&self, eviction: &Eviction) -> Option<ClientEvent> {
        let id = self.peer.address.id;
        match eviction {
            Eviction::Client(wanted) => (*wanted == id).then_some(ClientEvent::Evict),
            Eviction::Database(name) => {
                let is_meant = name.as_ref().is_none_or(|name| *name == self.pool.database);
                is_meant.then_some(ClientEvent::Evict)
            }
            Eviction::Backend { last_user, .. } if *last_user == id => Some(ClientEvent::Evict),
            Eviction::Backend { pool, .. } => (*pool == self.pool.id).then_some(ClientEvent::Recheck),
        }
    }

    /// Asks the agent whether the client could log in now.
    pub(super) fn recheck(&mut self, context: &EventLoop) {
        if !std::mem::replace(&mut self.admission.is_rechecking, true) {
            let (shared, address) = (Arc::clone(&context.shared), self.peer.address);
            let answer = move |verdict| shared.send(address, ClientEvent::Verdict(Box::new(verdict)));
            context
                .shared
                .host
                .ask(&self.admission.question, Box::new(answer));
        }
    }

    pub(super) fn on_recheck(&mut self, verdict: &LoginVerdict) -> Result<(), End> {
        self.admission.is_rechecking = false;
        let is_refused = match &verdict.method {
            // Other classes mean that the agent could not decide.
            Method::Reject(refusal) => refusal.code.starts_with("28"),
            _ => {
                let secret = self.admission.secret.as_ref();
                verdict.refusal.is_some() || secret.is_some_and(|secret| *secret != verdict.secret)
            }
        };
        if is_refused {
            let detail = "A backend of this role was terminated, and this client's login is no longer valid.";
            return Err(terminated().detail(detail).into());
        }
        Ok(())
    }

    /// Whether its `idle_session_timeout` has passed.
    pub(in crate::proxy) fn has_idled_out(&self, now: u64) -> bool {
        let limit = self.session.preferences.idle_timeout_ms * 1000;
        limit > 0 && now >= self.active_at + limit && self.is_at_rest()
    }

    /// Whether a closing router ends it now. One that has just had a reply gets to read that first.
    pub(in crate::proxy) fn is_dismissed(&self, context: &EventLoop) -> bool {
        context.shared.host.is_closing()
            && context.now >= self.active_at + micros(REPLY_TIME)
            && self.is_at_rest()
    }

    /// Whether it is between two transactions, and neither side has anything on the way.
    fn is_at_rest(&self) -> bool {
        self.session.is_idle()
            && self.wait.is_none()
            && self.welcome.is_none()
            && self.connection.input.is_empty()
            && !self.connection.is_stalled()
    }
}

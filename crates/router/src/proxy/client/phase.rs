//! A client's phase: its login, its requests, or the recovery after the loss of its backend.

use pg_ha_router_api::outcome::Question;
use pg_ha_routing::session::{Link, Recovery};
use pg_ha_routing::verdicts::Stamp;

pub(super) enum Phase {
    /// A backend has yet to check its login.
    Login(Box<Welcome>),
    Serving,
    Recovering(RecoveryStep),
}

impl Phase {
    pub(super) fn is_login(&self) -> bool {
        matches!(self, Phase::Login(_))
    }

    pub(super) fn is_recovering(&self) -> bool {
        matches!(self, Phase::Recovering(_))
    }

    /// Ends the login, if that is the phase.
    pub(super) fn end_login(&mut self) -> Option<Box<Welcome>> {
        match std::mem::replace(self, Phase::Serving) {
            Phase::Login(welcome) => Some(welcome),
            other => {
                *self = other;
                None
            }
        }
    }

    /// Begins a recovery, if one is needed. Takes the link if that needs it.
    pub(super) fn recover(&mut self, recovery: Recovery, link: &mut Link, now: u64) {
        *self = Phase::Recovering(match recovery {
            Recovery::Done => return,
            Recovery::Resend(request) => RecoveryStep::Resend(request),
            Recovery::Ask(question) => RecoveryStep::Ask(Box::new(InDoubtRequest {
                question,
                link: std::mem::take(link),
                since: now,
                is_asking: false,
            })),
        });
    }
}

/// The messages before and after the values of the session's settings.
pub(super) struct Welcome {
    pub(super) head: Vec<u8>,
    pub(super) tail: Vec<u8>,
    /// Only a backend can tell whether the client may log in.
    pub(super) needs_backend: bool,
    /// Read before the backend began its check.
    pub(super) stamp: Option<Stamp>,
}

/// What a client has yet to do after the loss of its backend. Its further requests wait.
pub(super) enum RecoveryStep {
    Ask(Box<InDoubtRequest>),
    Resend(Vec<u8>),
}

pub(super) struct InDoubtRequest {
    pub(super) question: Question,
    /// The lost backend's link.
    pub(super) link: Link,
    pub(super) since: u64,
    pub(super) is_asking: bool,
}

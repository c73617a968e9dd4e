//! A client's phase: its login, its requests, or the recovery after the loss of its backend.

use pg_ha_router_api::outcome::Question;
use pg_ha_routing::session::{Link, Recovery};
use pg_ha_routing::verdicts::Stamp;

pub(super) enum Phase {
    /// A backend has yet to check its login.
    Login(Box<Welcome>),
    Serving,
    Recovering(Sequel),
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

    /// Begins a recovery, if one is needed.
    pub(super) fn recover(&mut self, sequel: Option<Sequel>) {
        if let Some(sequel) = sequel {
            *self = Phase::Recovering(sequel);
        }
    }

    /// Ends the recovery, if that is the phase.
    pub(super) fn end_recovery(&mut self) -> Option<Sequel> {
        match std::mem::replace(self, Phase::Serving) {
            Phase::Recovering(sequel) => Some(sequel),
            other => {
                *self = other;
                None
            }
        }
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
pub(super) enum Sequel {
    Doubt(Box<Doubt>),
    Resend(Vec<u8>),
}

pub(super) struct Doubt {
    pub(super) question: Question,
    /// The lost backend's link.
    pub(super) link: Link,
    pub(super) since: u64,
    pub(super) is_asking: bool,
}

impl Sequel {
    /// Takes the link if it needs it.
    pub(super) fn of(recovery: Recovery, link: &mut Link, now: u64) -> Option<Sequel> {
        match recovery {
            Recovery::Done => None,
            Recovery::Resend(request) => Some(Sequel::Resend(request)),
            Recovery::Ask(question) => Some(Sequel::Doubt(Box::new(Doubt {
                question,
                link: std::mem::take(link),
                since: now,
                is_asking: false,
            }))),
        }
    }
}

//! An admission: the grounds on which a client has logged in.

use std::sync::Arc;

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict};
use pg_ha_routing::login::Grounds;

use super::clear_password::ClearPassword;
use super::peer::Ticket;

pub(super) struct Admission {
    pub(super) question: LoginQuestion,
    pub(super) grounds: Grounds<Arc<ClearPassword>>,
    /// What the authority's [`Verification`](super::authority::Verification) has left to it.
    pub(super) claim: Option<Ticket>,
    pub(super) is_connect_unchecked: bool,
    /// Its verdict may be used again, so the server is no standby and counts its changes.
    pub(super) is_reusable: bool,
    pub(super) time: u64,
}

impl Admission {
    pub(super) fn new(
        question: LoginQuestion,
        verdict: &LoginVerdict,
        password: Option<Arc<ClearPassword>>,
        now: u64,
    ) -> Admission {
        Admission {
            question,
            grounds: Grounds::new(verdict, password),
            claim: None,
            is_connect_unchecked: verdict.is_connect_unchecked,
            is_reusable: verdict.reusable_until.is_some(),
            time: now,
        }
    }
}

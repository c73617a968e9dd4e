//! An admission: the grounds on which a client has logged in, and whether they still hold.

use std::sync::Arc;

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict, Method, Secret};

use super::clear_password::ClearPassword;
use super::standalone::Claim;

/// What a client has proved.
pub(super) enum Proof {
    /// Its address or its certificate was enough.
    Nothing,
    /// It knows this stored password.
    Stored(Secret),
    /// A directory has accepted this password.
    Directory(Arc<ClearPassword>),
}

pub(super) struct Admission {
    pub(super) question: LoginQuestion,
    pub(super) proof: Proof,
    /// Set for the client of a standalone router.
    pub(super) claim: Option<Claim>,
    pub(super) role_id: u32,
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
        let proof = match (&verdict.method, password) {
            (Method::Password | Method::Md5 | Method::Scram, _) => Proof::Stored(verdict.secret.clone()),
            (Method::Directory { .. }, Some(password)) => Proof::Directory(password),
            _ => Proof::Nothing,
        };
        Admission {
            question,
            proof,
            claim: None,
            role_id: verdict.role_id,
            is_connect_unchecked: verdict.is_connect_unchecked,
            is_reusable: verdict.reusable_until.is_some(),
            time: now,
        }
    }

    /// Whether this verdict would not admit the client as the same role, with what it has proved. Only a directory can
    /// tell whether its own password still holds.
    pub(super) fn has_lapsed(&self, verdict: &LoginVerdict) -> bool {
        let is_enough = match (&verdict.method, &self.proof) {
            // Other classes mean that the agent could not decide.
            (Method::Reject(refusal), _) => return refusal.code.starts_with("28"),
            (Method::Trust, _) | (Method::Directory { .. }, Proof::Directory(_)) => true,
            (Method::Password | Method::Md5 | Method::Scram, Proof::Stored(secret)) => {
                *secret == verdict.secret
            }
            _ => false,
        };
        !is_enough || verdict.refusal.is_some() || verdict.role_id != self.role_id
    }
}

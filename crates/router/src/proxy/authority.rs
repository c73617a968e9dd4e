//! The authority: where the verdicts on logins and the topology come from. A member's router has its server's agent. A
//! standalone router asks the members, with its clients' logins.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict};
use pg_ha_router_api::standalone::ServerReport;
use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::startup::Startup;
use pg_ha_routing::wire::SqlError;

use super::admission::Admission;
use super::backend::{Backend, Purpose};
use super::peer::{Address, Ticket};
use crate::host::Host;

pub(super) trait Authority: Send + Sync {
    /// Finds out how a new client must authenticate.
    fn begin_login(
        &self,
        question: &LoginQuestion,
        startup: &Startup,
        client: Address,
    ) -> Result<Begun, SqlError>;

    /// Takes over a login whose client has given its password. None means that the first verdict was the last.
    fn verify(&self, startup: &Startup, claimed: &Credentials) -> Option<Box<dyn Verification>>;

    /// Asks whether a connected client could log in now. It gets `Rechecked` or `Checked`, or nothing during an outage.
    fn recheck(&self, admission: &Admission, client: Address);

    /// The same question, for a thread that may block. None if no answer comes in time.
    fn decide(&self, admission: &Admission, limit: Duration) -> Option<LoginVerdict>;

    /// Whether a backend can refuse a request, which the router must then send to another.
    fn backends_can_refuse(&self) -> bool;

    /// Learns from an attempt to open a backend, and refuses one on a server that is not the intended one.
    fn accept_backend(
        &self,
        member: &Member,
        purpose: Purpose,
        opened: Result<Box<Backend>, SqlError>,
    ) -> Result<Box<Backend>, SqlError>;

    /// Takes what a backend of clients has said about its server.
    fn note_report(&self, report: ServerReport);

    /// A client has waited long for this member.
    fn note_silence(&self, node: u32);
}

pub(super) enum Begun {
    Known(Box<LoginVerdict>),
    /// The client gets a `Verdict`.
    Asked(Asked),
}

/// A question to the agent. It ends with its connection, so that questions cannot pile up while there is no agent.
pub(super) struct Asked(pub(super) Arc<Host>, pub(super) u64);

impl Drop for Asked {
    fn drop(&mut self) {
        self.0.withdraw(self.1);
    }
}

/// A login between the client's password and the authority's answer, which is a `Verdict` if it admits the client.
pub(super) trait Verification: Send {
    /// Starts a check, unless one is under way where it should be.
    fn step(&mut self, client: Address) -> Result<(), SqlError>;

    /// Takes the end of a check that has not admitted the client. Returns whether the next may begin at once.
    fn on_checked(&mut self, result: Result<(), SqlError>) -> Result<bool, SqlError>;

    /// The error for a client that has waited too long.
    fn timeout(&self) -> SqlError;

    /// What the admitted client keeps.
    fn claim(&self) -> Ticket;

    /// What its pool logs in with.
    fn credentials(&self) -> Credentials;
}

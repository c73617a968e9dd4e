//! The authority of a member's router: its server's agent, which decides logins and sends the topology unasked.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict};
use pg_ha_router_api::standalone::ServerReport;
use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::startup::Startup;
use pg_ha_routing::wire::SqlError;

use super::admission::Admission;
use super::authority::{Asked, Authority, Begun, Verification};
use super::backend::{Backend, Purpose};
use super::mail::ClientEvent;
use super::peer::Address;
use super::shared::Shared;

pub(super) struct Agent(pub(super) Arc<Shared>);

impl Agent {
    /// Returns the question's number.
    fn ask(
        &self,
        question: &LoginQuestion,
        client: Address,
        event: fn(Box<LoginVerdict>) -> ClientEvent,
    ) -> u64 {
        let shared = Arc::clone(&self.0);
        let answer = move |verdict| shared.send(client, event(Box::new(verdict)));
        self.0.host.ask(question, Box::new(answer))
    }
}

impl Authority for Agent {
    fn begin_login(&self, question: &LoginQuestion, _: &Startup, client: Address) -> Result<Begun, SqlError> {
        if let Some(verdict) = self.0.host.recall(question) {
            return Ok(Begun::Known(Box::new(verdict)));
        }
        let number = self.ask(question, client, ClientEvent::Verdict);
        Ok(Begun::Asked(Asked(Arc::clone(&self.0.host), number)))
    }

    fn verify(&self, _: &Startup, _: &Credentials) -> Option<Box<dyn Verification>> {
        None
    }

    fn recheck(&self, admission: &Admission, client: Address) {
        self.ask(&admission.question, client, ClientEvent::Rechecked);
    }

    fn decide(&self, admission: &Admission, limit: Duration) -> Option<LoginVerdict> {
        self.0.host.decide(&admission.question, limit)
    }

    fn backends_can_refuse(&self) -> bool {
        false
    }

    fn accept_backend(
        &self,
        _: &Member,
        _: Purpose,
        opened: Result<Box<Backend>, SqlError>,
    ) -> Result<Box<Backend>, SqlError> {
        opened
    }

    fn note_report(&self, _: ServerReport) {}

    fn note_silence(&self, _: u32) {}
}

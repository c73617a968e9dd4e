//! The authority of a standalone router: the members. It learns the topology from backends, and has the primary check each
//! login. It has no credential of its own, so it can ask only while it has a client.

mod check_connection;
mod fault;
mod identity;
mod login;
mod state;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict};
use pg_ha_router_api::standalone::ServerReport;
use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::discovery::Seeds;
use pg_ha_routing::login::standalone::first_verdict;
use pg_ha_routing::startup::Startup;
use pg_ha_routing::wire::SqlError;

use self::identity::Identity;
use self::login::PrimaryCheck;
use self::state::Standalone;
use super::admission::Admission;
use super::authority::{Authority, Begun, Verification};
use super::backend::{Backend, Purpose};
use super::peer::Address;
use super::shared::Shared;
use crate::host::lock;

/// What the health check and the metrics show.
pub(crate) struct Health {
    /// Its clients have a primary. Without a client: a server answers.
    pub(crate) is_ready: bool,
    pub(crate) problems: Vec<String>,
}

pub(crate) struct Members(Arc<Standalone>);

impl Members {
    pub(super) fn start(shared: Arc<Shared>, seeds: Seeds) -> Members {
        Members(Standalone::start(shared, seeds, watch::run))
    }

    fn identity_of(&self, admission: &Admission) -> Option<Arc<Identity>> {
        let claim = admission.claim.as_ref()?;
        let state = lock(&self.0.state);
        state
            .identities
            .iter()
            .find(|identity| claim.is_of(&identity.claims))
            .cloned()
    }

    pub(crate) fn health(&self) -> Health {
        let mut state = lock(&self.0.state);
        state.health_asked_at = self.0.shared.now();
        let identities = state.identities().to_vec();
        let has_primary = |identity: &Arc<Identity>| {
            let primary = state.discovery.primary(&identity.database);
            primary.is_some_and(|primary| primary.reachable)
        };
        let mut accepted = identities.iter().filter(|identity| identity.is_accepted());
        Health {
            is_ready: state.discovery.has_contact() && accepted.all(has_primary),
            problems: state.problems(),
        }
    }
}

impl Authority for Members {
    fn begin_login(
        &self,
        question: &LoginQuestion,
        startup: &Startup,
        _: Address,
    ) -> Result<Begun, SqlError> {
        Ok(Begun::Known(Box::new(first_verdict(
            question,
            &startup.settings,
        )?)))
    }

    fn verify(&self, startup: &Startup, claimed: &Credentials) -> Option<Box<dyn Verification>> {
        Some(Box::new(PrimaryCheck::begin(&self.0, startup, claimed.clone())))
    }

    fn recheck(&self, admission: &Admission, client: Address) {
        if let Some(identity) = self.identity_of(admission) {
            login::recheck(&identity, &self.0, client, admission.grounds.role_id);
        }
    }

    fn decide(&self, admission: &Admission, limit: Duration) -> Option<LoginVerdict> {
        login::decide(&self.identity_of(admission)?, &self.0, limit)
    }

    fn backends_can_refuse(&self) -> bool {
        true
    }

    fn accept_backend(
        &self,
        member: &Member,
        purpose: Purpose,
        opened: Result<Box<Backend>, SqlError>,
    ) -> Result<Box<Backend>, SqlError> {
        self.0.accept(member, purpose, opened)
    }

    fn note_report(&self, report: ServerReport) {
        if let Some(view) = report.view {
            // Its group was checked as it started.
            _ = self
                .0
                .update(|state, now| state.discovery.note_view(None, view, now));
        }
    }

    fn note_silence(&self, node: u32) {
        self.0.suspect(node);
    }
}

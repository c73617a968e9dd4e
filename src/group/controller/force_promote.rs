//! Forced promotion: stores the generation that [`pg_ha_failover::request::force`] has decided on, and starts it.

use pg_ha_failover::request::force::NewGeneration;
use pg_ha_failover::request::{RequestError, no_member};

use super::sync_standby_names::SyncStandbyNames;
use super::{Controller, LocalMember, raft};
use crate::group::{membership, restart, settings};
use crate::node::events::{self, Severity};

impl Controller {
    /// Replaces this member's log with that of a new generation.
    pub(super) fn start_generation(&mut self, next: &NewGeneration) -> Result<(), RequestError> {
        let local = self.view.local.as_ref().ok_or_else(no_member)?;
        let failed =
            |error: String| RequestError::new("58030", "could not store the new generation").detail(error);
        // No standby is left to wait for.
        settings::set_synchronous_standby_names("").map_err(|report| failed(report.message().to_owned()))?;
        restart::reload();
        // The log is authoritative: after a crash between these two writes, the next start corrects the membership.
        raft::bootstrap_log(&next.state).map_err(|error| failed(error.to_string()))?;
        let membership = local.membership.as_founder(next.state.founder);
        membership::save(&membership).map_err(|error| failed(error.to_string()))?;
        let mut local = LocalMember::start(membership, next.state.founder, self.boot_id)
            .map_err(|error| failed(error.to_string()))?;
        let (own, generation) = (&local.membership.node_name, next.state.epoch.generation);
        let message = format!(
            "node \"{own}\" was promoted by force and starts generation {generation}. {}",
            next.outcome
        );
        pgrx::log!("pg_ha controller: {message}");
        events::record(
            "forced_promotion",
            Severity::Warning,
            &message,
            serde_json::json!({"generation": generation}),
        );
        local.core.skip_start_delay();
        self.standby_names = SyncStandbyNames::default();
        self.forget_peers();
        self.activate(local);
        Ok(())
    }
}

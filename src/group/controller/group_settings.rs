//! Requests to change a setting of the group.

use pg_ha_model::group::{Command, GroupState, SettingError};
use serde_json::Value;

use super::Controller;
use super::requests::{self, Goal};
use crate::shmem::mailbox::Taken;
use crate::shmem::mailbox::request::RequestError;

impl Controller {
    /// Handles a session's request to change a setting.
    pub(super) fn set_setting(&mut self, taken: Taken, name: String, value: String) {
        match self.is_change(&name, &value) {
            Ok(true) => {
                let goal = Goal::Setting {
                    name: name.clone(),
                    value: value.clone(),
                };
                let command = Command::SetSetting { name, value };
                self.requests.wait_for(taken, Some(command), goal);
            }
            outcome => requests::reply(taken, &outcome.map(|_| Value::Bool(true))),
        }
    }

    /// Checks a setting's value, and returns whether it differs from the present one.
    fn is_change(&self, name: &str, value: &str) -> Result<bool, RequestError> {
        let state = self.view.state().ok_or_else(requests::no_member)?;
        let settings = state.settings.with(name, value).map_err(|error| {
            let refused = RequestError::new("22023", error.to_string());
            match error {
                SettingError::BothRegionSettings => refused
                    .detail("Under failover_scope = region, only the primary's region confirms commits.")
                    .hint("Set the other one back first: failover_scope to group, or sync_region to any."),
                _ => refused
                    .detail(format!("The value given is \"{value}\"."))
                    .hint("SELECT * FROM ha.config shows the settings and their valid values."),
            }
        })?;
        if let (None, Some(setting)) = (state.settings.region_setting(), settings.region_setting()) {
            self.check_regions_known(state, setting)?;
        }
        Ok(settings != state.settings)
    }

    /// Checks that every member runs a release that can read a log with this setting about regions.
    fn check_regions_known(&self, state: &GroupState, setting: &str) -> Result<(), RequestError> {
        let me = self.view.local.as_ref().map(|local| local.me);
        for member in state.members.values().filter(|member| Some(member.id) != me) {
            let name = &member.name;
            let Some(peer) = self.view.peer_status.get(&member.id.node) else {
                let message = format!("could not determine the pg_ha version of member \"{name}\"");
                return Err(RequestError::new("55000", message)
                    .detail(format!(
                        "The member has not responded since this server started, and {setting} needs 0.5.0 or later \
                         on every member."
                    ))
                    .hint("Start that member, or remove it with ha.node_drop()."));
            };
            if !peer.member_status.knows_regions {
                let version = &peer.member_status.extension_version;
                return Err(
                    RequestError::new("0A000", format!("member \"{name}\" runs pg_ha {version}"))
                        .detail(format!(
                            "The setting {setting} needs 0.5.0 or later on every member of the group."
                        ))
                        .hint("Install the new version on that member, and restart its server."),
                );
            }
        }
        Ok(())
    }
}

//! The controller's part in the group's entries: changing them, mirroring them, and keeping them from members of
//! release 0.1.0, which cannot read a log that has entries.

use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, DELAYED, Entries, EntryError};
use serde_json::Value;

use super::Controller;
use super::log_throttle::log_once;
use super::requests::{self, Goal};
use crate::group::databases;
use crate::group::{clients, entries};
use crate::pg::wal;
use crate::shmem::mailbox::Taken;
use crate::shmem::mailbox::request::RequestError;

/// Between two proposals of the same change of an entry.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(400);

impl Controller {
    /// Handles a session's request to change an entry.
    pub(super) fn set_entry(
        &mut self,
        taken: Taken,
        key: String,
        expected: Option<String>,
        value: Option<String>,
    ) {
        let Some(state) = self.view.state() else {
            return requests::reply(taken, &Err(requests::no_member()));
        };
        if state.entries.get(&key) == value.as_deref() {
            self.mirror_entries();
            return requests::reply(taken, &Ok(Value::Bool(true)));
        }
        let tried = state
            .entries
            .clone()
            .replace(&key, expected.as_deref(), value.as_deref());
        let outcome = match (self.check_versions(), tried) {
            (Err(refused), _) => Err(refused),
            (_, Err(EntryError::Changed)) => {
                self.mirror_entries();
                Ok(Value::Bool(false))
            }
            (_, Err(error)) => {
                let sqlstate = if error == EntryError::InvalidKey {
                    "42602"
                } else {
                    "54000"
                };
                Err(RequestError::new(sqlstate, "the group cannot keep this value")
                    .detail(crate::pg::error::sentence(&error.to_string())))
            }
            (Ok(()), Ok(())) => {
                let goal = Goal::Entry {
                    key: key.clone(),
                    expected: expected.clone(),
                    value: value.clone(),
                };
                let command = Command::SetEntry { key, expected, value };
                return self.requests.wait_for(taken, Some(command), goal);
            }
        };
        requests::reply(taken, &outcome);
    }

    /// Checks that every member can read entries. Until the first entry is set, a voter that has not been heard from
    /// may still run release 0.1.0.
    pub(super) fn check_versions(&self) -> Result<(), RequestError> {
        let local = self.view.local.as_ref().ok_or_else(requests::no_member)?;
        let state = local.state().ok_or_else(requests::no_member)?;
        if state.entries.in_use() {
            return Ok(());
        }
        for member in state.members.values().filter(|member| member.id != local.me) {
            let name = &member.name;
            match self.view.peer_status.get(&member.id.node) {
                Some(peer) if !peer.member_status.keeps_entries => {
                    let version = &peer.member_status.extension_version;
                    return Err(RequestError::new(
                        "0A000",
                        format!("member \"{name}\" runs pg_ha {version}"),
                    )
                    .detail("This change needs a later version on every member of the group.")
                    .hint("Install the new version on that member, and restart its server."));
                }
                None if state.voters().any(|voter| voter.id == member.id) => {
                    let message = format!("could not determine the pg_ha version of member \"{name}\"");
                    return Err(RequestError::new("55000", message)
                        .detail("The member has not responded since this server started, and may run 0.1.0.")
                        .hint("Start that member, or remove it with ha.node_drop()."));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Why a member must not receive the Raft log.
    pub(super) fn version_error(&self, node: NodeId) -> Option<String> {
        let state = self.view.state()?;
        let status = &self.view.peer_status.get(&node)?.member_status;
        (!status.can_read(state)).then(|| {
            let setting = state.settings.region_setting();
            format!(
                "node {} runs pg_ha {}, which {}; upgrade that member{}",
                self.names.of(node),
                status.extension_version,
                entries::UNREADABLE,
                setting.map_or_else(String::new, |setting| format!(
                    ", since {setting} needs 0.5.0 or later"
                ))
            )
        })
    }

    /// Writes the entries to the state directory if they have changed.
    pub(super) fn mirror_entries(&mut self) {
        let Some(state) = self.view.state() else {
            return;
        };
        let mirrored = entries::mirror(&state.entries).and(databases::publish(state.entries.iter()));
        clients::publish(&clients::of(&state.entries));
        if let Err(error) = mirrored {
            log_once(error.to_string());
        }
    }

    /// Proposes a change of an entry. The caller repeats it for as long as the state calls for it.
    pub(super) fn propose_entry(&mut self, key: &str, value: Option<String>) {
        let Some(local) = &mut self.view.local else { return };
        let command = Command::SetEntry {
            key: key.to_owned(),
            expected: local
                .state()
                .and_then(|state| state.entries.get(key))
                .map(str::to_owned),
            value,
        };
        let is_recent =
            |(last, at): &(Command, Instant)| *last == command && at.elapsed() < PROPOSAL_INTERVAL;
        if self.proposed_entries.get(key).is_some_and(is_recent) {
            return;
        }
        let proposed = local.core.propose(&command);
        self.proposed_entries
            .insert(key.to_owned(), (command, Instant::now()));
        if let Err(error) = proposed {
            self.handle_raft_error(&error);
        }
    }

    /// Tells the group whether this member is a delayed standby.
    pub(super) fn maintain_delayed_mark(&mut self) {
        let Some(local) = &self.view.local else { return };
        let delayed = match self.view.status.role {
            ServerRole::Standby | ServerRole::Recovering => wal::has_apply_delay(),
            ServerRole::Primary => false,
            _ => return,
        };
        let me = local.me.node;
        if local.state().is_some_and(|state| state.is_delayed(me) != delayed) && self.check_versions().is_ok()
        {
            self.propose_entry(&Entries::member_key(me, DELAYED), delayed.then(String::new));
        }
    }
}

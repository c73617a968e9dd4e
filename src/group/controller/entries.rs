//! The controller's part in the group's entries: changing them, and mirroring them.

use std::time::{Duration, Instant};

use pg_ha_failover::retirement::is_retired;
use pg_ha_failover::{ServerRole, strictness};
use pg_ha_model::group::{Command, DELAYED, Entries};

use super::Controller;
use super::log_throttle::log_once;
use crate::group::{clients, databases};
use crate::node::entries;
use crate::pg::wal;
use crate::shmem;

/// Between two proposals of the same change of an entry.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(400);

impl Controller {
    /// Writes the entries to the state directory if they have changed.
    pub(super) fn mirror_entries(&mut self) {
        let Some(state) = self.view.state() else {
            return;
        };
        let mirrored = entries::mirror(&state.entries).and(databases::publish(state.entries.iter()));
        clients::publish(&clients::of(&state.entries));
        if let Some(area) = shmem::area() {
            area.router.set_retired(is_retired(state));
        }
        if let Err(error) = mirrored {
            log_once(error.to_string());
        }
    }

    /// Proposes a change of an entry. The caller repeats it for as long as the state calls for it.
    pub(super) fn propose_entry(&mut self, key: &str, value: Option<String>) {
        let Some(local) = &self.view.local else { return };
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
        self.proposed_entries
            .insert(key.to_owned(), (command.clone(), Instant::now()));
        self.with_core(|core| core.propose(command));
    }

    /// Stores the default of `sync_strict` in a group that has no entry for it.
    pub(super) fn maintain_strictness(&mut self) {
        let is_due = self.view.status.role == ServerRole::Primary
            && self.view.state().is_some_and(strictness::awaits_auto);
        if is_due {
            self.propose_entry(strictness::KEY, Some(strictness::AUTO.to_owned()));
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
        if local.state().is_some_and(|state| state.is_delayed(me) != delayed) {
            self.propose_entry(&Entries::member_key(me, DELAYED), delayed.then(String::new));
        }
    }
}

//! Publication of the sync rule: as `synchronous_standby_names` for PostgreSQL's own wait, and in shared memory, where
//! each backend verifies that wait before it acknowledges a commit.
//!
//! A rule counts as in force when the postmaster has read its names (this process is signalled after that), the
//! checkpointer has announced whether commits wait at all, and each member's walsender has the priority that the rule
//! wants. From then on a commit does not become visible before its standbys have it.

use pg_ha_model::group::{GroupState, SyncRule};

use super::application_name;
use super::streams::followers;
use crate::group::{restart, settings};
use crate::pg::error::SqlResult;
use crate::pg::wal;
use crate::shmem::{self, streams};

/// The sync rules that were published and observed.
#[derive(Debug, Default)]
pub(super) struct SyncStandbyNames {
    published: Option<SyncRule>,
    /// The rule that was last seen in force.
    last: Option<SyncRule>,
}

impl SyncStandbyNames {
    /// Stores the names of a rule. They are in force when [`Self::in_force`] says so.
    pub(super) fn publish(&mut self, state: &GroupState, rule: &SyncRule) -> SqlResult<()> {
        let text = application_name::synchronous_names(state, rule);
        self.published = Some(rule.clone());
        settings::set_synchronous_standby_names(&text)?;
        restart::reload();
        Ok(())
    }

    /// The rule that matches this server's `synchronous_standby_names`.
    fn configured<'r>(&'r self, state: &'r GroupState) -> Option<&'r SyncRule> {
        let text = wal::synchronous_names();
        let mut rules = self.published.iter().chain(state.coverage.iter().rev());
        rules.find(|rule| application_name::synchronous_names(state, rule) == text)
    }

    /// Whether `synchronous_standby_names` matched a rule of the group and no longer does. That happens only if the
    /// state directory was tampered with, or the group has never had to publish a rule.
    pub(super) fn are_foreign(&self, state: &GroupState) -> bool {
        let text = wal::synchronous_names();
        self.last
            .as_ref()
            .is_some_and(|last| application_name::synchronous_names(state, last) != text)
            && self.configured(state).is_none()
    }

    /// The rule that is in force. `None` while that is not known.
    pub(super) fn in_force(&mut self, state: &GroupState) -> Option<SyncRule> {
        let rule = self.configured(state)?.clone();
        streams::set_rule(shmem::area()?, &rule);
        let counted_as_wanted = followers(state).iter().all(|follower| {
            rule.standbys.contains(&follower.node) == (follower.sender.synchronous_priority > 0)
        });
        if wal::synchronous_names_in_force() != (rule.required > 0) || !counted_as_wanted {
            return None;
        }
        self.last = Some(rule.clone());
        Some(rule)
    }
}

//! Publication of the sync rule: as `synchronous_standby_names` for PostgreSQL's own wait, and in shared memory, where
//! each backend verifies that wait before it acknowledges a commit.
//!
//! A rule counts as in force when the postmaster has read its names (this process is signalled after that), the
//! checkpointer has announced whether commits wait at all, and each member's walsender has the priority that the rule
//! wants. From then on a commit does not become visible before its standbys have it.
//!
//! A stalled walsender never reads the new names, and is not waited for. It confirms nothing new, but it keeps its priority,
//! so under `FIRST` it would stay the one that commits wait for. The names then say `ANY`, which promises as many copies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_model::group::{GroupState, SyncPolicy, SyncRule};

use super::application_name;
use super::streams::followers;
use crate::group::{restart, settings};
use crate::pg::error::SqlResult;
use crate::pg::wal;
use crate::shmem::{self, streams};

/// A walsender that has not read the names after this time counts as stalled.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The sync rules that were published and observed.
#[derive(Debug, Default)]
pub(super) struct SyncStandbyNames {
    published: Option<SyncRule>,
    /// The rule that was last seen in force.
    last: Option<SyncRule>,
    /// The walsenders that do not have the priority that the published rule wants, and since when.
    outdated: BTreeMap<i32, Instant>,
    /// A stalled walsender has a priority that it should have given up.
    avoids_first: bool,
}

/// A rule's names with `ANY`.
fn quorum_names(state: &GroupState, rule: &SyncRule) -> String {
    let quorum = SyncRule {
        policy: SyncPolicy::Quorum,
        ..rule.clone()
    };
    application_name::synchronous_names(state, &quorum)
}

impl SyncStandbyNames {
    /// Stores the names of a rule. They are in force when [`Self::in_force`] says so.
    pub(super) fn publish(&mut self, state: &GroupState, rule: &SyncRule) -> SqlResult<()> {
        if self.published.replace(rule.clone()).as_ref() != Some(rule) {
            self.outdated.clear();
        }
        settings::set_synchronous_standby_names(&self.names(state, rule))?;
        restart::reload();
        Ok(())
    }

    /// The value that `synchronous_standby_names` should have for a rule.
    fn names(&self, state: &GroupState, rule: &SyncRule) -> String {
        if self.avoids_first {
            quorum_names(state, rule)
        } else {
            application_name::synchronous_names(state, rule)
        }
    }

    /// The rule that matches this server's `synchronous_standby_names`.
    fn configured<'r>(&'r self, state: &'r GroupState) -> Option<&'r SyncRule> {
        let text = wal::synchronous_names();
        let mut rules = self.published.iter().chain(state.coverage.iter().rev());
        rules.find(|rule| {
            application_name::synchronous_names(state, rule) == text || quorum_names(state, rule) == text
        })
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
        let mut outdated = followers(state);
        outdated.retain(|follower| {
            rule.standbys.contains(&follower.node) != (follower.sender.synchronous_priority > 0)
        });
        self.outdated = outdated
            .iter()
            .map(|follower| follower.sender.pid)
            .map(|pid| (pid, self.outdated.get(&pid).copied().unwrap_or_else(Instant::now)))
            .collect();
        if self
            .outdated
            .values()
            .any(|since| since.elapsed() < RELOAD_TIMEOUT)
        {
            return None;
        }
        self.avoids_first = outdated
            .iter()
            .any(|follower| follower.sender.synchronous_priority > 0);
        if wal::synchronous_names_in_force() != (rule.required > 0)
            || wal::synchronous_names() != self.names(state, &rule)
        {
            return None;
        }
        self.last = Some(rule.clone());
        Some(rule)
    }
}

//! `synchronous_standby_names`: written, and seen in force.
//!
//! Written is not in force: every process reads the setting for itself, and it is the walsenders that release a commit.
//! A rule counts as in force when the postmaster has read it (this process is told after that), the checkpointer has
//! told all backends whether commits wait at all, and each walsender of a member says that it counts, or does not
//! count, as the rule wants. Whether a walsender knows *how many* standbys are waited for cannot be seen: where that
//! changes, the old ones are ended, and their standbys connect anew.

use pg_ha_model::group::{GroupState, SyncRule};
use pg_ha_model::{Lsn, NodeId};

use super::application_name;
use crate::group::{rejoin, restart};
use crate::pg::error::Answer;
use crate::pg::wal::{self, Sender};

/// What was published, and what is known to be in force.
#[derive(Debug, Default)]
pub(super) struct Names {
    published: Option<SyncRule>,
    /// Walsenders that know an older rule.
    stale: Vec<i32>,
    /// The rule that was last seen in force.
    last: Option<SyncRule>,
    /// Others were in force since: walsenders may know them.
    strayed: bool,
    /// Names of others that were replaced. This process reads them until the reload has come to it.
    replaced: Option<String>,
}

/// A standby that streams from here.
#[derive(Debug, Clone, Copy)]
pub(super) struct Follower {
    pub(super) node: NodeId,
    pub(super) flushed: Lsn,
    pub(super) sender: Sender,
}

/// The members that stream from this server.
pub(super) fn followers(state: &GroupState) -> Vec<Follower> {
    let senders = wal::senders();
    state
        .members
        .keys()
        .filter_map(|node| {
            let pid = wal::slot_reader(&application_name::slot_name(*node)).filter(|pid| *pid != 0)?;
            let sender = *senders.iter().find(|sender| sender.pid == pid)?;
            Some(Follower {
                node: *node,
                flushed: sender.flushed,
                sender,
            })
        })
        .collect()
}

impl Names {
    /// Writes the names of a rule; they are in force when [`Names::in_force`] says so.
    pub(super) fn publish(&mut self, state: &GroupState, rule: &SyncRule) -> Answer<()> {
        let text = application_name::synchronous_names(state, rule);
        let differs_in_number = self.last.as_ref().is_some_and(|last| {
            last.required > 0
                && rule.required > 0
                && (last.required != rule.required || last.policy != rule.policy)
        });
        let strayed = std::mem::take(&mut self.strayed);
        if strayed {
            self.replaced = Some(wal::synchronous_names());
        }
        if strayed || self.published.as_ref() != Some(rule) {
            self.stale = if strayed || differs_in_number {
                followers(state)
                    .iter()
                    .map(|follower| follower.sender.pid)
                    .collect()
            } else {
                Vec::new()
            };
            self.published = Some(rule.clone());
        }
        rejoin::change_settings(&[("synchronous_standby_names", Some(&text))])?;
        if wal::synchronous_names() != text {
            restart::reload();
        }
        Ok(())
    }

    /// The rule that this server's configuration has the names of.
    fn configured<'r>(&'r self, state: &'r GroupState) -> Option<&'r SyncRule> {
        let text = wal::synchronous_names();
        let mut rules = self.published.iter().chain(state.coverage.iter().rev());
        rules.find(|rule| application_name::synchronous_names(state, rule) == text)
    }

    /// Whether somebody else has changed the names since they were the group's.
    pub(super) fn are_foreign(&mut self, state: &GroupState) -> bool {
        let text = wal::synchronous_names();
        let foreign = self
            .last
            .as_ref()
            .is_some_and(|last| application_name::synchronous_names(state, last) != text)
            && self.configured(state).is_none();
        if !foreign {
            self.replaced = None;
        } else if self.replaced.as_ref() != Some(&text) {
            self.strayed = true;
        }
        foreign
    }

    /// The rule whose names are in force; None while that is not known.
    pub(super) fn in_force(&mut self, state: &GroupState) -> Option<SyncRule> {
        let text = wal::synchronous_names();
        let rule = self.configured(state)?.clone();
        if wal::synchronous_names_in_force() == text.is_empty() {
            return None;
        }
        let senders = wal::senders();
        // The postmaster has read the new rule: whoever connects from now on knows it.
        self.stale
            .retain(|pid| senders.iter().any(|sender| sender.pid == *pid));
        for pid in &self.stale {
            if let Some(sender) = senders.iter().find(|sender| sender.pid == *pid) {
                wal::end_sender(sender);
            }
        }
        let counted_as_wanted = followers(state).iter().all(|follower| {
            rule.standbys.contains(&follower.node) == (follower.sender.synchronous_priority > 0)
        });
        if !self.stale.is_empty() || !counted_as_wanted {
            return None;
        }
        self.last = Some(rule.clone());
        self.replaced = None;
        Some(rule)
    }
}

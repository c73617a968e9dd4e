//! A change of primary that moves the votes to another region: its progress, and the wait for its end.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::session::Session;
use super::sites::{self, GroupView, MemberStatus};
use super::watch;
use crate::terminal::error::Result;
use crate::terminal::output;

/// How long the votes may take to settle in the new primary's region.
const VOTES_TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct SiteChange {
    target: String,
    region: String,
    /// The region's members that answered before the change.
    present: Vec<String>,
}

impl SiteChange {
    /// None unless the target is in a region without votes.
    pub(super) fn to(session: &Session, target: Option<&str>) -> Result<Option<SiteChange>> {
        let group = GroupView::read(&session.connection)?;
        Ok(target.and_then(|name| SiteChange::within(&group, name)))
    }

    fn within(group: &GroupView, target: &str) -> Option<SiteChange> {
        let target = group
            .member(target)
            .filter(|target| group.is_remote(&target.region))?;
        let present = group
            .in_region(&target.region)
            .filter(|member| !member.is_absent());
        Some(SiteChange {
            target: target.name.clone(),
            region: target.region.clone(),
            present: present.map(|member| member.name.clone()).collect(),
        })
    }

    /// The names of the members that are about to get a vote, or to lose theirs.
    fn unsettled(&self, group: &GroupView) -> String {
        // A takeover leaves all members behind for a moment. Only those that took part in it return at once.
        let is_coming = |member: &MemberStatus| {
            if member.is_left_behind {
                self.present.contains(&member.name) && !member.awaits_rejoin()
            } else {
                !member.is_absent()
            }
        };
        let is_unsettled = |member: &&MemberStatus| {
            if member.region == self.region {
                !member.votes && is_coming(member)
            } else {
                member.votes && group.is_remote(&member.region)
            }
        };
        sites::names(group.members.iter().filter(is_unsettled))
    }

    /// Runs `request`, and meanwhile reports each member of the region that gets its vote.
    pub(super) fn report_during<T>(&self, session: &Session, request: impl FnOnce() -> T) -> T {
        let (login, node) = (session.login.clone(), session.node(&self.target).ok().cloned());
        let region = self.region.clone();
        let (finished, wait) = mpsc::channel::<()>();
        // Nothing waits for it: the target may not answer, and the request then says so.
        std::thread::spawn(move || {
            let connection = login.connect(&node?).ok()?;
            let mut voters = Vec::new();
            loop {
                let group = GroupView::read(&connection).ok()?;
                for member in group.in_region(&region).filter(|member| member.votes) {
                    if !voters.contains(&member.name) {
                        output::step(&format!("- \"{}\" has got a vote", member.name));
                        voters.push(member.name.clone());
                    }
                }
                if wait.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return Some(());
                }
            }
        });
        let result = request();
        drop(finished);
        result
    }

    /// Waits until the new primary's region votes alone. Until then a failure can stop the writes.
    pub(super) fn await_votes(&self, session: &mut Session) -> Result<()> {
        output::step(&format!("- wait until region \"{}\" votes alone", self.region));
        let began = Instant::now();
        let unsettled = watch::poll(session, |connection| {
            let unsettled = self.unsettled(&GroupView::read_with_faults(connection)?);
            Ok((unsettled.is_empty() || began.elapsed() > VOTES_TIMEOUT).then_some(unsettled))
        })?;
        if unsettled.is_empty() {
            say!("Region \"{}\" has the votes.", self.region)
        } else {
            output::warn(&format!(
                "the votes of {unsettled} have not moved yet\n    The group goes on with that. \"pg_ha status\" shows why."
            ))
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::sites::SiteMode;
    use crate::cluster::sites::tests::view;

    #[test]
    fn a_takeover_waits_only_for_the_neighbours_that_return_by_themselves() {
        let before = "e1:unreachable w1:isolated w2:isolated w3:isolated w4:unreachable";
        let change = SiteChange::within(&view(SiteMode::HomeVotes, before), "w1").unwrap();
        let after = "w1:running w2:detached w3:detached w4:detached e1:detached";
        let mut group = view(SiteMode::HomeVotes, after);
        for member in &mut group.members[1..] {
            (member.is_left_behind, member.votes) = (true, false);
        }
        assert_eq!(change.unsettled(&group), "\"w2\", \"w3\"");
        group.members[2].faults = vec![pg_ha_model::report::Fault::AwaitsRejoin];
        group.members[1].is_left_behind = false;
        assert_eq!(change.unsettled(&group), "\"w2\"");
        group.members[1].votes = true;
        assert_eq!(change.unsettled(&group), "");
    }
}

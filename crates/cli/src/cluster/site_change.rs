//! A change of primary that moves the votes to another region: its progress, and the wait for its end.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::session::Session;
use super::sites::{self, GroupView, MemberStatus};
use crate::terminal::error::Result;
use crate::terminal::output;

/// How long the votes may take to settle in the new primary's region.
const VOTES_TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct SiteChange {
    target: String,
    region: String,
}

impl SiteChange {
    /// None unless the target is in a region without votes.
    pub(super) fn to(session: &Session, target: Option<&str>) -> Result<Option<SiteChange>> {
        let group = GroupView::read(&session.connection)?;
        let target = target.and_then(|name| group.member(name));
        Ok(target
            .filter(|target| group.is_remote(&target.region))
            .map(|target| SiteChange {
                target: target.name.clone(),
                region: target.region.clone(),
            }))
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
        let unsettled = session.poll(|connection| {
            let group = GroupView::read(connection)?;
            let is_unsettled = |member: &&MemberStatus| match member.region == self.region {
                true => !member.votes && !member.is_absent(),
                false => member.votes && group.is_remote(&member.region),
            };
            let unsettled = sites::names(group.members.iter().filter(is_unsettled));
            Ok((unsettled.is_empty() || began.elapsed() > VOTES_TIMEOUT).then_some(unsettled))
        })?;
        match unsettled.is_empty() {
            true => say!("Region \"{}\" has the votes.", self.region),
            false => output::warn(&format!(
                "the votes of {unsettled} have not moved yet\n    The group goes on with that. \"pg_ha status\" shows why."
            )),
        }
        Ok(())
    }
}

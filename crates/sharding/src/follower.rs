//! The follower: one primary's knowledge of where the other groups' primaries are, from the reports of their members.
//!
//! Only a primary's own word moves an address, and never back to an older epoch. On the coordinator, the follower also
//! decides when clients are held for another group's switchover or restart. Times are milliseconds of a steady clock.

use std::collections::BTreeMap;

use pg_ha_model::Millis;

use crate::directory::{Address, Directory, Location, Member, Tenure};
use crate::report::{Facts, GroupReport};

/// Between two polls of a primary by the coordinator, whose delay adds to every switchover.
const COORDINATOR_INTERVAL: Millis = Millis(100);
/// The time between two polls of a primary by a shard group.
const SHARD_INTERVAL: Millis = Millis(250);
/// Between two polls of a standby. They keep a connection open for the time when it is needed.
const STANDBY_INTERVAL: Millis = Millis(1000);
/// Between two polls of every member while a new primary is expected, and for how long that lasts.
const ALERT_INTERVAL: Millis = Millis(25);
const ALERT_DURATION: Millis = Millis(15_000);
/// A primary that is silent for this long may be frozen.
const SUSPECT_AFTER: Millis = Millis(600);
/// A group whose primary is silent for this long is reported as unreachable.
const UNREACHABLE_AFTER: Millis = Millis(3000);
/// The longest that clients are held for one drain.
const MAX_HOLD: Millis = Millis(30_000);
/// The longest that they are held, once there is a new primary, for other servers to follow it.
const MAX_SETTLING: Millis = Millis(1000);

/// The coordinator's clients are held for a primary's drain.
#[derive(Debug, Clone, Copy)]
struct Hold {
    request: u64,
    since: u64,
    tenure: Tenure,
    /// When a new tenure was first seen.
    succeeded_at: Option<u64>,
}

/// What is known of one group.
#[derive(Debug, Clone)]
pub struct Watch {
    /// The newest location.
    pub location: Location,
    /// The primary's last facts.
    pub facts: Facts,
    /// When the primary last reported as such.
    pub heard_at: Option<u64>,
    /// Why the last poll of the primary failed.
    pub error: Option<String>,
    /// The members according to a standby, which may know addresses that the last primary did not.
    hints: Vec<Member>,
    /// Since when a new primary is expected.
    alert_since: Option<u64>,
    hold: Option<Hold>,
    /// The request of the last hold that has ended.
    released: Option<u64>,
}

impl Watch {
    fn new(location: Location, now: u64) -> Watch {
        Watch {
            location,
            facts: Facts::default(),
            heard_at: None,
            error: None,
            hints: Vec::new(),
            alert_since: Some(now),
            hold: None,
            released: None,
        }
    }

    /// Whether its primary has answered lately.
    pub fn is_reachable(&self, now: u64) -> bool {
        self.heard_at
            .is_some_and(|at| now.saturating_sub(at) < UNREACHABLE_AFTER.0)
    }

    /// The drain request for which clients are held.
    pub fn held_for(&self) -> Option<u64> {
        self.hold.map(|hold| hold.request)
    }

    fn alert(&mut self, now: u64) {
        self.alert_since.get_or_insert(now);
    }

    fn interval(&self, address: &Address, of_primary: u64, now: u64) -> u64 {
        let silent_since = self.heard_at.map(|at| at.saturating_add(SUSPECT_AFTER.0));
        match self.alert_since.or(silent_since.filter(|since| *since <= now)) {
            Some(since) if now.saturating_sub(since) < ALERT_DURATION.0 => ALERT_INTERVAL.0,
            Some(_) => SHARD_INTERVAL.0,
            None if self.location.address() == Some(address) => of_primary,
            None => STANDBY_INTERVAL.0,
        }
    }

    fn note_drain(&mut self, report: &GroupReport, now: u64) {
        let is_same_tenure = self.hold.is_none_or(|hold| hold.tenure == report.tenure);
        match report.drain.filter(|request| self.released != Some(*request)) {
            Some(request) if self.held_for() != Some(request) => {
                self.hold = Some(Hold {
                    request,
                    since: now,
                    tenure: report.tenure,
                    succeeded_at: None,
                });
            }
            // The switchover was called off.
            None if report.is_primary && is_same_tenure => self.hold = None,
            _ => {}
        }
    }
}

/// A member to poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Its group.
    pub uid: String,
    /// Its address.
    pub address: Address,
    /// Whether it is believed to be the primary.
    pub is_primary: bool,
    /// The time between two polls.
    pub interval: u64,
}

/// One primary's view of all groups, its own included.
#[derive(Debug, Clone, Default)]
pub struct Follower {
    own: String,
    is_coordinator: bool,
    watches: BTreeMap<String, Watch>,
}

impl Follower {
    /// Takes over the stored directory. What was heard stays, unless the directory has a later epoch.
    pub fn load(&mut self, directory: &Directory, own: &str, now: u64) {
        own.clone_into(&mut self.own);
        self.is_coordinator = directory.coordinator().is_some_and(|group| group.uid == own);
        let mut known = std::mem::take(&mut self.watches);
        for group in directory.followed_by(own) {
            let stored = &group.location;
            let mut watch = known
                .remove(&group.uid)
                .unwrap_or_else(|| Watch::new(stored.clone(), now));
            if watch.location.tenure.is_older_than(stored.tenure) {
                watch.location = stored.clone();
            }
            self.watches.insert(group.uid.clone(), watch);
        }
    }

    /// The groups by uid.
    pub fn watches(&self) -> &BTreeMap<String, Watch> {
        &self.watches
    }

    /// The members of the other groups that have data.
    pub fn targets(&self, now: u64) -> Vec<Target> {
        let of_primary = if self.is_coordinator {
            COORDINATOR_INTERVAL.0
        } else {
            SHARD_INTERVAL.0
        };
        let mut targets: Vec<Target> = Vec::new();
        for (uid, watch) in self.watches.iter().filter(|(uid, _)| **uid != self.own) {
            let members = watch.location.members.iter().chain(&watch.hints);
            for Member { address, .. } in members.filter(|member| !member.witness) {
                let is_known = |target: &Target| target.uid == *uid && target.address == *address;
                if !targets.iter().any(is_known) {
                    targets.push(Target {
                        uid: uid.clone(),
                        address: address.clone(),
                        is_primary: watch.location.address() == Some(address),
                        interval: watch.interval(address, of_primary, now),
                    });
                }
            }
        }
        targets
    }

    /// Takes a member's report, however late it comes. Returns whether it is that of the group's present primary.
    pub fn observe(&mut self, report: GroupReport, now: u64) -> bool {
        let holds = self.is_coordinator && report.uid != self.own;
        let Some(watch) = self.watches.get_mut(&report.uid) else {
            return false;
        };
        if report.tenure.is_older_than(watch.location.tenure) {
            return false;
        }
        if let Some(location) = report.location() {
            watch.location = location;
            (watch.heard_at, watch.error, watch.alert_since) = (Some(now), None, None);
        }
        let is_believed = report.member_name == watch.location.primary_name;
        if holds && is_believed {
            watch.note_drain(&report, now);
        }
        let is_leaving = is_believed && (!report.is_primary || report.drain.is_some());
        if is_leaving || watch.location.tenure.is_older_than(report.tenure) {
            watch.alert(now);
        }
        match report.is_primary {
            true => watch.facts = report.facts,
            false if is_believed => {
                watch.error = Some(format!("node \"{}\" accepts no commits", report.member_name));
            }
            false => watch.hints = report.members,
        }
        report.is_primary
    }

    /// Takes a failed poll.
    pub fn fail(&mut self, uid: &str, address: &Address, error: String, now: u64) {
        if let Some(watch) = self.watches.get_mut(uid)
            && watch.location.address() == Some(address)
        {
            watch.error = Some(error);
            watch.alert(now);
        }
    }

    /// Ends the holds that have served or lasted too long, and returns whether any is left. `in_use` has the tenures
    /// whose addresses Citus uses on all members of this group.
    pub fn holds_clients(&mut self, in_use: &BTreeMap<String, Tenure>, now: u64) -> bool {
        let uids: Vec<String> = self.watches.keys().cloned().collect();
        for uid in uids {
            let is_followed = self.is_followed(&uid, in_use, now);
            let Some(watch) = self.watches.get_mut(&uid) else {
                continue;
            };
            let Some(hold) = &mut watch.hold else { continue };
            let is_over = watch.location.tenure != hold.tenure
                && (is_followed
                    || now.saturating_sub(*hold.succeeded_at.get_or_insert(now)) >= MAX_SETTLING.0);
            if is_over || now.saturating_sub(hold.since) >= MAX_HOLD.0 {
                watch.released = Some(hold.request);
                watch.hold = None;
            }
        }
        self.watches.values().any(|watch| watch.hold.is_some())
    }

    /// Whether this group and every other that answers use the present primary of `uid`.
    fn is_followed(&self, uid: &str, in_use: &BTreeMap<String, Tenure>, now: u64) -> bool {
        let tenure = self.watches.get(uid).map(|watch| &watch.location.tenure);
        let mut others = self
            .watches
            .iter()
            .filter(|(other, watch)| **other != self.own && *other != uid && watch.is_reachable(now));
        in_use.get(uid) == tenure && others.all(|(_, watch)| watch.facts.follows.get(uid) == tenure)
    }
}

//! The report: all that a member knows of its group's health. `ha.report()` returns it, and `pg_ha status`, the status
//! page and the metrics render it.
//!
//! A member sees the other members itself. The rest is the primary's [`Survey`]. What it cannot see is `None`.

mod finding;
mod survey;
#[cfg(test)]
mod tests;
mod verdict;

use serde::{Deserialize, Serialize};

pub use finding::{Finding, Kind, RESUME, UPGRADE};
pub use survey::{Backups, Group, LostWrites, Stream, StreamStatus, Survey};
pub use verdict::{Verdict, Writes};

/// A group, as one of its members sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The group's name.
    pub group: String,
    /// Whether writes work, and the one thing to do.
    pub verdict: Verdict,
    /// The group's members.
    pub members: Vec<Member>,
    /// The standbys, in the order in which a failover would prefer them.
    pub candidates: Vec<Candidate>,
    /// The procedure that is under way.
    pub procedure: Option<Procedure>,
    /// All that is wrong, the worst first.
    pub findings: Vec<Finding>,
    /// The group's backups.
    pub backups: Option<Backups>,
    /// This group and those that it subscribes to.
    pub groups: Option<Vec<Group>>,
    /// The seconds since the primary last confirmed its survey.
    pub survey_age: Option<f64>,
    /// The seconds since the run of the primary's doctor whose findings are listed.
    pub doctor_age: Option<f64>,
}

/// What a member knows, and from which its report follows.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The group's name.
    pub group: String,
    /// The group's members.
    pub members: Vec<Member>,
    /// See [`Report::candidates`].
    pub candidates: Vec<Candidate>,
    /// The procedure that is under way.
    pub procedure: Option<Procedure>,
    /// How many standbys a commit waits for at least, if it waits for any.
    pub least_standbys: usize,
    /// Automatic failover is paused.
    pub is_paused: bool,
    /// Only the primary's region votes.
    pub has_home_region: bool,
    /// The present primary's survey.
    pub survey: Option<Survey>,
    /// See [`Report::survey_age`].
    pub survey_age: f64,
    /// See [`Report::doctor_age`].
    pub doctor_age: Option<f64>,
}

/// A member's part in its group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The last known primary, whatever its state.
    Primary,
    /// Any other member with data.
    #[default]
    Standby,
    /// A member that only votes.
    Witness,
}

/// A member of the group.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Its state, as in `ha.status`.
    pub state: String,
    /// The report is this member's.
    pub is_local: bool,
    /// It counts for the majority.
    pub votes: bool,
    /// Commits wait for it, or for any of several.
    pub is_awaited: bool,
    /// It is a reporting standby.
    pub is_reporting: bool,
    /// It is outside the only region that votes.
    pub is_remote: bool,
    /// What is wrong with it, besides its state.
    pub faults: Vec<Fault>,
    /// The seconds since it was heard of, if it is absent.
    pub silent_for: Option<f64>,
}

/// A fault of a member that its state does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// It has damaged pages.
    Damaged,
    /// It refuses writes because its disk is full of WAL.
    DiskFull,
    /// It lacks WAL and flushes none, so it confirms no commits.
    NotFlushing,
    /// Its replay waits for a query.
    HeldByQuery,
    /// A forced promotion has left it behind.
    LeftBehind,
    /// Its release is too old for the group.
    TooOld,
    /// As the primary it could not continue all logical slots.
    LacksSlots,
    /// No other member can connect to its port.
    BlockedPort,
    /// It stays in an earlier generation until a user has decided on its lost commits.
    AwaitsRejoin,
    /// A fault that only a later release knows.
    #[serde(other)]
    Other,
}

/// A set of faults that fits into shared memory. All zero bytes are the empty set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Faults(u16);

impl Faults {
    const ALL: [Fault; 9] = [
        Fault::Damaged,
        Fault::DiskFull,
        Fault::NotFlushing,
        Fault::HeldByQuery,
        Fault::LeftBehind,
        Fault::TooOld,
        Fault::LacksSlots,
        Fault::BlockedPort,
        Fault::AwaitsRejoin,
    ];

    /// Adds a fault if it is `present`.
    pub fn note(&mut self, fault: Fault, present: bool) {
        self.0 |= u16::from(present) << fault as u16;
    }

    /// Whether the set has this fault.
    pub fn has(self, fault: Fault) -> bool {
        self.0 & (1 << fault as u16) != 0
    }

    /// The faults in the set.
    pub fn to_vec(self) -> Vec<Fault> {
        Faults::ALL.into_iter().filter(|fault| self.has(*fault)).collect()
    }
}

impl Member {
    /// Whether it has this fault.
    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// Whether the report's member hears nothing of it.
    pub fn is_absent(&self) -> bool {
        ["unreachable", "unknown"].contains(&self.state.as_str())
    }

    /// Whether it does what its role asks.
    pub fn works(&self) -> bool {
        ["running", "streaming", "delayed"].contains(&self.state.as_str())
    }

    fn confirms(&self) -> bool {
        ["streaming", "catching up", "stalled"].contains(&self.state.as_str())
            && !self.has(Fault::NotFlushing)
    }
}

/// A standby, as a successor of the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// Its name.
    pub name: String,
    /// Why a failover could not choose it now.
    pub obstacle: Option<Ineligibility>,
    /// What would follow if it took over.
    #[serde(flatten)]
    pub effects: Effects,
}

/// What would follow if a standby took over.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Effects {
    /// It could be chosen, but has no complete copy of some logical slots.
    pub loses_slots: bool,
    /// The standbys that it would lack, even with the present primary as one of them.
    pub after_switchover: Option<Shortfall>,
    /// Otherwise: its commits would stop while the present primary is missing.
    pub after_failover: Option<Shortfall>,
}

/// A primary has fewer standbys than the settings ask for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// Commits stop. Otherwise they go on without the missing copies.
    pub stops: bool,
    /// A clause that says so, and names the settings.
    pub text: String,
}

/// Why a failover could not choose a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ineligibility {
    /// It is a witness, or the primary.
    NoStandby,
    /// It is outside the only region that votes.
    Remote,
    /// It is a reporting standby.
    Reporting,
    /// It is new, and has no vote yet.
    NoVote,
    /// Its priority is 0, or it has the tag `nofailover`.
    Excluded,
    /// It is a delayed standby.
    Delayed,
    /// It does not respond.
    Silent,
    /// It responds, but is failing or stalled.
    Impaired,
    /// It has not caught up since a restore, a re-clone or its start.
    NotReady,
    /// It lags by more than `maximum_lag_on_failover`.
    Lag,
    /// Automatic failover is paused.
    Paused,
    /// The members that are left lack a majority, or may lack acknowledged commits.
    TooFewMembers,
    /// An obstacle that only a later release knows.
    #[serde(other)]
    Other,
}

impl Ineligibility {
    /// Whether the owner has chosen it, so that waiting does not help.
    fn is_by_design(self) -> bool {
        matches!(
            self,
            Ineligibility::Remote
                | Ineligibility::Reporting
                | Ineligibility::Excluded
                | Ineligibility::Delayed
        )
    }
}

/// A procedure of the whole group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Procedure {
    /// A planned change of primary.
    Switchover {
        /// The next primary, if one was named.
        member: Option<String>,
    },
    /// A rolling restart.
    Restart {
        /// The member whose turn it is.
        member: String,
    },
    /// A restore of the whole group.
    Restore {
        /// The member with the restored copy, once that is ready. From then on the group takes no writes.
        member: Option<String>,
        /// The group has given up its former history, so it is too late to cancel.
        is_final: bool,
    },
    /// A major upgrade, for which this group has stopped its writes.
    Upgrade {
        /// The group that serves the clients now. None in an upgrade in place.
        moved_to: Option<String>,
    },
    /// A procedure that only a later release knows.
    #[serde(other)]
    Other,
}

impl Report {
    /// Judges the facts.
    pub fn new(facts: Facts) -> Report {
        let (verdict, findings) = verdict::judge(&facts);
        Report {
            group: facts.group,
            verdict,
            members: facts.members,
            candidates: facts.candidates,
            procedure: facts.procedure,
            findings,
            survey_age: facts.survey.is_some().then_some(facts.survey_age),
            doctor_age: facts.doctor_age,
            backups: facts.survey.as_ref().and_then(|survey| survey.backups.clone()),
            groups: facts.survey.map(|survey| survey.groups),
        }
    }

    /// The report of a member that can tell nothing, for this reason.
    pub fn unknown(why: Finding) -> Report {
        Report {
            verdict: Verdict::new(Writes::Unknown, None, Some(&why)),
            findings: vec![why],
            ..Report::default()
        }
    }

    /// The member of this name.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Whether it has a finding of this kind.
    pub fn finds(&self, kind: Kind) -> bool {
        self.findings.iter().any(|finding| finding.kind == kind)
    }
}

//! Findings: what is wrong, and what to do about it. Programs decide by the kind and the subject, never by the texts.

use serde::{Deserialize, Serialize};

use super::StreamStatus;
use crate::text::shell_word;

/// The advice for a group whose failover is paused.
pub const RESUME: &str = "Turn automatic failover on again: pg_ha resume";

/// The advice for a group that an upgrade in place has retired.
pub const UPGRADE: &str = "Run \"pg_ha upgrade --in-place\" on each member's host to go on, or add --back to return to the \
                           old version.";

/// Declares the kinds, each with its name for programs.
macro_rules! kinds {
    ($($(#[$attribute:meta])* $variant:ident = $name:literal,)*) => {
        /// The kind of a finding. Its subject is a member's name, unless the kind says otherwise.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Kind {
            $($(#[$attribute])* #[serde(rename = $name)] $variant,)*
        }

        impl Kind {
            /// Its name for programs.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Kind::$variant => $name,)*
                }
            }
        }
    };
}

kinds! {
    /// The member does not know its group, or the primary's survey.
    Unknown = "unknown",
    /// A forced promotion has left the member behind.
    LeftBehind = "left_behind",
    /// The member reaches no majority.
    NoMajority = "no_majority",
    /// No primary takes writes. The subject is the last one, if there is one.
    NoPrimary = "no_primary",
    /// The group is being restored on the member.
    Restore = "restore",
    /// A major upgrade has stopped the group's writes. The subject is the group.
    Upgrade = "upgrade",
    /// The group joins a cluster, or has parted from one. The subject is the group.
    Closed = "closed",
    /// A strict database cannot get its token. The subject is its holder.
    NoToken = "no_token",
    /// The primary's disk is full of WAL.
    DiskFull = "disk_full",
    /// Too few standbys confirm the primary's commits.
    TooFewStandbys = "too_few_standbys",
    /// The member does not answer.
    MemberDown = "member_down",
    /// The member answers, but does not do its work.
    MemberFaulty = "member_faulty",
    /// The member has damaged pages.
    Damaged = "damaged",
    /// A subscription is disabled. It is the subject, as in the next three.
    SubscriptionDisabled = "subscription_disabled",
    /// A subscription does not reach its provider.
    SubscriptionDown = "subscription_down",
    /// A subscription has stopped on an error.
    SubscriptionFailed = "subscription_failed",
    /// A subscription has changes in quarantine.
    Quarantine = "quarantine",
    /// Another group does not fetch this group's changes. It is the subject.
    SubscriberAbsent = "subscriber_absent",
    /// The groups of a sharded cluster do not reach each other. The subject is this group.
    Shards = "shards",
    /// The primary cannot archive WAL.
    ArchiveFailing = "archive_failing",
    /// The backups' repository lacks files, or cannot be read. The subject is the group, as in the next four.
    Repository = "repository",
    /// The last backup has failed, or is late.
    BackupOverdue = "backup_overdue",
    /// The last verification of a backup has failed, or is late.
    VerificationOverdue = "verification_overdue",
    /// Automatic failover is paused.
    Paused = "paused",
    /// The group has two voters, and so no automatic failover.
    TwoVoters = "two_voters",
    /// As the primary, the member could not continue all logical slots.
    LacksSlots = "lacks_slots",
    /// A router says that clients wait for a backend. The subject is the pool's role and database.
    ClientsWait = "clients_wait",
    /// A check of the primary's doctor has failed. The subject is the check's name.
    Doctor = "doctor",
    /// A finding of a primary that runs another release.
    #[serde(other)]
    Other = "other",
}

impl Kind {
    /// Whether a finding of this kind can be the verdict's. The others are only listed.
    pub fn is_urgent(self) -> bool {
        !matches!(
            self,
            Kind::TwoVoters | Kind::LacksSlots | Kind::ClientsWait | Kind::Doctor
        )
    }
}

/// Something that is wrong.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// Its kind.
    pub kind: Kind,
    /// What it is about; see [`Kind`].
    pub subject: String,
    /// What is wrong, as a clause.
    pub found: String,
    /// What to do, and where, as a sentence.
    pub advice: String,
    /// The seconds since it was last observed.
    #[serde(default)]
    pub age: f64,
}

impl Finding {
    /// A finding that was observed just now.
    pub fn new(kind: Kind, subject: &str, found: impl Into<String>, advice: impl Into<String>) -> Finding {
        Finding {
            kind,
            subject: subject.to_owned(),
            found: found.into(),
            advice: advice.into(),
            age: 0.0,
        }
    }

    /// The finding of a member whose controller does not answer.
    pub fn of_silent_controller(member: &str) -> Finding {
        let found = format!("the controller of {member} does not answer");
        let advice = "Run pg_ha status on another member.";
        Finding::new(Kind::Unknown, member, found, advice)
    }

    /// The finding of a group whose first database refuses writes.
    pub fn of_closed_gate(group: &str, primary: &str) -> Finding {
        let advice = format!("See ha.status_join on {primary}.");
        Finding::new(Kind::Closed, group, "the group is joining, or has parted", advice)
    }

    /// A strict database's token is with the group `holder`, whose subscription on `primary` has this `status`.
    pub fn of_token(holder: &str, primary: &str, status: StreamStatus) -> Option<Finding> {
        let advice = match status {
            StreamStatus::Down => format!(
                "Bring that group or its link back; only if it is gone for good, run pg_ha part --group --force {}",
                shell_word(holder)
            ),
            StreamStatus::Disabled | StreamStatus::Failed => format!("Run pg_ha doctor on {primary}."),
            StreamStatus::Initializing | StreamStatus::Replicating => return None,
        };
        let found = format!("the token is with group {holder}, from which no changes arrive");
        Some(Finding::new(Kind::NoToken, holder, found, advice))
    }

    /// A strict database's token is here, but the others may have removed this group while it was down.
    pub fn of_first_contact(group: &str) -> Finding {
        Finding::new(
            Kind::NoToken,
            group,
            "the group has restarted, and has not heard from the others since",
            "Restore the link; only if they have not removed it, call ha.node_accept_writes().",
        )
    }
}

//! The decision of a host: resume, follow, found, wait or refuse; and its reply to a founder. It does no I/O.
//!
//! The container's [decision](crate::setup::decision) chooses between following and founding. Hosts have no common
//! definition, so their files may differ and change. This adds the promise, by which a host counts as empty for one founder
//! only.

use serde::{Deserialize, Serialize};

use crate::setup::address::Address;
use crate::setup::decision::{self, Answer, Decision, PeerState, Stage};
use crate::setup::roll_call;
use crate::terminal::error::Error;

/// A member as a file lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) address: Address,
    pub(super) is_witness: bool,
}

/// A file's members in the order of their names, as one of them sees them.
#[derive(Debug, Clone)]
pub(super) struct Roster {
    pub(super) members: Vec<Entry>,
    pub(super) own: Entry,
}

impl Roster {
    pub(super) fn founder(&self) -> &Entry {
        let first = self.members.iter().find(|entry| !entry.is_witness);
        first.unwrap_or(&self.own)
    }

    pub(super) fn is_founder(&self) -> bool {
        *self.founder() == self.own
    }

    pub(super) fn others(&self) -> impl Iterator<Item = &Entry> {
        self.members.iter().filter(|entry| **entry != self.own)
    }

    /// Equal for files with the same members.
    pub(super) fn list(&self) -> Vec<String> {
        let kind = |entry: &Entry| if entry.is_witness { " witness" } else { "" };
        let members = self.members.iter();
        Vec::from_iter(members.map(|entry| format!("{} {}{}", entry.name, entry.address, kind(entry))))
    }

    /// The state of a member, as far as the list tells.
    pub(super) fn state_of(&self, entry: &Entry, stage: Stage) -> PeerState {
        PeerState {
            address: entry.address.clone(),
            founder: self.founder().address.clone(),
            stage,
            cluster: None,
            remains: None,
            wal_end: None,
            is_detached: false,
            is_primary: false,
            is_ready: false,
            is_stopping: false,
        }
    }
}

/// What the host has in the member's place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Data {
    /// No server, or Debian's default one as `initdb` has left it.
    Nothing,
    /// No server, but these traces of one.
    Missing(Vec<String>),
    /// A server that is no member.
    Server,
    Member,
}

/// A set-up that has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SetUp {
    Founding,
    Following,
}

/// A host that asks the others whether they are empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Founder {
    pub(super) name: String,
    /// Random, and kept until its group exists. A founder that has lost it may have had a group.
    pub(super) token: String,
}

/// What a host knows of itself.
#[derive(Debug, Clone)]
pub(super) struct Host {
    pub(super) data: Data,
    pub(super) unfinished: Option<SetUp>,
    /// The founder to which it has said that it is empty.
    pub(super) promise: Option<Founder>,
    /// The member of a running group that has asked for this host.
    pub(super) caller: Option<Address>,
    /// A running group would have called by now.
    pub(super) has_listened: bool,
}

/// A host's reply to a founder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    /// The host stores its promise before it says this.
    Empty,
    OtherList,
    /// To the founder of this name.
    Promised(String),
    NotEmpty,
    Listening,
}

/// What a host replies to a founder with this list of members.
pub(super) fn reply(host: &Host, roster: &Roster, founder: &Founder, list: &[String]) -> Reply {
    if host.data != Data::Nothing || host.unfinished == Some(SetUp::Following) || host.caller.is_some() {
        return Reply::NotEmpty;
    }
    if list != roster.list() || roster.is_founder() {
        return Reply::OtherList;
    }
    match &host.promise {
        Some(other) if other.token != founder.token => Reply::Promised(other.name.clone()),
        _ if !host.has_listened => Reply::Listening,
        _ => Reply::Empty,
    }
}

/// Whether the host collects promises. It binds nobody if it could not found anyway.
pub(super) fn asks(host: &Host, roster: &Roster) -> bool {
    let is_free = host.promise.is_none() && host.caller.is_none();
    roster.is_founder() && is_free && matches!(stage(host), Ok(Stage::Empty | Stage::Plain))
}

/// Fails for a host that is no place for a member, whatever the others say.
pub(super) fn stage(host: &Host) -> Result<Stage, Error> {
    match (&host.data, host.unfinished) {
        (Data::Member, _) => Ok(Stage::Member),
        (Data::Missing(traces), _) => Err(Error::new("this host has had a server, whose data is missing")
            .detail(format!("These are left of it: {}.", traces.join(", ")))
            .hint("Is its volume mounted? If the data is gone for good, remove them, and run this command again.")),
        (Data::Server, None) => Err(Error::new("this host has a server that is no member of a group")
            .detail("It has been used, or is not Debian's default server.")
            .hint(
                "Adopt it with \"pg_ha init\", or with \"pg_ha standby\" if it is a standby, and run this command again. If \
                 you do not need its data, remove it.",
            )),
        (_, Some(SetUp::Following)) => Ok(Stage::Following),
        // An interrupted founder asks again.
        (Data::Server, Some(SetUp::Founding)) => Ok(Stage::Plain),
        (Data::Nothing, _) => Ok(Stage::Empty),
    }
}

/// What the host does next. `answers` has one entry for each other member.
pub(super) fn decide(host: &Host, roster: &Roster, answers: &[Answer]) -> Decision {
    let stage = match stage(host) {
        Ok(Stage::Member) => return Decision::Start,
        Ok(stage) => stage,
        Err(error) => return Decision::Refuse(error),
    };
    let has_group = decision::reports(answers).any(|peer| peer.stage == Stage::Member);
    match decision::decide(&roster.state_of(&roster.own, stage), answers) {
        Decision::Refuse(_) => Decision::Refuse(
            Error::new("this host has begun to found a group, and is no longer the one to do that")
                .hint("Run this command with the earlier file. Or stop this host's server, and remove its directories."),
        ),
        decision if has_group || !roster.is_founder() || stage == Stage::Following => decision,
        _ if let Some(caller) = &host.caller => Decision::Wait(format!(
            "{}; its member at {caller} does not let this host follow yet",
            roll_call::called_by(caller).message
        )),
        _ if let Some(founder) = &host.promise => Decision::Wait(format!(
            "this host has promised to join the group of \"{}\"",
            founder.name
        )),
        Decision::CreateGroup if !host.has_listened => {
            Decision::Wait("a running group may still ask for this host".to_owned())
        }
        decision => decision,
    }
}

#[cfg(test)]
mod tests;

//! A restore of the whole group: what `pg_ha restore --group` exchanges with its member and with `pg_ha_backup`, and what
//! it leaves in the data directory and in the archive. `docs/internals/group-restore.md` describes the steps.

use std::collections::BTreeMap;

use pg_ha_model::Lsn;
use serde::{Deserialize, Serialize};

use crate::config::{Driver, Repository};
use crate::objects::Object;
use crate::room::{Place, Sizes};
use crate::time::{self, Written};

/// Holds the restored copy and the former data, in the data directory and in each tablespace location. So both are moved by
/// renaming. Base backups, `pg_rewind` and pgBackRest skip its entries because of their prefix.
pub const DIRECTORY: &str = "pg_ha_restore";
/// The restored copy.
pub const COPY: &str = "pg_ha_restore/pgsql_tmp_copy";
/// The file in the copy that has its [`Readiness`]. Once it exists, only the member's server touches the copy.
pub const READY_FILE: &str = "pg_ha_ready";

/// The file in a restored data directory that has its [`Founding`], until the new group is set up.
pub const FOUNDING_FILE: &str = "pg_ha_founding";
/// The entry with the name under which a group owns its repository, if it has taken that over from a lost one.
pub const OWNER_ENTRY: &str = "backup.owner";

/// The entry with a list of [`MemberOption`], for the members that a restored group has yet to get back.
pub const AWAITED_ENTRY: &str = "restore.awaited";

/// A member's name, an option of `ha.node_set()`, and its value.
pub type MemberOption = (String, String, String);

/// The settings that WAL records for standbys. The copy must write its first WAL with the member's values.
pub const RECORDED_SETTINGS: [&str; 6] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "wal_level",
    "wal_log_hints",
];

/// Where a member keeps the data that it had before the restore with this timeline.
#[must_use]
pub fn former_data(timeline: u32) -> String {
    format!("{DIRECTORY}/pgsql_tmp_before_timeline_{timeline}")
}

/// The argument of `ha.restore_step()`. The numbers are those of the attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// The primary commits and completes its segment, so that a recovery can reach any time up to now.
    Mark,
    Prepare(u32),
    Begin(u32),
    Finish {
        number: u32,
        timeline: u32,
    },
    Cancel(u32),
    /// Sets [`OWNER_ENTRY`].
    Inherit(String),
    /// Sets [`AWAITED_ENTRY`].
    Await(Vec<MemberOption>),
    /// Fills in [`Standing::holdings`].
    Survey,
}

/// What a member has for itself, and a restore needs or ends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    pub places: Vec<Place>,
    /// The physical slots of other tools.
    pub slots: Vec<String>,
}

/// A timeline and a position on it.
pub type Position = (u32, u64);

/// The result of `ha.restore_step()`: how a restore stands, as one member knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The log has taken the step.
    pub has_succeeded: bool,
    /// After [`Step::Mark`]: the end of the primary's commit.
    pub mark: Option<Position>,
    /// The entry of the last attempt.
    pub attempt: String,
    /// This member's id.
    pub node: u16,
    /// The name of the member whose attempt stops writes.
    pub restoring_member: Option<String>,
    /// The first timeline of the last finished restore.
    pub restored: Option<u32>,
    /// No primary has been confirmed since that restore.
    pub is_unconfirmed: bool,
    /// The timeline of the last confirmed primary.
    pub timeline: u32,
    /// The highest timeline that the group has reserved.
    pub last_timeline: u32,
    /// How far this member's server has replayed or written.
    pub replayed: Position,
    /// Why this member cannot restore the group, and what to do.
    pub obstacle: Option<(String, String)>,
    /// The names of the delayed standbys.
    pub delayed: Vec<String>,
    pub repository: Option<Repository>,
    /// The group has been through an upgrade in place.
    pub was_upgraded: bool,
    /// Empty, except after [`Step::Survey`].
    #[serde(default)]
    pub holdings: Holdings,
}

/// The user's choice of a backup and a target, with the names of the options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    pub from: Option<String>,
    pub driver: Option<Driver>,
    pub repo: Option<String>,
    #[serde(default)]
    pub key_file: Option<String>,
    pub backup: Option<String>,
    pub target_time: Option<String>,
    pub target_lsn: Option<String>,
    pub target_name: Option<String>,
    pub target_timeline: Option<String>,
}

/// A database in which the group keeps its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Database {
    pub oid: String,
    pub name: String,
    /// The version of the extension.
    pub version: String,
    /// The rows of `ha.node_catalog`, as JSON.
    pub nodes: String,
}

/// What does not go back in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Present {
    pub system_identifier: String,
    pub databases: Vec<Database>,
    /// The rows of `pg_authid` for the nodes' roles, each with the list `parents`, as JSON.
    pub roles: String,
    /// The values of [`RECORDED_SETTINGS`].
    pub settings: BTreeMap<String, String>,
}

/// What `pg_ha_backup` does for the command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Work {
    /// Waits until the WAL before a position is archived. Its answer is the name of a file that is missing, if any.
    AwaitWal {
        end: Position,
        seconds: u64,
        /// All WAL since the newest backup must be there too.
        is_thorough: bool,
    },
    /// Restores the copy, on a timeline beyond `last_timeline` and the archive's. Its answer is a [`Prepared`].
    Prepare {
        choice: Choice,
        last_timeline: u32,
        present: Present,
    },
    /// Gives the copy another present.
    Update(Present),
    /// Makes the copy ready.
    Complete { timeline: u32, departure: Departure },
    /// Removes the copy.
    Discard,
}

/// A piece of [`Work`] for a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub data_directory: String,
    /// The group's.
    pub repository: Option<Repository>,
    pub work: Work,
}

/// A copy that has reached its target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// Its own timeline.
    pub timeline: u32,
    /// Where that begins.
    pub lsn: u64,
    /// The time of its last transaction, if it has replayed one.
    pub last_transaction: Option<String>,
    /// PostgreSQL's own subscriptions, which were enabled at the target.
    pub subscriptions: Vec<String>,
    /// The program of `Release::PREVIOUS` gives neither this nor the next.
    #[serde(default)]
    pub sizes: Sizes,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<Object>,
}

/// What a restored server tells of a group that has lost every member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    pub repository: Repository,
    /// The name under which that group has owned the repository.
    pub owner: Option<String>,
    /// The replicated databases, beginning with the first.
    pub databases: Vec<String>,
    pub is_schema_manual: bool,
    /// The lost member's settings for its router and for HTTP.
    pub settings: BTreeMap<String, String>,
    /// The group's last configuration, if the repository has it.
    pub document: Option<String>,
    /// The group's parameters at the time of the base backup, except those with a secret, which no document has.
    pub former_parameters: Vec<String>,
}

/// What a server must know to install a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    pub timeline: u32,
    /// The timeline that the copy has left, and the number of the segment in which it has. The archive has all before.
    pub fork: Position,
    /// The archive has the history files up to this timeline.
    pub archived_history: u32,
}

/// The group's departure from a history. It is a comment in the restored timeline's history file, and PostgreSQL copies it
/// into those of later timelines. So the archive itself says which history was live at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The last timeline of the abandoned history.
    pub timeline: u32,
    /// It has no acknowledged commit beyond this position. None if that is not known.
    pub end: Option<u64>,
    /// When it was abandoned.
    pub at: i64,
}

const DEPARTURE: &str = "# pg_ha abandoned timeline ";
const UNKNOWN_END: &str = "unknown";

impl Departure {
    /// The last one in a history file.
    #[must_use]
    pub fn last_in(history: &str) -> Option<Departure> {
        let line = history
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix(DEPARTURE))?;
        let (timeline, rest) = line.split_once(", end ")?;
        let (end, at) = rest.split_once(", at ")?;
        let Written::Absolute(at) = time::parse(at)? else {
            return None;
        };
        Some(Departure {
            timeline: timeline.parse().ok()?,
            end: end.parse::<Lsn>().ok().map(|end| end.0),
            at,
        })
    }

    /// A history file that ends with this departure, and with no other that an earlier attempt has added.
    #[must_use]
    pub fn added_to(self, history: &str) -> String {
        let mut lines: Vec<&str> = history.lines().collect();
        lines.pop_if(|line| line.starts_with(DEPARTURE));
        let end = self
            .end
            .map_or(UNKNOWN_END.to_owned(), |end| Lsn(end).to_string());
        format!(
            "{}\n{DEPARTURE}{}, end {end}, at {}\n",
            lines.join("\n"),
            self.timeline,
            time::format(self.at)
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wal::History;

    #[test]
    fn a_departure_keeps_its_stored_form_and_is_inherited() {
        let departure = Departure {
            timeline: 2,
            end: Some(0x500_0060),
            at: 1_000_000,
        };
        let own = departure.added_to("1\t0/3000100\tbefore\n");
        assert_eq!(
            own,
            "1\t0/3000100\tbefore\n# pg_ha abandoned timeline 2, end 0/5000060, at 1970-01-01 00:00:01.000000+00\n"
        );
        let child = own + "\n10\t0/3000200\tno target\n";
        assert_eq!(Departure::last_in(&child), Some(departure));
        assert_eq!(
            History::parse(11, &child).past,
            [(1, 0x300_0100), (10, 0x300_0200)]
        );
        assert_eq!(Departure::last_in("1\t0/3000100\tbefore\n"), None);
    }

    proptest! {
        #[test]
        fn the_last_departure_counts(timeline: u32, end: Option<u64>, at in 0..1_i64 << 52, other in "\\PC*") {
            let first = Departure { timeline: 1, end: None, at: 0 };
            let last = Departure { timeline, end, at };
            let inherited = first.added_to("1\t0/1\tx") + "9\t0/2\tx\n";
            let text = last.added_to(&first.added_to(&inherited));
            prop_assert_eq!(Departure::last_in(&text), Some(last));
            prop_assert_eq!(text.matches(DEPARTURE).count(), 2);
            let _no_panic = Departure::last_in(&format!("{DEPARTURE}{other}"));
        }
    }
}

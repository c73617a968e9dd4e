//! The answers to requests.

use pg_ha_consensus::CommandError;
use pg_ha_model::PgTimestamp;
use pg_ha_model::report::Shortfall;
use serde::{Deserialize, Serialize};

use crate::sync_set::STRICT_ADVICE;

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Whether the change was made, or holds.
    Flag(bool),
    /// What has happened.
    Message(String),
    /// A switchover is scheduled. The caller formats the time.
    Scheduled {
        /// The target, for a message.
        to: String,
        /// When.
        at: PgTimestamp,
    },
}

/// An error from the controller, for the session to raise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestError {
    /// Five characters.
    pub sqlstate: String,
    /// The primary message.
    pub message: String,
    /// Empty if there is none.
    pub detail: String,
    /// Empty if there is none.
    pub hint: String,
}

impl RequestError {
    /// An error without detail and hint.
    pub fn new(sqlstate: &str, message: impl Into<String>) -> RequestError {
        RequestError {
            sqlstate: sqlstate.to_owned(),
            message: message.into(),
            detail: String::new(),
            hint: String::new(),
        }
    }

    /// Sets the detail.
    pub fn detail(mut self, detail: impl Into<String>) -> RequestError {
        self.detail = detail.into();
        self
    }

    /// Sets the hint.
    pub fn hint(mut self, hint: impl Into<String>) -> RequestError {
        self.hint = hint.into();
        self
    }
}

/// The error for a server that is in no group.
pub fn no_member() -> RequestError {
    RequestError::new("55000", "this server is not a member of a group yet")
        .detail("The controller has no group state.")
        .hint(
            "On a primary, create the node first. Register a standby on its primary with ha.standby_create().",
        )
}

/// The error for a request that the group's state does not allow.
pub(super) fn refused(message: impl Into<String>) -> RequestError {
    RequestError::new("55000", message)
}

/// Makes a clause a sentence.
pub(super) fn sentence(clause: &str) -> String {
    let mut characters = clause.chars();
    let first = characters.next().into_iter().flat_map(char::to_uppercase);
    let stop = if clause.ends_with('.') { "" } else { "." };
    format!("{}{}{stop}", String::from_iter(first), characters.as_str())
}

/// For the answer to a change of primary: what the sync settings do to its commits.
pub(super) fn describe_shortfall(when: &str, shortfall: &Shortfall) -> String {
    let advice = if shortfall.stops { STRICT_ADVICE } else { "" };
    format!("{when} {}. {advice}", shortfall.text)
        .trim_end()
        .to_owned()
}

/// For lists in messages: `"a", "b"`.
pub(super) fn quoted_list<'s>(names: impl IntoIterator<Item = &'s str>) -> String {
    let quoted: Vec<String> = names.into_iter().map(|name| format!("\"{name}\"")).collect();
    quoted.join(", ")
}

pub(super) fn command_error(error: &CommandError) -> RequestError {
    let sqlstate =
        match error {
            CommandError::NoRegion { member, setting } => {
                return RequestError::new("55000", format!("member \"{member}\" needs a region"))
                .detail(format!("Under {setting}, every member of the group must have one."))
                .hint(
                    "Set a member's region with ha.node_set(name, 'region', ...), and give a new member one \
                     with the argument region or the option --region.",
                );
            }
            CommandError::NoMember(_) => "42704",
            CommandError::Duplicate(_) => "42710",
            CommandError::Name(_) => "42602",
            CommandError::Setting(_) | CommandError::LimitExceeded { .. } => "22023",
            _ => "55000",
        };
    RequestError::new(sqlstate, "the group rejected the change")
        .detail(format!("{error}."))
        .hint("Check ha.status and ha.config.")
}

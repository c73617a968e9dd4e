//! The survey: the part of the report that only the primary can know. It passes that on to the other members.

use serde::{Deserialize, Serialize};

use super::{Finding, Kind};
use crate::sql::{quote_identifier, quote_literal};

/// What the primary has found beyond the members.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// Why the group takes no writes although it has a primary.
    pub gate: Option<Finding>,
    /// The other findings, the worst first.
    pub findings: Vec<Finding>,
    /// This group, and then those that it subscribes to.
    pub groups: Vec<Group>,
    /// The group's backups.
    pub backups: Option<Backups>,
    /// When the doctor's findings among them were made, in microseconds of the primary's clock.
    pub doctor_ran_at: Option<i64>,
}

/// A group's backups. Their faults are findings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backups {
    /// The group has a place for backups.
    pub is_configured: bool,
    /// When the last good backup has ended.
    pub last_backup_at: Option<String>,
}

/// A writable group, as its primary has described it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    /// Its name.
    pub name: String,
    /// Its last known primary.
    pub primary: String,
    /// Its subscriptions, those with a fault first. None if it has not said, or no changes arrive from it.
    pub streams: Option<Vec<Stream>>,
    /// The tables in which it has seen the most writes lose a conflict. It says nothing if `streams` is None.
    pub lost_writes: Vec<LostWrites>,
}

/// The acknowledged writes to a table that have lost a conflict within a day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWrites {
    /// The table's database, unless that is the group's first.
    pub database: Option<String>,
    /// The table.
    pub table: String,
    /// Their number.
    pub writes: i64,
}

/// A subscription.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// Its name.
    pub subscription: String,
    /// Its database, unless that is the group's first.
    pub database: Option<String>,
    /// The node from which it gets changes.
    pub provider: String,
    /// Its status.
    pub status: StreamStatus,
    /// It has changes in quarantine.
    pub has_quarantine: bool,
}

/// The status of a subscription's workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamStatus {
    /// Being set up: connecting for the first time.
    Initializing,
    /// Changes flow.
    Replicating,
    /// Switched off by `ha.sub_disable`.
    Disabled,
    /// The provider cannot be reached; the workers go on trying.
    Down,
    /// A change cannot be applied, or the provider rejects the stream; an operator must intervene.
    Failed,
}

impl StreamStatus {
    /// In the order of their numbers.
    pub const ALL: [StreamStatus; 5] = [
        StreamStatus::Initializing,
        StreamStatus::Replicating,
        StreamStatus::Disabled,
        StreamStatus::Down,
        StreamStatus::Failed,
    ];

    /// Its name in the views.
    pub fn as_str(self) -> &'static str {
        match self {
            StreamStatus::Initializing => "initializing",
            StreamStatus::Replicating => "replicating",
            StreamStatus::Disabled => "disabled",
            StreamStatus::Down => "down",
            StreamStatus::Failed => "failed",
        }
    }

    /// The status of a row of `ha.status_subscriptions`. One that copies or waits has a running stream.
    pub fn of_view(status: &str) -> StreamStatus {
        let known = StreamStatus::ALL
            .into_iter()
            .find(|known| known.as_str() == status);
        known.unwrap_or(StreamStatus::Replicating)
    }

    /// Whether no changes arrive, so that the lag is not known either.
    pub fn is_stopped(self) -> bool {
        matches!(
            self,
            StreamStatus::Disabled | StreamStatus::Down | StreamStatus::Failed
        )
    }
}

impl Stream {
    /// Whether it has a finding.
    pub fn has_fault(&self) -> bool {
        self.status.is_stopped() || self.has_quarantine
    }

    /// Its worst fault. `node` is the primary that runs it.
    pub fn finding(&self, node: &str) -> Option<Finding> {
        let provider = &self.provider;
        let place = self.database.as_ref().map_or_else(
            || node.to_owned(),
            |database| format!("{node}, in database {}", quote_identifier(database)),
        );
        let (kind, fault, advice) = match self.status {
            StreamStatus::Disabled => (
                Kind::SubscriptionDisabled,
                "is disabled",
                format!(
                    "On {place}, run: SELECT ha.sub_enable({})",
                    literal(&self.subscription)
                ),
            ),
            StreamStatus::Down => (
                Kind::SubscriptionDown,
                "is down",
                format!("Start {provider}; if it runs, pg_ha doctor on {node} says why it is not reached."),
            ),
            StreamStatus::Failed => (
                Kind::SubscriptionFailed,
                "has failed",
                format!("Run pg_ha doctor on {node}, which has the error and its cure."),
            ),
            _ if self.has_quarantine => (
                Kind::Quarantine,
                "has changes in quarantine",
                format!(
                    "On {place}, remove the cause that ha.exceptions shows, and run: SELECT ha.exception_retry()"
                ),
            ),
            _ => return None,
        };
        let found = format!("the subscription of {node} from {provider} {fault}");
        Some(Finding::new(kind, &self.subscription, found, advice))
    }
}

/// A string constant as a person would type it.
fn literal(text: &str) -> String {
    if text.contains(['\\', '\'']) {
        quote_literal(text)
    } else {
        format!("'{text}'")
    }
}

impl Group {
    /// The faults of its subscriptions.
    pub fn findings(&self) -> impl Iterator<Item = Finding> {
        let streams = self.streams.iter().flatten();
        streams.filter_map(|stream| stream.finding(&self.primary))
    }

    /// Keeps at most `room` streams, and those with a fault first. Returns the room that is left.
    pub fn limit_streams(&mut self, room: usize) -> usize {
        let Some(streams) = &mut self.streams else {
            return room;
        };
        streams.sort_by_key(|stream| (!stream.status.is_stopped(), !stream.has_fault()));
        // A group's worst fault is never left out.
        let least = usize::from(streams.first().is_some_and(Stream::has_fault));
        streams.truncate(room.max(least));
        room.saturating_sub(streams.len())
    }
}

//! The requests of `ha.node_exchange()`. Besides the [handshake](super::handshake) it carries questions to a member, because
//! the role of a DSN may call it on every version of the catalog.
//!
//! A question and its answer are under the same key of a JSON object.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::connection::Peer;
use super::handshake::{FORMAT, invalid};
use crate::pg::error::SqlResult;
use crate::pg::libpq::FirstValue;

/// What a question is about.
#[derive(Clone, Copy)]
pub(crate) enum Topic {
    /// What the member has beside its group's configuration.
    Configuration,
    /// The failed checks of the member's doctor.
    Findings,
    /// What clients would find there after a change of primary.
    Profile,
    /// Whether it could use a directory for a tablespace.
    Tablespace,
    /// The pages that it lacks.
    MissingPages,
    /// The public keys of its file for encrypted backups.
    BackupKeys,
    /// The pages that it has in memory.
    Memory,
    /// Whether it may have commits that a forced promotion has lost.
    LostCommits,
}

pub(crate) enum Exchange {
    Handshake(Value),
    Question(Topic, Value),
}

impl Exchange {
    pub(crate) fn of(mut request: Value) -> Exchange {
        let question = |topic: Topic| Some(Exchange::Question(topic, request.get_mut(topic.key())?.take()));
        let found = [
            Topic::Configuration,
            Topic::Findings,
            Topic::Profile,
            Topic::Tablespace,
            Topic::MissingPages,
            Topic::BackupKeys,
            Topic::Memory,
            Topic::LostCommits,
        ]
        .into_iter()
        .find_map(question);
        found.unwrap_or(Exchange::Handshake(request))
    }
}

impl Topic {
    fn key(self) -> &'static str {
        match self {
            Topic::Configuration => "configuration",
            Topic::Findings => "findings",
            Topic::Profile => "profile",
            Topic::Tablespace => "tablespace",
            Topic::MissingPages => "missing_pages",
            Topic::BackupKeys => "backup_keys",
            Topic::Memory => "memory",
            Topic::LostCommits => "lost_commits",
        }
    }

    /// The function's result for this answer.
    pub(crate) fn reply(self, answer: Value) -> Value {
        Value::from_iter([(self.key(), answer)])
    }

    pub(crate) fn ask<Answer: DeserializeOwned>(
        self,
        peer: &mut Peer,
        question: impl Serialize,
    ) -> SqlResult<Answer> {
        let key = self.key();
        let request = json!({ "format": FORMAT, key: question }).to_string();
        let sql = format!("SELECT (ha.node_exchange($1::jsonb) -> '{key}')::text");
        let answer = peer.query(&sql, &[&request])?.value().unwrap_or_default();
        serde_json::from_str(&answer).map_err(|error| invalid("answer", &error))
    }
}

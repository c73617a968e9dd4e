//! The Raft log in the state directory.

use pg_ha_consensus::{ConsensusError, Persist, Record, bootstrap_records};
use pg_ha_model::group::GroupState;
use pgrx::PgSqlErrorCode;

use crate::group::membership;
use crate::node::state_dir;
use crate::pg::error::Report;

/// An error after which Raft cannot go on in this process.
#[derive(Debug, thiserror::Error)]
pub(super) enum RaftError {
    #[error("could not access the Raft log: {0}")]
    Disk(#[from] state_dir::Error),
    #[error(transparent)]
    Fault(#[from] ConsensusError),
    #[error("could not decode the Raft log: {0}")]
    Record(#[from] pg_ha_model::wire::WireError),
}

impl RaftError {
    /// The error as users see it.
    pub(super) fn into_report(self) -> Report {
        let message = self.to_string();
        let code = match self {
            RaftError::Disk(error) => Report::from(error).code(),
            RaftError::Fault(_) => PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            RaftError::Record(_) => PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
        };
        Report::new(code, message)
    }

    /// Whether this member's stored state is corrupt or missing.
    pub(super) fn is_state_loss(&self) -> bool {
        matches!(
            self,
            RaftError::Disk(state_dir::Error::Damaged { .. })
                | RaftError::Record(_)
                | RaftError::Fault(ConsensusError::Damaged(_))
        )
    }
}

/// The records of this member's log.
pub(super) fn load() -> Result<Vec<Record>, RaftError> {
    let payloads = membership::load_log()?;
    Ok(payloads
        .iter()
        .map(|payload| Record::decode(payload))
        .collect::<Result<_, _>>()?)
}

/// Makes records durable. `has_records`: the log has some already.
pub(super) fn write(persist: &Persist, has_records: bool) -> Result<(), state_dir::Error> {
    if persist.rewrite {
        membership::replace_log(&encode(&persist.records))
    } else {
        membership::append_log(&encode(&persist.records), has_records)
    }
}

/// Replaces the log with that of a new group or generation.
pub(super) fn bootstrap_log(state: &GroupState) -> Result<(), state_dir::Error> {
    membership::replace_log(&encode(&bootstrap_records(state)))
}

fn encode(records: &[Record]) -> Vec<Vec<u8>> {
    records.iter().map(Record::encode).collect()
}

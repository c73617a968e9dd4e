//! `ha.sequence_exchange`: the requests by which one node reads and converts the sequences of all groups.

use pg_ha_replication::interleave::{Position, Series, Slot};
use serde::{Deserialize, Serialize};

use super::catalog::{self, Column, Name, Sequence};
use super::convert;
use crate::logical::catalog::trust::require_trusted;
use crate::node::peer::call::Call;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{sequence, subxact};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Returns all sequences. With `lock`, other conversions wait until the transaction ends.
    List { lock: bool },
    /// Returns where these sequences are. With `lock`, they stay there until the transaction ends, and the values in their
    /// columns count too.
    Read { names: Vec<Name>, lock: bool },
    /// Stores the cluster's slots, and converts sequences that are locked.
    Apply { slots: Vec<Slot>, changes: Vec<Change> },
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) name: Name,
    /// None makes it local.
    pub(super) series: Option<Series>,
    /// The furthest position of all groups.
    pub(super) floor: Position,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Response {
    /// Id and uid of the node that created the group.
    pub(super) group: Option<(i32, String)>,
    pub(super) slots: Vec<Slot>,
    pub(super) sequences: Vec<Sequence>,
    pub(super) states: Vec<State>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct State {
    pub(super) sequence: Sequence,
    pub(super) position: Position,
    pub(super) columns: Vec<Column>,
}

impl State {
    fn read(sequence: Sequence, with_rows: bool) -> SqlResult<State> {
        let position = sequence.position()?;
        Ok(State {
            position: if with_rows {
                sequence.past_all_rows(position)?
            } else {
                position
            },
            columns: sequence.columns()?,
            sequence,
        })
    }
}

impl Call for Request {
    const FUNCTION: &str = "sequence_exchange";

    fn invalid(error: serde_json::Error) -> Report {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid sequence exchange")
            .detail(sentence(&error.to_string()))
            .hint("This function is called by other nodes. Install the same version of pg_ha on all of them.")
    }
}

/// The SQL function.
pub(crate) fn respond(request: &str) -> SqlResult<String> {
    let request = serde_json::from_str(request).map_err(Request::invalid)?;
    if !matches!(
        request,
        Request::List { lock: false } | Request::Read { lock: false, .. }
    ) {
        require_trusted("convert sequences")?;
    }
    serde_json::to_string(&perform(&request)?).map_err(Request::invalid)
}

pub(super) fn perform(request: &Request) -> SqlResult<Response> {
    let mut response = Response::default();
    match request {
        Request::List { lock } => {
            if *lock {
                catalog::lock_slots()?;
            }
            response.group = catalog::local_group()?;
            response.slots = catalog::slots()?;
            response.sequences = catalog::all()?;
        }
        Request::Read { names, lock } => {
            let mut found = Vec::new();
            for name in names {
                found.extend(catalog::by_name(name)?);
            }
            found
                .iter()
                .filter(|_| *lock)
                .for_each(|found| sequence::lock(found.oid()));
            // Each table and index that is read would keep an entry of the lock table.
            let read = || {
                found
                    .into_iter()
                    .map(|found| State::read(found, *lock))
                    .collect::<SqlResult<_>>()
            };
            response.states = subxact::run_and_unlock(read)?;
        }
        Request::Apply { slots, changes } => {
            catalog::replace_slots(slots)?;
            let slot = catalog::own_slot()?;
            for change in changes {
                match (catalog::by_name(&change.name)?, &slot) {
                    (Some(found), Some(slot)) => convert::apply(&found, change.series, change.floor, slot)?,
                    (Some(found), None) => found.record(None)?,
                    (None, _) => {}
                }
            }
        }
    }
    Ok(response)
}

//! `ha.woken_sequences`: how waking found each sequence.

use pg_ha_replication::interleave::Position;
use pgrx::JsonB;
use pgrx::pg_sys::Oid;
use serde::{Deserialize, Serialize};

use crate::pg::spi::{Error, execute, look_up};

/// A stored format.
#[derive(Serialize, Deserialize)]
pub(super) struct Original {
    pub(super) increment: i64,
    /// The step that it was interleaved with.
    pub(super) step: i64,
    pub(super) position: Position,
    /// Where waking has put it. None once a `setval` has put it there too.
    pub(super) rounded: Option<Position>,
    /// The nearest and the furthest key that lay ahead of it in each column. It has not drawn them.
    pub(super) placeholders: Vec<i64>,
}

fn content(error: &serde_json::Error) -> Error {
    Error::Content {
        table: "ha.woken_sequences",
        reason: error.to_string(),
    }
}

pub(super) fn read(sequence: Oid) -> Result<Option<Original>, Error> {
    let query = "SELECT original FROM ha.woken_sequences WHERE relation = $1::oid::regclass";
    let parse = |JsonB(value)| serde_json::from_value(value).map_err(|error| content(&error));
    Ok(look_up(query, &[sequence.into()], |row| parse(row.get(1)?))?.pop())
}

pub(super) fn store(sequence: Oid, original: &Original) -> Result<(), Error> {
    let value = serde_json::to_value(original).map_err(|error| content(&error))?;
    execute(
        "INSERT INTO ha.woken_sequences VALUES ($1::oid::regclass, $2) \
             ON CONFLICT (relation) DO UPDATE SET original = $2",
        &[sequence.into(), JsonB(value).into()],
    )
    .map(drop)
}

/// A `setval` puts a sequence at this position, which must not be mistaken for the work of waking.
pub(super) fn note_setval(sequence: Oid, position: Position) -> Result<(), Error> {
    match read(sequence)? {
        Some(original) if original.rounded == Some(position) => store(
            sequence,
            &Original {
                rounded: None,
                ..original
            },
        ),
        _ => Ok(()),
    }
}

pub(super) fn clear() -> Result<(), Error> {
    execute("DELETE FROM ha.woken_sequences", &[]).map(drop)
}

//! Cycling sequences in a move of clients. Their values have no order, so the other group takes their exact positions.

use pg_ha_join::request::SequencePosition;
use pg_ha_replication::interleave::Position;
use pgrx::pg_sys::Oid;

use crate::pg::error::SqlResult;
use crate::pg::{sequence, session, spi};

pub(crate) fn positions() -> SqlResult<Vec<SequencePosition>> {
    let found: Vec<(Oid, String, String)> = spi::read(
        "SELECT c.oid, nspname::text, relname::text FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid \
           JOIN pg_namespace n ON n.oid = relnamespace WHERE seqcycle AND relpersistence <> 't' AND nspname <> 'ha'",
        &[],
        columns!(_, _, _),
    )?;
    let read = |(oid, schema, name)| {
        let Position { value, is_called } = sequence::position(oid);
        SequencePosition {
            schema,
            name,
            value,
            is_called,
        }
    };
    Ok(found.into_iter().map(read).collect())
}

/// Skips a sequence that is missing here, or has another range.
pub(crate) fn adopt(positions: Vec<SequencePosition>) {
    for SequencePosition {
        schema,
        name,
        value,
        is_called,
    } in positions
    {
        if let Some(oid) = session::find_relation(&schema, &name)
            && sequence::definition(oid).is_some_and(|definition| definition.contains(value))
        {
            sequence::set_position(oid, Position { value, is_called });
        }
    }
}

pub(crate) fn is_one(schema: &str, name: &str) -> bool {
    session::find_relation(schema, name)
        .and_then(sequence::definition)
        .is_some_and(|definition| definition.cycles)
}

//! `ha.replication_set_sequences` and `ha.sequence_states`: the sequences in replication sets, and their announced
//! values.

pub(crate) use pg_ha_join::request::SequenceValue;
use pg_ha_replication::sequence::{self, Announcement, DirectionMismatch, SequenceParams};
use pgrx::pg_sys::Oid;

use crate::guc;
use crate::pg::origin;
use crate::pg::spi::{Error, execute, read, read_one};

/// Prefix of the message in the provider's stream that announces a sequence's value.
pub(crate) const MESSAGE: &str = "pg_ha.sequence";

/// The contents of that message.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct SequenceMessage {
    pub(crate) set_names: Vec<String>,
    #[serde(flatten)]
    pub(crate) value: SequenceValue,
}

/// Why a sequence could not be set.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SetError {
    #[error("sequence \"{0}\" does not exist on this node")]
    Missing(String),
    #[error("cannot set sequence \"{name}\": {source}")]
    Direction { name: String, source: DirectionMismatch },
    #[error(transparent)]
    Catalog(#[from] Error),
}

/// Whether the sequence is in the set.
pub(crate) fn contains(set_id: i32, relation: Oid) -> Result<bool, Error> {
    Ok(read_one(
        "SELECT 1 FROM ha.replication_set_sequences WHERE set_id = $1 AND relation = $2::oid::regclass",
        &[set_id.into(), relation.into()],
        |row| row.get::<i32>(1),
    )?
    .is_some())
}

/// Adds a sequence to a set.
pub(crate) fn insert(set_id: i32, relation: Oid) -> Result<(), Error> {
    execute(
        "INSERT INTO ha.replication_set_sequences (relation, set_id) VALUES ($1::oid::regclass, $2)",
        &[relation.into(), set_id.into()],
    )?;
    Ok(())
}

/// Takes a sequence out of a set; false if it was not in it.
pub(crate) fn delete(set_id: i32, relation: Oid) -> Result<bool, Error> {
    let deleted = execute(
        "DELETE FROM ha.replication_set_sequences WHERE set_id = $1 AND relation = $2::oid::regclass",
        &[set_id.into(), relation.into()],
    )?;
    Ok(deleted > 0)
}

/// Takes all sequences out of a set.
pub(crate) fn delete_set(set_id: i32) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.replication_set_sequences WHERE set_id = $1",
        &[set_id.into()],
    )?;
    Ok(())
}

/// The sequences that are in sets, as far as they exist.
pub(crate) fn published() -> Result<Vec<Oid>, Error> {
    read(
        "SELECT DISTINCT c.oid FROM ha.replication_set_sequences s JOIN pg_catalog.pg_class c ON c.oid = s.relation \
          WHERE c.relkind = 'S' ORDER BY 1",
        &[],
        |row| row.get(1),
    )
}

/// The sets that a sequence is in.
pub(crate) fn sets_of(relation: Oid) -> Result<Vec<String>, Error> {
    read(
        "SELECT r.set_name::text FROM ha.replication_set_sequences s JOIN ha.replication_sets r USING (set_id) \
          WHERE s.relation = $1::oid::regclass ORDER BY 1",
        &[relation.into()],
        |row| row.get(1),
    )
}

/// A sequence's current state.
struct SequenceState {
    schema: String,
    name: String,
    params: SequenceParams,
    last: Option<i64>,
}

fn read_state(relation: Oid) -> Result<Option<SequenceState>, Error> {
    read_one(
        "SELECT n.nspname::text, c.relname::text, s.seqincrement, s.seqmin, s.seqmax, \
                pg_catalog.pg_sequence_last_value(c.oid) \
           FROM pg_catalog.pg_sequence s JOIN pg_catalog.pg_class c ON c.oid = s.seqrelid \
           JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE s.seqrelid = $1",
        &[relation.into()],
        |row| {
            Ok(SequenceState {
                schema: row.get(1)?,
                name: row.get(2)?,
                params: SequenceParams {
                    increment: row.get(3)?,
                    min: row.get(4)?,
                    max: row.get(5)?,
                },
                last: row.maybe(6)?,
            })
        },
    )
}

/// Announces a sequence's value to subscribers in the current transaction, if that is due or `now` is set. True if it
/// was announced.
pub(crate) fn announce(relation: Oid, now: bool) -> Result<bool, Error> {
    let Some(current) = read_state(relation)? else {
        return Ok(false);
    };
    let state = read_one(
        "SELECT told_value, buffer, received_value FROM ha.sequence_states WHERE relation = $1::oid::regclass",
        &[relation.into()],
        |row| {
            let announced = match (row.maybe(1)?, row.maybe(2)?) {
                (Some(value), Some(buffer)) => Some(Announcement { value, buffer }),
                _ => None,
            };
            Ok((announced, row.maybe(3)?))
        },
    )?;
    let (announced, received) = state.unwrap_or_default();
    let buffer = guc::sequence_buffer();
    let Some(next) =
        sequence::next_announcement(current.params, current.last, announced, received, buffer, now)
    else {
        return Ok(false);
    };
    execute(
        "INSERT INTO ha.sequence_states AS s (relation, told_value, buffer) VALUES ($1::oid::regclass, $2, $3) \
         ON CONFLICT (relation) DO UPDATE SET told_value = excluded.told_value, buffer = excluded.buffer",
        &[relation.into(), next.value.into(), next.buffer.into()],
    )?;
    let message = SequenceMessage {
        set_names: sets_of(relation)?,
        value: SequenceValue {
            schema: current.schema,
            name: current.name,
            value: next.value,
            ascending: current.params.increment > 0,
        },
    };
    let content = serde_json::to_string(&message).map_err(|error| Error::Content {
        table: "pg_sequence",
        reason: error.to_string(),
    })?;
    origin::log_message(MESSAGE, &content, true);
    Ok(true)
}

/// Sets the local sequence of this name to at least the announced value. (Sequences are not transactional: an abort
/// does not undo this, and a repeated announcement does no harm.)
pub(crate) fn set(announced: &SequenceValue) -> Result<(), SetError> {
    let name = pgrx::spi::quote_qualified_identifier(&announced.schema, &announced.name);
    let relation = read_one(
        "SELECT c.oid FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE n.nspname = $1::text::name AND c.relname = $2::text::name AND c.relkind = 'S'",
        &[announced.schema.as_str().into(), announced.name.as_str().into()],
        |row| row.get::<Oid>(1),
    )?;
    let Some(relation) = relation else {
        return Err(SetError::Missing(name));
    };
    let Some(current) = read_state(relation)? else {
        return Err(SetError::Missing(name));
    };
    let value = sequence::value_to_set(current.params, current.last, announced.ascending, announced.value)
        .map_err(|source| SetError::Direction { name, source })?;
    if let Some(value) = value {
        // An interleaved sequence is set a little further. Unless that value is recorded, it would be announced back.
        execute(
            "INSERT INTO ha.sequence_states AS s (relation, received_value) \
             VALUES ($1::oid::regclass, pg_catalog.setval($1::oid::regclass, $2)) \
             ON CONFLICT (relation) DO UPDATE SET received_value = excluded.received_value",
            &[relation.into(), value.into()],
        )?;
    }
    Ok(())
}

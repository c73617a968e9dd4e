//! `ha.repset_add_seq`, `ha.repset_remove_seq`, `ha.sync_seq`, and the sequences of a new subscription.

use pgrx::pg_sys::Oid;

use super::require;
use crate::logical::catalog::sequences::{self, SequenceValue, SetError};
use crate::node::local::reject_in_recovery;
use crate::node::peer::connection::Peer;
use crate::pg::error::{Report, SqlResult};
use crate::pg::relation::{self, Relation};
use crate::pg::xact;
use crate::shmem;

fn require_sequence(relation: Oid) -> SqlResult<Relation> {
    let relation = require_user_sequence(relation)?;
    if relation.persistence != 'u' {
        return Ok(relation);
    }
    let name = relation.quoted();
    Err(report!(
        ERRCODE_WRONG_OBJECT_TYPE,
        "cannot replicate unlogged sequence {name}"
    )
    .detail("It is reset after a crash.")
    .hint(format!("ALTER SEQUENCE {name} SET LOGGED")))
}

/// Looks up a user's sequence, which may be unlogged.
pub(crate) fn require_user_sequence(oid: Oid) -> SqlResult<Relation> {
    let relation = relation::by_oid(oid)?.ok_or_else(|| {
        report!(
            ERRCODE_UNDEFINED_TABLE,
            "relation with OID {} does not exist",
            oid.to_u32()
        )
        .detail("There is no such row in pg_class.")
        .hint("Pass the name of a sequence.")
    })?;
    let name = relation.quoted();
    let reject = |what: String, detail: &str, hint: &str| {
        Err(report!(ERRCODE_WRONG_OBJECT_TYPE, what).detail(detail).hint(hint))
    };
    if relation.kind != 'S' {
        return reject(
            format!("{name} is not a sequence"),
            "Only sequences are replicated by their value.",
            "Add a table with ha.repset_add_table(). To find the sequence of a column, use \
             pg_get_serial_sequence().",
        );
    }
    if relation.is_system {
        return reject(
            format!("cannot replicate system sequence {name}"),
            "It belongs to PostgreSQL or to pg_ha and is local to this server.",
            "Add only user sequences.",
        );
    }
    match relation.persistence {
        't' => reject(
            format!("cannot replicate temporary sequence {name}"),
            "It exists in one session only.",
            "Make it an ordinary sequence.",
        ),
        _ => Ok(relation),
    }
}

/// Adds a sequence to a set. Its value is sent at once with `synchronize_data`, otherwise at the next periodic check.
pub(crate) fn repset_add_seq(set_name: &str, relation: Oid, synchronize: bool) -> SqlResult<bool> {
    let set = require(set_name)?;
    let relation = require_sequence(relation)?;
    reject_in_recovery("change a replication set")?;
    if sequences::contains(set.id, relation.oid)? {
        return Err(report!(
            ERRCODE_DUPLICATE_OBJECT,
            "sequence {} is already in replication set \"{}\"",
            relation.quoted(),
            set.name
        )
        .detail("A sequence can be in several sets, but only once in each.")
        .hint("To send its current value to subscribers, use ha.sync_seq()."));
    }
    sequences::insert(set.id, relation.oid)?;
    if synchronize {
        sequences::announce(relation.oid, true)?;
    }
    xact::after_commit(shmem::catalog_changed);
    Ok(true)
}

/// Removes a sequence from a set.
pub(crate) fn repset_remove_seq(set_name: &str, relation: Oid) -> SqlResult<bool> {
    let set = require(set_name)?;
    let relation = require_sequence(relation)?;
    reject_in_recovery("change a replication set")?;
    if !sequences::delete(set.id, relation.oid)? {
        return Err(not_in_a_set(&relation, Some(&set.name)));
    }
    xact::after_commit(shmem::catalog_changed);
    Ok(true)
}

fn not_in_a_set(relation: &Relation, set: Option<&str>) -> Report {
    let name = relation.quoted();
    report!(
        ERRCODE_UNDEFINED_OBJECT,
        match set {
            Some(set) => format!("sequence {name} is not in replication set \"{set}\""),
            None => format!("sequence {name} is not in any replication set"),
        }
    )
    .detail("Nothing was changed.")
    .hint("See ha.replication_set_sequences for the sequences in each set.")
}

/// Sends a sequence's value to subscribers with the current transaction. False if the sequence has not been used yet.
pub(crate) fn sync_seq(relation: Oid) -> SqlResult<bool> {
    let relation = require_sequence(relation)?;
    reject_in_recovery("send the value of a sequence")?;
    if sequences::sets_of(relation.oid)?.is_empty() {
        return Err(not_in_a_set(&relation, None));
    }
    Ok(sequences::announce(relation.oid, true)?)
}

/// A sequence of the provider whose value a subscription starts with.
pub(crate) struct RemoteSequence {
    value: SequenceValue,
    /// In one of the sets, rather than only used by a column of a table in one.
    published: bool,
}

/// Fetches the provider's values of the sequences in these sets. With `of_columns`, also of the sequences owned by
/// columns of the sets' tables.
pub(crate) fn fetch(peer: &mut Peer, sets: &[String], of_columns: bool) -> SqlResult<Vec<RemoteSequence>> {
    let sets: Vec<String> = sets.iter().map(pgrx::spi::quote_literal).collect();
    let rows = peer.query(
        &format!(
            "SELECT nspname::text, relname::text, value::text, ascending::text, published::text \
               FROM ha.sequence_values(ARRAY[{}]::text[]) WHERE published OR {of_columns}",
            sets.join(", ")
        ),
        &[],
    )?;
    Ok(rows
        .into_iter()
        .filter_map(|row| match <[Option<String>; 5]>::try_from(row) {
            Ok(
                [
                    Some(schema),
                    Some(name),
                    Some(value),
                    Some(ascending),
                    Some(published),
                ],
            ) => Some(RemoteSequence {
                value: SequenceValue {
                    schema,
                    name,
                    value: value.parse().ok()?,
                    ascending: ascending == "true",
                },
                published: published == "true",
            }),
            _ => None,
        })
        .collect())
}

/// Advances the local sequences to at least these values. A sequence that is in no set is skipped if it is missing here
/// or runs in the other direction.
pub(crate) fn set_all(wanted: &[RemoteSequence]) -> SqlResult<()> {
    for sequence in wanted {
        match sequences::set(&sequence.value) {
            Err(SetError::Missing(_) | SetError::Direction { .. }) if !sequence.published => {}
            Err(error @ (SetError::Missing(_) | SetError::Direction { .. })) => {
                return Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, error.to_string())
                .detail("The sequence is in a replication set that the subscription receives.")
                .hint("Create it here with the provider's definition, or remove it from the provider's set with \
                 ha.repset_remove_seq()."));
            }
            Err(SetError::Catalog(error)) => return Err(error.into()),
            Ok(()) => {}
        }
    }
    Ok(())
}

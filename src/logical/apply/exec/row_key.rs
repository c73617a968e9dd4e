//! The key digest of a remote row, and the SQL that computes it on the provider of a copy.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::tombstone_batch::DIGEST_BYTES;
use pg_ha_replication::protocol::codec::{OldKind, Tuple};
use pgrx::pg_sys;

use super::ApplyError;
use super::build_tuple::datum_of;
use super::target::Target;
use crate::logical::conflict::row_versions::{KeyDigest, KeyText, key_columns};

/// The identity of a remote row: its table and key digest. None if the table has no key or the change lacks it. In a
/// transaction, with an active snapshot.
pub(crate) fn name_of(
    target: &Target,
    row: &Tuple<'_>,
) -> Result<Option<(pg_sys::Oid, KeyDigest)>, ApplyError> {
    // Functions of the key's types are run.
    let scope = target.apply_user.enter();
    let name = name_as_owner(target, (OldKind::Full, row));
    scope.leave();
    name
}

/// Like [`name_of`], for callers that already run as the table owner. Also accepts a key-only row.
pub(crate) fn name_as_owner(
    target: &Target,
    row: (OldKind, &Tuple<'_>),
) -> Result<Option<(pg_sys::Oid, KeyDigest)>, ApplyError> {
    Ok(text_as_owner(target, row)?.map(|(root, text)| (root, text.digest())))
}

/// Like [`name_as_owner`], before the key is hashed.
pub(super) fn text_as_owner(
    target: &Target,
    (kind, row): (OldKind, &Tuple<'_>),
) -> Result<Option<(pg_sys::Oid, KeyText)>, ApplyError> {
    let Some(key) = key_columns(target.oid) else {
        return Ok(None);
    };
    let values: Vec<_> = row.columns().collect();
    let sent = |number: i16| {
        let col_idx = target
            .columns
            .iter()
            .position(|sent| sent.index as i16 + 1 == number)?;
        let position = match kind {
            OldKind::Full => col_idx,
            // A key row has the key columns alone.
            OldKind::Key => target.key_columns.iter().position(|key| *key == col_idx)?,
        };
        Some((&target.columns[col_idx], values.get(position)?))
    };
    let value_of = |number| sent(number).map_or(Ok(None), |(column, value)| datum_of(target, column, value));
    // SAFETY: each value is decoded as the local column with that number.
    let text = unsafe { key.text_of_values(value_of) }?;
    Ok(text.map(|text| (key.root, text)))
}

/// Builds the SQL for a target's key columns and key digest. None if the table has no key or the provider does not send
/// all of it. In a transaction.
pub(crate) fn key_expression(target: &Target) -> Option<KeyExpression> {
    let key = key_columns(target.oid)?;
    let mut columns = Vec::new();
    let mut parts = Vec::new();
    for number in key.numbers() {
        let sent = target
            .columns
            .iter()
            .find(|sent| sent.index as i16 + 1 == number)?;
        let name = pgrx::spi::quote_identifier(&sent.name);
        let value = format!("pg_catalog.format('%s', {name})");
        parts.push(format!("pg_catalog.octet_length({value}) || ':' || {value}"));
        columns.push(name);
    }
    let text = parts.join(" || ");
    Some(KeyExpression {
        relation: key.root,
        columns: columns.join(", "),
        digest: format!(
            "pg_catalog.substr(pg_catalog.sha256(pg_catalog.convert_to({text}, pg_catalog.getdatabaseencoding())), 1, {DIGEST_BYTES})"
        ),
    })
}

/// The SQL fragments for querying the versions of a table's rows.
pub(crate) struct KeyExpression {
    /// The local table under which the versions are recorded.
    pub(crate) relation: pg_sys::Oid,
    /// The columns of the key, quoted, with commas between.
    pub(crate) columns: String,
    /// The digest, over these columns.
    pub(crate) digest: String,
}

//! The metadata of a quarantined change: digests of its tables and rows, and the columns that `ha.exceptions` shows.

use pg_ha_replication::apply::quarantine;
use pg_ha_replication::origin::dedup::TableShape;
use pg_ha_replication::protocol::codec::{Message, OldKind, Tuple};

use super::TRUNCATE;
use super::json::{self, ShownColumns};
use crate::guc;
use crate::logical::apply::error::ApplierError;
use crate::logical::apply::relation_map::Tables;
use crate::logical::catalog::exceptions::NewChange;
use crate::logical::catalog::row_identity;
use crate::pg::{bgworker, session};

/// The tables of a change, as the stream numbers them.
pub(super) fn relations(message: &Message<'_>) -> Vec<u32> {
    match message {
        Message::Insert(insert) => vec![insert.relation],
        Message::Update(update) => vec![update.relation],
        Message::Delete(delete) => vec![delete.relation],
        Message::Truncate(truncate) => truncate.relations.iter().collect(),
        _ => Vec::new(),
    }
}

/// Digests of what a change touches.
pub(super) struct Touched {
    pub(super) tables: Vec<u64>,
    pub(super) rows: Vec<u64>,
}

type Rows<'r, 'a> = (Option<(OldKind, &'r Tuple<'a>)>, Option<&'r Tuple<'a>>);

/// The old and the new row of a change.
fn rows_of<'r, 'a>(message: &'r Message<'a>) -> Rows<'r, 'a> {
    match message {
        Message::Insert(insert) => (None, Some(&insert.new)),
        Message::Update(update) => (
            update.old.as_ref().map(|(kind, old)| (*kind, old)),
            Some(&update.new),
        ),
        Message::Delete(delete) => (Some((delete.old.0, &delete.old.1)), None),
        _ => (None, None),
    }
}

pub(super) fn touched(tables: &Tables, message: &Message<'_>) -> Result<Touched, ApplierError> {
    let shapes = relations(message)
        .into_iter()
        .map(|relation| tables.shape(relation))
        .collect::<Result<Vec<_>, _>>()?;
    let rows = match (message, relations(message).as_slice()) {
        (Message::Truncate(_), _) => Vec::new(),
        (_, [relation]) => row_digests(tables, *relation, rows_of(message))?,
        _ => Vec::new(),
    };
    let mut digests: Vec<u64> = shapes.iter().map(|shape| shape.table()).collect();
    if let Message::Truncate(truncate) = message {
        // A TRUNCATE names the partition, while its row changes name an ancestor.
        for relation in truncate.relations.iter() {
            let above = tables.ancestors(relation)?;
            digests.extend(
                above
                    .iter()
                    .map(|(schema, name)| TableShape::new(schema, name, []).table()),
            );
        }
    }
    Ok(Touched {
        tables: digests,
        rows,
    })
}

/// A provider that sends whole old rows marks no key, but rows are found by the local table's key. Such a change has the
/// digests of both, because the local key can change while it is quarantined.
fn row_digests(tables: &Tables, relation: u32, (old, new): Rows<'_, '_>) -> Result<Vec<u64>, ApplierError> {
    let (shape, remote) = (tables.shape(relation)?, tables.described(relation)?.1);
    let mut digests = quarantine::row_digests(&shape, old, new);
    // A copy covers the change, and may hold a lock on the table.
    if !remote.full_identity || tables.awaits_copy(relation) {
        return Ok(digests);
    }
    match session::find_relation(&remote.namespace, &remote.name) {
        Some(table) => {
            let position = |name: &String| remote.columns.iter().position(|column| column.name == *name);
            let key: Option<Vec<usize>> = row_identity::key_names(table).iter().map(position).collect();
            if let Some(key) = key.filter(|key| !key.is_empty()) {
                digests.extend(quarantine::row_digests(&shape.keyed_by(&key), old, new));
            }
        }
        // Versions order the transactions on a plain row, but not those on a row with merge columns.
        None if remote.columns.iter().any(|column| column.counted) => {
            digests.push(quarantine::any_row(shape.table()));
        }
        None => {}
    }
    Ok(digests)
}

/// The columns of a change that `ha.exceptions` shows.
pub(super) fn shown(
    tables: &Tables,
    message: &Message<'_>,
    contents: bool,
) -> Result<NewChange, ApplierError> {
    let operation = match message {
        Message::Insert(_) => "INSERT",
        Message::Update(_) => "UPDATE",
        Message::Delete(_) => "DELETE",
        Message::Truncate(_) => TRUNCATE,
        _ => "MESSAGE",
    };
    let mut shown = NewChange {
        operation,
        ..NewChange::default()
    };
    if let Message::Logical(logical) = message {
        let content = serde_json::from_slice(logical.content).unwrap_or_else(|_| {
            serde_json::Value::String(String::from_utf8_lossy(logical.content).into_owned())
        });
        let content = serde_json::json!({ "prefix": logical.prefix, "content": content }).to_string();
        shown.row = Some(crate::pg::datum::to_server(&content));
        return Ok(shown);
    }
    let Some(relation) = relations(message).into_iter().next() else {
        return Ok(shown);
    };
    let table = tables.described(relation)?.1;
    shown.table = Some((table.namespace.clone(), table.name.clone()));
    if !contents {
        return Ok(shown);
    }
    let limit = guc::conflict_max_row_size();
    let (old, new) = rows_of(message);
    let mut omitted = serde_json::Map::new();
    let mut write = |name: &str, part, row: &Tuple<'_>| {
        let (text, lacks) = bgworker::with_latest_snapshot(|| json::row(table, part, row, limit));
        if !lacks.is_empty() {
            let lacks: serde_json::Map<_, _> = lacks
                .into_iter()
                .map(|(column, why)| (column, why.into()))
                .collect();
            omitted.insert(name.to_owned(), lacks.into());
        }
        json::is_accepted(&text).then_some(text)
    };
    shown.row = new.and_then(|new| write("row", ShownColumns::Row, new));
    shown.old_key = match (message, old, new) {
        (_, Some((OldKind::Full, old)), _) => write("old_key", ShownColumns::Row, old),
        (_, Some((OldKind::Key, old)), _) => write("old_key", ShownColumns::Key, old),
        // The key did not change.
        (Message::Update(_), None, Some(new)) => write("old_key", ShownColumns::KeyOfRow, new),
        _ => None,
    };
    if !omitted.is_empty() {
        shown.omitted = Some(crate::pg::datum::to_server(
            &serde_json::Value::from(omitted).to_string(),
        ));
    }
    Ok(shown)
}

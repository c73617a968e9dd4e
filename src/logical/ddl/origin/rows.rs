//! Rows that a statement has computed, and that other nodes receive instead of computing their own.
//!
//! A table's rows follow the entry in relay messages, which only pg_ha's output plugin turns into inserts. The other nodes
//! empty the table before they run the statement. Appliers do not write to materialized views, so their rows follow the
//! entry in messages: each row in its text form, with a zero byte after it.

use pg_ha_replication::conflict::types::Operation;
use pg_ha_replication::protocol::codec::Relay;
use pgrx::pg_sys::Oid;

use crate::logical::catalog::ddl_log::ROWS_MESSAGE;
use crate::logical::catalog::messages::{MAX_RELAYED_BYTES, RELAY_MESSAGE};
use crate::logical::catalog::{membership, repset_tables, residency, rewritten_rows};
use crate::logical::ddl::bookkeeping::AUTOMATIC_SETS;
use crate::logical::ddl::frame::Filled;
use crate::logical::ddl::observed::{CONSTRAINTS, Observed};
use crate::logical::ddl::{private, privileged};
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::{compat, relation, server, session, spi, storage};

/// The size from which a message is written.
const MESSAGE_BYTES: usize = 256 << 10;

/// Whether all other groups receive all of a table's inserts, with all columns.
pub(super) fn is_sent_whole(table: Oid) -> SqlResult<bool> {
    Ok(is_whole_in_set(table)? && residency::by_rule(table).is_whole())
}

fn is_whole_in_set(table: Oid) -> SqlResult<bool> {
    let is_table = relation::by_oid(table)?.is_some_and(|table| table.kind == 'r');
    let Some(membership) = membership::of(table).filter(|_| is_table) else {
        return Ok(false);
    };
    for set in AUTOMATIC_SETS {
        if let Some(member) = repset_tables::member(set, membership.member)? {
            return Ok(member.columns.is_none() && member.row_filter.is_none());
        }
    }
    Ok(false)
}

/// The tables that a statement has rewritten, as far as their rows can be sent. With them come the tables whose foreign
/// keys it has checked against one of those, since that check would fail while only the referenced table is empty.
pub(super) fn rewritten_tables(observed: &Observed) -> SqlResult<Vec<Oid>> {
    let candidates: Vec<Oid> = spi::read(
        "WITH RECURSIVE sent (oid) AS ( \
             SELECT unnest($1) UNION \
             SELECT coalesce(relid, conrelid) \
               FROM sent JOIN pg_constraint c ON confrelid = sent.oid LEFT JOIN pg_partition_tree(conrelid) ON true \
              WHERE c.oid = ANY ($2)) \
         TABLE sent",
        &[
            observed.rewritten.clone().into(),
            observed.of_class(CONSTRAINTS).into(),
        ],
        |row| row.get(1),
    )?;
    let mut tables = Vec::new();
    for table in candidates {
        tables.extend(is_sent_whole(table)?.then_some(table));
    }
    Ok(tables)
}

fn send<R>(relation: Filled, rows: impl FnOnce() -> R) -> R {
    if relation.is_rewritten {
        rewritten_rows::marked(rows)
    } else {
        rows()
    }
}

/// Sends the rows of tables, after their entries.
pub(super) fn send_tables(mut tables: Vec<Filled>) -> SqlResult<()> {
    // A table that was both created and rewritten counts as created.
    tables.sort_unstable();
    tables.dedup_by_key(|table| table.oid);
    for table in tables {
        let oid = table.oid.into();
        // The output plugin applies the table's rule.
        let has_receiver = !residency::by_rule(oid).is_local || residency::partner().is_some();
        if has_receiver && privileged(|| Ok(is_whole_in_set(oid)? && server::holds_rows(oid)))? {
            private::note_replaced(oid);
            session::log_invalidations();
            send(table, || {
                storage::each_row_as_insert(oid, |row| or_raise(send_row(oid, row)))
            });
        }
    }
    Ok(())
}

fn send_row(table: Oid, row: &[u8]) -> SqlResult<()> {
    let insert = Relay::Row {
        operation: Operation::Insert,
        relation: table.to_u32(),
        old: &[],
        new: row,
    };
    let mut message = Vec::new();
    if row.len() > MAX_RELAYED_BYTES || insert.write(0, &mut message).is_err() {
        return Err(report!(
            ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "row of table \"{}\" is too large to replicate",
            relation::label(table)
        )
        .detail("The statement sends all rows of the table, and this one exceeds 1000 MB.")
        .hint("Add the column without a default, and fill it with UPDATE."));
    }
    compat::log_message(RELAY_MESSAGE, &message, true);
    Ok(())
}

/// Sends the rows of a materialized view, right after its entry.
pub(super) fn send_view(view: Filled) -> SqlResult<()> {
    send(view, || send_texts(view.oid.into()))
}

fn send_texts(view: Oid) -> SqlResult<()> {
    // Reading a value of these types may fail: it checks the domains within it, or the type has no input.
    let sql = "SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid \
                WHERE attrelid = $1 AND attnum > 0 \
                  AND (t.oid >= 10000 AND typtype <> 'e' OR typcategory IN ('Z', 'C', 'P'))";
    let verify = privileged(|| Ok(spi::read_one(sql, &[view.into()], |_| Ok(()))?))?.is_some();
    let prefix = std::ffi::CString::new(ROWS_MESSAGE).unwrap_or_default();
    let mut message = Vec::new();
    let flush = |message: &mut Vec<u8>| {
        compat::log_message(&prefix, message, true);
        message.clear();
    };
    server::with_canonical(|| {
        storage::each_row_text(view, verify, |row| {
            message.extend_from_slice(row.to_bytes_with_nul());
            if message.len() >= MESSAGE_BYTES {
                flush(&mut message);
            }
        });
    });
    if !message.is_empty() {
        flush(&mut message);
    }
    Ok(())
}

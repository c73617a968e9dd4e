//! The copy of materialized views in a join. A refresh would give the new node newer rows than the other groups have.

use std::ffi::CStr;

use data_encoding::HEXLOWER;
use pg_ha_join::request::{Request, ViewRows};
use pgrx::pg_sys::Oid;

use super::member::GroupConnection;
use crate::logical::catalog::{derived, residency, schema_mode};
use crate::pg::error::SqlResult;
use crate::pg::{memory, server, spi, storage};

/// The size from which an answer takes no further block.
const BATCH_BYTES: usize = 4 << 20;

/// The populated views that are stored as heaps, by their names.
const VIEWS: &str = "SELECT c.oid, c.oid::regclass::text FROM pg_class c JOIN pg_am a ON a.oid = relam \
                      WHERE relkind = 'm' AND relispopulated AND amhandler = 'heap_tableam_handler'::regproc";

/// Whether all groups are to have the same rows in a view. One that may hold private rows must not leave its group.
fn is_copied(view: Oid) -> SqlResult<bool> {
    let may_hold_private_rows = || -> SqlResult<bool> {
        Ok(residency::is_private(view)
            || residency::own_rule(view).is_none() && derived::hidden_source(view)?.is_some())
    };
    Ok(schema_mode::is_automatic() && !(residency::has_rules() && may_hold_private_rows()?))
}

/// The names of the views whose rows a new node copies.
pub(super) fn copied() -> SqlResult<Vec<String>> {
    let mut names = Vec::new();
    for (view, name) in spi::read(VIEWS, &[], columns!(_, _))? {
        names.extend(is_copied(view)?.then_some(name));
    }
    Ok(names)
}

/// The source's side of [`copy`].
pub(super) fn rows(name: &str, mut block: u32) -> SqlResult<ViewRows> {
    let sql = format!("{VIEWS} AND c.oid = to_regclass($1)");
    let view = match spi::read_one(&sql, &[name.into()], |row| row.get(1))? {
        Some(view) if is_copied(view)? => view,
        _ => {
            let message = format!("{name} is not a materialized view that a join copies");
            return Err(report!(ERRCODE_WRONG_OBJECT_TYPE, message));
        }
    };
    let mut rows = Vec::new();
    let mut add = |row: &CStr| {
        rows.extend_from_slice(row.to_bytes_with_nul());
        rows.len() < BATCH_BYTES
    };
    let has_more = server::with_canonical(|| storage::row_texts_from(view, &mut block, &mut add));
    Ok(ViewRows {
        rows: HEXLOWER.encode(&rows),
        next_block: has_more.then_some(block),
    })
}

/// Gives a view the source's rows. They stay the same meanwhile, since a refresh is DDL, and that is suspended.
pub(super) fn copy(source: &mut GroupConnection, view: Oid, name: &str) -> SqlResult<()> {
    storage::empty(view);
    storage::set_populated(view);
    // The transaction keeps the view's lock, so that no VACUUM FULL moves its rows.
    source.peer.simple("BEGIN")?;
    let mut next = Some(0);
    while let Some(block) = next {
        let view_name = name.to_owned();
        let batch: ViewRows = source.ask(&Request::ViewRows {
            view: view_name,
            block,
        })?;
        let bytes = HEXLOWER
            .decode(batch.rows.as_bytes())
            .map_err(|error| report!(ERRCODE_PROTOCOL_VIOLATION, "invalid rows of {name}: {error}"))?;
        memory::with_temporary(|| server::with_canonical(|| storage::insert_texts(view, false, &bytes)));
        next = batch.next_block;
    }
    source.peer.simple("COMMIT")?;
    Ok(())
}

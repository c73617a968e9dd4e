//! The steps of a join that run users' code, for the command's rehearsal on a scratch server. Each is rolled back.

use pgrx::pg_sys::Oid;

use super::contents;
use crate::logical::tablesync::sample;
use crate::pg::error::SqlResult;
use crate::pg::scope::owners;
use crate::pg::{server, spi, subxact};

/// See [`sample::load`].
pub(crate) fn copy(relation: &str, rows: &str, is_mirrored: bool) -> SqlResult<()> {
    try_on(relation, |oid, name, _| {
        sample::load(oid, name, rows, is_mirrored)
    })
}

/// See [`contents::analyze`]. A superuser trusts its materialized view in a join, but has not asked for that here.
pub(crate) fn analyze(relation: &str) -> SqlResult<()> {
    try_on(relation, |oid, name, is_view| {
        if is_view && owners::lends_rights(oid) {
            return Ok(());
        }
        contents::analyze(&[(name.to_owned(), is_view)])
    })
}

/// `step` gets the relation, its quoted name, and whether it is a materialized view. It has the settings of a worker.
fn try_on(relation: &str, step: impl FnOnce(Oid, &str, bool) -> SqlResult<()>) -> SqlResult<()> {
    let (oid, name, is_view): (Oid, String, bool) = spi::read_one(
        "SELECT oid, oid::regclass::text, relkind = 'm' FROM pg_class WHERE oid = $1::regclass",
        &[relation.into()],
        columns!(_, _, _),
    )?
    .ok_or(spi::Error::Null { column: 1 })?;
    server::with_canonical(|| subxact::run_and_unlock(|| step(oid, &name, is_view)))
}

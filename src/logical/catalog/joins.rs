//! `ha.joins`: the nodes that have reserved a name and an id here, in order to join.
//!
//! Whatever a group keeps for a joining node lasts only as long as its row. Writers hold the lock of `ha.node_catalog`.

use super::{ddl_log, dormancy};
use crate::node::passwords::{self, Place};
use crate::node::release::has_catalog;
use crate::pg::error::SqlResult;
use crate::pg::spi::{Error, execute, read};
use crate::pg::{bgworker, xact};
use crate::shmem;

/// A row of the table.
pub(crate) struct Reservation {
    pub(crate) name: String,
    pub(crate) id: i32,
    pub(crate) system_identifier: String,
    pub(crate) has_turn: bool,
    /// Where this group asks how the join stands. None if it must not end the join by itself.
    pub(crate) dsn: Option<String>,
}

/// The rows as last committed. Empty on an outdated catalog.
pub(crate) fn all() -> Result<Vec<Reservation>, Error> {
    if !has_catalog() {
        return Ok(Vec::new());
    }
    let query = "SELECT node_name::text, node_id, system_identifier, has_turn, dsn FROM ha.joins";
    bgworker::with_latest_snapshot(|| {
        read(query, &[], |row| {
            Ok(Reservation {
                name: row.get(1)?,
                id: row.get(2)?,
                system_identifier: row.get(3)?,
                has_turn: row.get(4)?,
                dsn: row
                    .maybe::<String>(5)?
                    .map(|dsn| passwords::reveal(Place::Node, &dsn)),
            })
        })
    })
}

pub(crate) fn find(name: &str) -> Result<Option<Reservation>, Error> {
    Ok(all()?.into_iter().find(|join| join.name == name))
}

/// Whether a join may leave something to clean up, or has.
pub(crate) fn need_watching() -> Result<bool, Error> {
    Ok(all()?.iter().any(|join| join.dsn.is_some())
        || dormancy::is_provisional()
        || stray_suspension()?.is_some())
}

/// The node for which DDL is suspended although it is not joining.
pub(crate) fn stray_suspension() -> Result<Option<String>, Error> {
    match ddl_log::suspended_by() {
        Some(name) if find(&name)?.is_none() => Ok(Some(name)),
        _ => Ok(None),
    }
}

/// Adds a row, or gives it another id.
pub(crate) fn reserve(name: &str, id: i32, system_identifier: &str) -> Result<(), Error> {
    execute(
        "INSERT INTO ha.joins (node_name, node_id, system_identifier) VALUES ($1::name, $2, $3) \
         ON CONFLICT (node_name) DO UPDATE SET node_id = $2",
        &[name.into(), id.into(), system_identifier.into()],
    )
    .map(drop)
}

pub(crate) fn set_dsn(name: &str, dsn: Option<&str>) -> SqlResult<()> {
    let dsn = dsn.map(|dsn| passwords::conceal(Place::Node, dsn)).transpose()?;
    let sql = "UPDATE ha.joins SET dsn = $2 WHERE node_name = $1::name AND dsn IS DISTINCT FROM $2";
    if execute(sql, &[name.into(), dsn.into()])? > 0 {
        xact::after_commit(shmem::catalog_changed);
    }
    Ok(())
}

pub(crate) fn set_turn(name: &str, has_turn: bool) -> Result<(), Error> {
    let sql = "UPDATE ha.joins SET has_turn = $2 WHERE node_name = $1::name AND has_turn <> $2";
    execute(sql, &[name.into(), has_turn.into()]).map(drop)
}

pub(crate) fn delete(name: &str) -> Result<(), Error> {
    xact::after_commit(shmem::catalog_changed);
    execute("DELETE FROM ha.joins WHERE node_name = $1::name", &[name.into()]).map(drop)
}

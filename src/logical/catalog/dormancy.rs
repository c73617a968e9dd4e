//! The stored state of dormant multi-master: whether DDL is captured, and which tables are due to join the set `default`.

use pgrx::pg_sys::Oid;

use super::membership::extension_relation;
use super::repset_tables::{self, DEFAULT, Member};
use crate::node::release::has_catalog;
use crate::pg::lock::NamedLock;
use crate::pg::spi::{Error, execute, look_up};
use crate::pg::{server, systable, xact};
use crate::shmem;

/// Shared by each transaction whose DDL is not captured because multi-master is dormant. A transaction that wakes it all
/// by itself holds this lock exclusively.
pub(crate) const UNCAPTURED_DDL: NamedLock = NamedLock { kind: 5, key: 0 };
/// Held for one step of waking or dissolving.
pub(crate) const STEP: NamedLock = NamedLock { kind: 6, key: 0 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// Tables, sequences and DDL are as on a plain server.
    Dormant,
    /// DDL is captured, and some tables or sequences may not be converted yet.
    Waking,
    /// Also the state in schema mode `manual`, and without the extension.
    Awake,
}

/// The state as last committed. In a transaction; needs no privilege and no snapshot.
pub(crate) fn state() -> State {
    let mut state = State::Awake;
    if let Some(table) = extension_relation(c"schema_state").filter(|_| server::has_extension()) {
        systable::each(table, |row| {
            if row.boolean(c"dormant") {
                state = State::Dormant;
            } else if row.boolean(c"waking") {
                state = State::Waking;
            }
        });
    }
    state
}

pub(crate) fn set(state: State) -> Result<(), Error> {
    let flags = [State::Dormant, State::Waking].map(|flag| (state == flag).into());
    execute("UPDATE ha.schema_state SET dormant = $1, waking = $2", &flags).map(drop)
}

/// Records whether nothing but joins has asked for multi-master. A major upgrade then dissolves it at its end.
pub(crate) fn set_woken_by_join(by_join: bool) -> Result<(), Error> {
    let sql = "UPDATE ha.schema_state SET woken_by_join = $1 WHERE woken_by_join <> $1";
    execute(sql, &[by_join.into()]).map(drop)
}

/// Whether multi-master was woken for a join that has not finished, or is being made dormant again after one. As last
/// committed.
pub(crate) fn is_provisional() -> bool {
    let mut is_provisional = false;
    if let Some(table) = extension_relation(c"schema_state").filter(|_| has_catalog()) {
        systable::each(table, |row| is_provisional = row.boolean(c"provisional"));
    }
    is_provisional
}

pub(crate) fn set_provisional(is_provisional: bool) -> Result<(), Error> {
    let sql = "UPDATE ha.schema_state SET provisional = $1 WHERE provisional <> $1";
    if execute(sql, &[is_provisional.into()])? > 0 {
        xact::after_commit(shmem::catalog_changed);
    }
    Ok(())
}

/// Whether waking would put this table into the set `default`.
pub(crate) fn is_due(table: Oid) -> Result<bool, Error> {
    let query = "SELECT FROM ha.due_tables WHERE relation = $1::oid::regclass";
    Ok(state() != State::Awake && !look_up(query, &[table.into()], |_| Ok(()))?.is_empty())
}

/// Has waking leave the sets of a table as they are from now on. For a partition, that concerns its whole tree.
pub(crate) fn exempt(table: Oid) -> Result<(), Error> {
    if state() != State::Awake {
        execute(
            "INSERT INTO ha.exempt_tables VALUES ($1::oid::regclass) ON CONFLICT DO NOTHING",
            &[systable::partition_root(table).into()],
        )?;
    }
    Ok(())
}

/// Before a user adds a table to a set: gives it the set that it would have after waking, and [`exempt`]s it.
pub(crate) fn assign_now(table: Oid) -> Result<(), Error> {
    let root = systable::partition_root(table);
    if is_due(root)? {
        repset_tables::insert(DEFAULT, &Member::whole(root))?;
    }
    exempt(root)
}

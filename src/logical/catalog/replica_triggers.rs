//! Replica triggers: triggers, rules and event triggers with `ENABLE ALWAYS` or `ENABLE REPLICA`. They fire where another
//! group's changes are applied. `ha.replica_triggers` has those that a superuser has meant to.

use pg_ha_model::Release;
use pgrx::pg_sys::Oid;

use crate::node::release::catalog_release;
use crate::pg::spi::{Error, execute, look_up, read};

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ReplicaTrigger {
    /// Invalid for an event trigger.
    pub(crate) table: Oid,
    pub(crate) name: String,
    /// Such as `trigger audit on public.orders`.
    pub(crate) description: String,
}

fn can_declare() -> bool {
    catalog_release() > Some(Release::PREVIOUS)
}

/// Those that are not declared, of these tables or all. Needs a superuser.
pub(crate) fn undeclared(tables: Option<&[Oid]>) -> Result<Vec<ReplicaTrigger>, Error> {
    const ALL: &str = include_str!("replica_triggers.sql");
    let mut found = match tables {
        Some(tables) => look_up(
            &format!("SELECT * FROM ({ALL}) t WHERE tgrelid = ANY ($1)"),
            &[tables.to_vec().into()],
            columns!(ReplicaTrigger: table, name, description),
        )?,
        None => read(ALL, &[], columns!(ReplicaTrigger: table, name, description))?,
    };
    if !found.is_empty() && can_declare() {
        let sql = "SELECT relation::oid, trigger_name::text FROM ha.replica_triggers";
        let declared: Vec<(Oid, String)> = read(sql, &[], columns!(_, _))?;
        found.retain(|trigger| !declared.contains(&(trigger.table, trigger.name.clone())));
    }
    Ok(found)
}

/// Records that one is meant to fire on applied changes. Needs a superuser.
pub(crate) fn declare(table: Oid, name: &str) -> Result<(), Error> {
    if can_declare() {
        execute(
            "WITH pruned AS (DELETE FROM ha.replica_triggers \
                              WHERE relation <> 0::oid AND NOT EXISTS (SELECT FROM pg_class WHERE oid = relation)) \
             INSERT INTO ha.replica_triggers VALUES ($1::oid, $2::text::name) ON CONFLICT DO NOTHING",
            &[table.into(), name.into()],
        )?;
    }
    Ok(())
}

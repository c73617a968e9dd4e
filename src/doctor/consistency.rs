//! Checks of strict tables, and the tables whose conflicts suggest that they should be strict.

use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use pg_ha_join::checks::some_of;
use pg_ha_model::marker::FIRST_CONTACT;

use crate::guc;
use crate::logical::catalog::{choices, schema_mode, strict_checks, write_sets};
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::lock_table::LockTable;
use crate::pg::spi::read;
use crate::shmem::tokens;

pub(super) fn checks(may_connect: bool) -> SqlResult<Vec<Check>> {
    if !schema_mode::is_automatic() {
        return Ok(Vec::new());
    }
    let mut checks = Vec::from_iter(suggestion()?);
    if !write_sets::all().is_empty() {
        checks.push(prerequisites()?);
        checks.extend(first_contact());
        checks.extend(lost_tokens()?);
        checks.extend(super::tokens::checks(may_connect)?);
        checks.extend(prepared_writers()?);
        checks.extend(unlogged_tables()?);
    }
    Ok(checks)
}

fn prerequisites() -> SqlResult<Check> {
    const NAME: &str = "strict tables";
    const WANTED: &str = "their tokens can move";
    let sql = "SELECT DISTINCT relation::oid FROM ha.replication_set_tables WHERE ha.write_set_of(relation) IS NOT NULL";
    let tables = read(sql, &[], |row| row.get(1))?;
    if let Err(error) = strict_checks::require_group().and_then(|()| strict_checks::require_tables(tables)) {
        return Ok(Check::failed(NAME, WANTED, &error));
    }
    let has_worker = tokens::get().is_some_and(|tokens| tokens.worker_pid.load(Acquire) != 0);
    let found = if has_worker {
        WANTED
    } else {
        "the token worker is not running"
    };
    Ok(Check::new(
        NAME,
        has_worker,
        found,
        WANTED,
        "See the server's log. It needs one of max_worker_processes.",
    ))
}

fn first_contact() -> Option<Check> {
    let waits = |slot: &tokens::TokenSlot| {
        slot.blocked_by.read(|text| text.to_option()).as_deref() == Some(FIRST_CONTACT)
    };
    let sets = write_sets::all();
    sets.iter()
        .filter_map(|set| tokens::slot(set.slot))
        .any(waits)
        .then(|| {
            let found = format!("this group has a token, but waits for {FIRST_CONTACT}");
            Check::new(
                "tokens after a restart",
                false,
                found,
                "they can be used",
                write_sets::CONTACT_HINT,
            )
        })
}

fn lost_tokens() -> SqlResult<Vec<Check>> {
    let sql = "SELECT DISTINCT write_set::text, group_name::text FROM ha.write_sets JOIN ha.parted_nodes ON node_id = holder";
    Ok(read(sql, &[], |row| {
        let (set, group): (String, String) = (row.get(1)?, row.get(2)?);
        Ok(Check::new(
            format!("write set \"{set}\": token"),
            false,
            format!("held by the parted group \"{group}\""),
            "held by a member",
            "Its tables take no writes. Call ha.node_part() for that group again, while all other groups can be reached.",
        ))
    })?)
}

/// Software that was written for one server may keep its leader or its locks there.
fn unlogged_tables() -> SqlResult<Option<Check>> {
    let mut tables: Vec<String> = read(
        "SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class \
          WHERE relpersistence = 'u' AND relkind = 'r' AND relnamespace <> 'ha'::regnamespace \
            AND coalesce(pg_partition_root(oid), oid) NOT IN (SELECT relation FROM ha.table_consistency WHERE write_set_id IS NULL) \
            AND EXISTS (SELECT FROM ha.subscription_catalog) ORDER BY 1",
        &[],
        |row| row.get(1),
    )?;
    let declared = choices::local_unlogged()?;
    tables.retain(|table| !declared.contains(table));
    Ok((write_sets::is_database_strict() && !tables.is_empty()).then(|| {
        Check::new(
            "unlogged tables",
            false,
            format!("each group has its own rows of {}, so their keys and row locks end at the group", some_of(&tables)),
            "all tables of a strict database are shared",
            "Run ALTER TABLE ... SET LOGGED. If each group should have its own rows, say so with ha.table_set_consistency(..., 'eventual').",
        )
    }))
}

/// A prepared transaction keeps its tokens. Once it is older than `ha.token_timeout`, other groups' writes fail.
fn prepared_writers() -> SqlResult<Vec<Check>> {
    /// The age that counts if that timeout is off.
    const OVERDUE: Duration = Duration::from_secs(10);
    let sql = "SELECT gid FROM pg_prepared_xacts \
                WHERE database = current_database() AND now() - prepared > $1 * interval '1 ms' ORDER BY prepared";
    let limit = guc::token_timeout().unwrap_or(OVERDUE).as_millis() as i64;
    let old: Vec<String> = read(sql, &[limit.into()], |row| row.get(1))?;
    if old.is_empty() {
        return Ok(Vec::new());
    }
    let (locks, sets) = (LockTable::read(), write_sets::all());
    let kept = sets
        .iter()
        .filter(|set| locks.holders(&set.lock().tag()).contains(&0));
    Ok(kept
        .map(|set| {
            Check::new(
                format!("write set \"{}\": token", set.name),
                false,
                format!("kept here by a prepared transaction; these are overdue: {}", some_of(&old)),
                "free to move",
                "Other groups cannot write its tables. End the transaction with COMMIT PREPARED or ROLLBACK PREPARED.",
            )
        })
        .collect())
}

/// A check that suggests strict consistency for tables with recent conflicts. It passes, since resolving conflicts is
/// what an eventual table is for.
fn suggestion() -> SqlResult<Option<Check>> {
    let tables: Vec<String> = read(pg_ha_replication::conflict::LOST_WRITES, &[], |row| row.get(1))?;
    Ok((!tables.is_empty()).then(|| {
        let found = format!("acknowledged writes to {} lost a conflict within a day; ha.table_set_consistency() with strict prevents that", some_of(&tables));
        Check::new("consistency", true, found, "the level that the application needs", "")
    }))
}

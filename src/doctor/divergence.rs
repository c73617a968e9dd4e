//! Checks for causes of permanent differences between nodes: missing or doubled triggers, unknown keys, and changes that were not sent or not applied.

use pg_ha_join::checks::some_of;

use crate::logical::catalog::{membership, schema_mode};
use crate::logical::ddl::divergence::{self, KEY_ADVICE, KEY_HARM, TRIGGER_ADVICE, TRIGGER_HARM};
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::spi::read;

pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let mut checks = vec![unsent_changes()?];
    if schema_mode::covers_keyless_tables() {
        checks.push(skipped_updates()?);
    }
    Ok(checks)
}

/// What joins and DDL refuse, and an earlier release or local DDL has let in.
pub(super) fn in_schema() -> SqlResult<Vec<Check>> {
    let mut triggers = Vec::new();
    if divergence::minds_triggers() {
        triggers.extend(
            divergence::triggers()?
                .into_iter()
                .map(|trigger| trigger.description),
        );
    }
    let mut keys = Vec::new();
    if divergence::minds_keys() {
        keys.extend(divergence::keys(None)?.into_iter().map(|key| key.description));
    }
    let findings = [
        (
            "triggers that fire on replicas",
            triggers,
            TRIGGER_HARM,
            TRIGGER_ADVICE,
        ),
        ("keys with an unknown equality", keys, KEY_HARM, KEY_ADVICE),
    ];
    let findings = findings.into_iter().filter(|(_, names, ..)| !names.is_empty());
    Ok(findings
        .map(|(name, names, harm, advice)| {
            Check::new(name, false, some_of(&names), "none", format!("{harm} {advice}"))
        })
        .collect())
}

/// The check for updates that were skipped. Only a table without a key skips an update whose row is missing. A later
/// comparison tells whether that did harm.
fn skipped_updates() -> SqlResult<Check> {
    let tables: Vec<String> = read(
        "SELECT h.relation::text \
           FROM ha.conflict_history h JOIN pg_catalog.pg_class c ON c.oid = h.relation \
          WHERE h.conflict_type = 'update_missing' AND h.resolution = 'skip' GROUP BY h.relation \
         HAVING NOT EXISTS (SELECT FROM ha.comparison_results r WHERE r.relation = h.relation AND r.compared_at > max(h.at)) \
          ORDER BY 1",
        &[],
        |row| row.get(1),
    )?;
    Ok(Check::new(
        "tables without a key: skipped updates",
        tables.is_empty(),
        match tables.as_slice() {
            [] => "none".to_owned(),
            tables => tables.join(", "),
        },
        "no table without a key whose rows two nodes have changed at the same time",
        "These tables may differ between nodes. Run ha.table_diff() for each, which clears this finding. To prevent it, \
         give them a primary key or a unique index on NOT NULL columns.",
    ))
}

pub(super) fn delete_triggers() -> SqlResult<Check> {
    let tables: Vec<String> = read(
        "SELECT DISTINCT c.oid::pg_catalog.regclass::text FROM ha.replication_set_tables m \
          CROSS JOIN LATERAL (SELECT m.relation::oid UNION \
                              SELECT relid::oid FROM pg_catalog.pg_partition_tree(m.relation) WHERE m.include_partitions) t (oid) \
           JOIN pg_catalog.pg_class c ON c.oid = t.oid AND c.relkind = 'r' \
          WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_trigger g \
                             WHERE g.tgrelid = c.oid AND g.tgenabled IN ('O', 'A') \
                               AND g.tgfoid = 'ha.remember_delete()'::pg_catalog.regprocedure) \
          ORDER BY 1",
        &[],
        |row| row.get(1),
    )?;
    Ok(Check::new(
        "deletes: triggers",
        tables.is_empty(),
        match tables.as_slice() {
            [] => "all enabled".to_owned(),
            tables => format!("missing or disabled: {}", tables.join(", ")),
        },
        "an enabled trigger that calls ha.remember_delete() on each table in a replication set",
        "Rows that are deleted meanwhile can come back on this node. Run ALTER TABLE ... ENABLE TRIGGER. To re-create a \
         missing trigger, remove the table from its sets and add it again in one transaction.",
    ))
}

fn unsent_changes() -> SqlResult<Check> {
    let changes: Vec<(pgrx::pg_sys::Oid, String)> = read(
        "SELECT relation, pg_catalog.format('%s on %s since %s', operation, relation::pg_catalog.regclass, \
                                                pg_catalog.date_trunc('second', min(first_at))) \
               FROM ha.unsent_changes GROUP BY relation, operation ORDER BY 2",
        &[],
        columns!(_, _),
    )?;
    // Tables that were dropped, or are no longer replicated, do not matter.
    let replicated = changes
        .into_iter()
        .filter(|(table, _)| membership::of(*table).is_some());
    let found: Vec<String> = replicated.map(|(_, change)| change).collect();
    Ok(Check::new(
        "replication sets: unsent changes",
        found.is_empty(),
        match found.as_slice() {
            [] => "none".to_owned(),
            changes => changes.join(", "),
        },
        "no UPDATE, DELETE or TRUNCATE that the table's replication sets do not send",
        "These tables may differ between nodes. Give each a key, add it to a set that sends all changes, such as \
         \"default\", and run ha.sub_resync_table() on the subscribers. Then clear this finding: DELETE FROM ha.unsent_changes.",
    ))
}

//! What in a schema makes groups differ although every change arrives: [replica triggers](replica_triggers), and
//! [unknown keys](unknown_keys) of eventual tables. A join refuses all of them, a later change those that it adds, and the
//! doctor reports the rest. All functions need a superuser.

use pg_ha_join::checks::some_of;
use pgrx::pg_sys::{self, Oid};

use super::refusal;
use crate::logical::catalog::replica_triggers::{self, ReplicaTrigger};
use crate::logical::catalog::{choices, dormancy, membership, residency, schema_mode, write_sets};
use crate::logical::conflict::unknown_keys::{self, UnknownKey};
use crate::pg::error::{Report, SqlResult};
use crate::pg::relation;
use crate::pg::systable::partition_root;

pub(crate) const TRIGGER_HARM: &str = "With ENABLE ALWAYS or ENABLE REPLICA they also fire for another group's changes, so the groups would differ by what they write.";
pub(crate) const TRIGGER_ADVICE: &str = "Enable them without ALWAYS or REPLICA. If one changes no replicated row, a superuser can \
     allow it: run its ENABLE ALWAYS or ENABLE REPLICA in each group, after SET ha.replicate_ddl = off.";
pub(crate) const KEY_HARM: &str = "pg_ha cannot tell which of their values are equal, so under the level eventual a delete \
     could miss its row in another group.";
pub(crate) const KEY_ADVICE: &str = "Give each table a primary key of another type. Or make it strict with \
     ha.table_set_consistency(), before it gets this key.";

fn is_local(table: Oid) -> bool {
    residency::has_rules() && residency::summary(partition_root(table), residency::by_rule) == "local"
}

/// Whether other groups get a table's changes, or will after a join.
fn is_shared(table: Oid) -> SqlResult<bool> {
    Ok((membership::of(table).is_some() || dormancy::is_due(partition_root(table))?) && !is_local(table))
}

/// The undeclared replica triggers that another group's changes fire.
pub(crate) fn triggers() -> SqlResult<Vec<ReplicaTrigger>> {
    triggers_of(None)
}

fn triggers_of(tables: Option<&[Oid]>) -> SqlResult<Vec<ReplicaTrigger>> {
    let mut found = Vec::new();
    for trigger in replica_triggers::undeclared(tables)? {
        if trigger.table == Oid::INVALID || is_shared(trigger.table)? {
            found.push(trigger);
        }
    }
    Ok(found)
}

/// The unknown keys of shared tables that are eventual, among these tables or all.
pub(crate) fn keys(tables: Option<&[Oid]>) -> SqlResult<Vec<UnknownKey>> {
    let mut found = Vec::new();
    for key in unknown_keys::find(tables)? {
        if is_shared(key.table)? && write_sets::of(key.table).is_none() {
            found.push(key);
        }
    }
    Ok(found)
}

/// Whether replica triggers do harm now. Groups that were connected by hand have what their owner has set up, until that
/// names a level.
pub(crate) fn minds_triggers() -> bool {
    choices::get().is_some_and(|choices| choices.has_level || choices.defers_level)
        && schema_mode::is_automatic()
        && choices::has_provider()
}

/// Whether unknown keys do harm now. During a major upgrade, only one group takes writes.
pub(crate) fn minds_keys() -> bool {
    choices::has_provider() && choices::get().is_some_and(|choices| !choices.defers_level)
}

pub(crate) fn refuse_triggers(triggers: &[ReplicaTrigger]) -> SqlResult<()> {
    let names = Vec::from_iter(triggers.iter().map(|trigger| &trigger.description));
    refuse(
        "triggers or rules that fire on replicas",
        &names,
        TRIGGER_HARM,
        TRIGGER_ADVICE,
    )
}

pub(crate) fn refuse_keys(keys: &[UnknownKey]) -> SqlResult<()> {
    let names = Vec::from_iter(keys.iter().map(|key| &key.description));
    refuse("keys with an unknown equality", &names, KEY_HARM, KEY_ADVICE)
}

fn refuse(what: &str, names: &[&String], harm: &str, advice: &str) -> Result<(), Report> {
    if names.is_empty() {
        return Ok(());
    }
    Err(refusal(
        what,
        format!("This concerns {}. {harm}", some_of(names)),
        advice,
    ))
}

/// How much a level promises for a table: 0 if it is eventual, 1 if strict, 2 if synchronous.
fn promise(table: Oid) -> u8 {
    let is_strict = if table == Oid::INVALID {
        write_sets::is_database_strict()
    } else {
        write_sets::of(table).is_some()
    };
    u8::from(is_strict) + u8::from(is_strict && write_sets::is_database_synchronous())
}

/// The replica triggers that a change may concern.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Triggers {
    None,
    /// Those of its tables and their partitions. Finding them does not take longer in a large schema.
    OfTables,
    All,
}

/// The state before a change, against which [`Before::require_no_more`] finds what is new.
pub(crate) struct Before {
    tables: Vec<Oid>,
    concerns: Triggers,
    /// Each with its table's [`promise`].
    triggers: Vec<(ReplicaTrigger, u8)>,
    /// The tables that have an unknown key.
    with_keys: Vec<Oid>,
}

impl Before {
    /// `tables` are those whose keys the change may concern.
    pub(crate) fn note(tables: &[Oid], concerns: Triggers) -> SqlResult<Before> {
        let roots = tables.iter().map(|table| partition_root(*table));
        let mut before = Before {
            tables: tables.iter().copied().chain(roots).collect(),
            concerns,
            triggers: Vec::new(),
            with_keys: Vec::new(),
        };
        let with_promise = |trigger: ReplicaTrigger| (trigger.clone(), promise(trigger.table));
        before.triggers = before.present_triggers()?.into_iter().map(with_promise).collect();
        if !tables.is_empty() && minds_keys() {
            before.with_keys = keys(Some(&before.tables))?.iter().map(|key| key.table).collect();
        }
        Ok(before)
    }

    fn present_triggers(&self) -> SqlResult<Vec<ReplicaTrigger>> {
        if self.concerns == Triggers::None || !minds_triggers() {
            return Ok(Vec::new());
        }
        let below = |table: &Oid| relation::inheritors(*table, pg_sys::NoLock as pg_sys::LOCKMODE);
        let tables =
            (self.concerns == Triggers::OfTables).then(|| Vec::from_iter(self.tables.iter().flat_map(below)));
        triggers_of(tables.as_deref())
    }

    /// Refuses what the change has added, and a higher level for a table with a replica trigger. `new_tables` are about to
    /// join a replication set.
    pub(crate) fn require_no_more(&self, new_tables: &[Oid]) -> SqlResult<()> {
        let mut added = self.present_triggers()?;
        added.retain(|new| {
            !self.triggers.iter().any(|(old, promised)| {
                (old.table, &old.name) == (new.table, &new.name) && *promised >= promise(new.table)
            })
        });
        refuse_triggers(&added)?;
        if self.tables.is_empty() && new_tables.is_empty() || !minds_keys() {
            return Ok(());
        }
        let mut added = keys(Some(&self.tables))?;
        if !new_tables.is_empty() && !write_sets::is_database_strict() {
            let of_new = unknown_keys::find(Some(new_tables))?;
            added.extend(of_new.into_iter().filter(|key| !is_local(key.table)));
        }
        // A partition has the key of its root.
        added.retain(|key| partition_root(key.table) == key.table && !self.with_keys.contains(&key.table));
        refuse_keys(&added)
    }
}

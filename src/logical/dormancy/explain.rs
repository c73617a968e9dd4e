//! `ha.explain_join`: what a join would change in this database, and what the new group would not get.

use pg_ha_join::checks::{self, Finding, some_of};
use pg_ha_replication::dump_script::column_order;
use pg_ha_replication::interleave::NO_STRIDE;

use super::step;
use crate::guc;
use crate::logical::catalog::dormancy::{self, State};
use crate::logical::catalog::{choices, derived, extensions};
use crate::logical::ddl::divergence::{self, KEY_ADVICE, KEY_HARM, TRIGGER_ADVICE, TRIGGER_HARM};
use crate::logical::large_object::storage;
use crate::logical::sequence::lone;
use crate::node::local::local_node;
use crate::node::peer::groups;
use crate::node::{capacity, prerequisites};
use crate::pg::error::SqlResult;
use crate::pg::{spi, subxact};

/// A sequence with fewer values left than this for each group is shown with their number.
const FEW_VALUES: i128 = i32::MAX as i128;

const UNLOGGED_ADVICE: &str = "Run ALTER TABLE ... SET LOGGED on it, detach it, or take its table out of the \
                               replication set with ha.repset_remove_table().";

const ORDER_HARM: &str = "An inheriting table with a generated column would get another order of columns.";
const ORDER_ADVICE: &str = "Drop its generated columns until the join has ended.";

/// A row of the result.
pub(crate) struct Consequence {
    /// `blocks`, `changes`, `leaves` or `stays local`.
    pub(crate) effect: String,
    pub(crate) description: String,
    pub(crate) object: Option<String>,
}

fn consequence(effect: &str, description: impl Into<String>, object: Option<String>) -> Consequence {
    Consequence {
        effect: effect.to_owned(),
        description: description.into(),
        object,
    }
}

/// Refuses a join for which multi-master could not be woken, or whose node could not take over the sets.
pub(crate) fn require_joinable() -> SqlResult<()> {
    let partitions = unlogged_partitions()?;
    if !partitions.is_empty() {
        return Err(report!(
            ERRCODE_WRONG_OBJECT_TYPE,
            "cannot replicate a table that has an unlogged partition"
        )
        .detail(format!("This concerns {}.", some_of(&partitions)))
        .hint(UNLOGGED_ADVICE));
    }
    match dormancy::state() {
        State::Awake => Ok(()),
        _ => step::require_room(lone::stride(guc::sequence_stride())?),
    }
}

/// Refuses a schema on which a new group would give other results than this one, whatever the level.
pub(crate) fn require_same_results() -> SqlResult<()> {
    divergence::refuse_triggers(&divergence::triggers()?)?;
    let tables = reordered_tables()?;
    if tables.is_empty() {
        return Ok(());
    }
    let message = "cannot replicate the order of a table's columns";
    Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
        .detail(format!("This concerns {}. {ORDER_HARM}", some_of(&tables)))
        .hint(ORDER_ADVICE))
}

fn reordered_tables() -> SqlResult<Vec<String>> {
    Ok(spi::read(&column_order::lost_query(), &[], |row| row.get(1))?)
}

/// What [`require_same_results`] would refuse, and the keys that a join at the database's level would.
fn differences() -> SqlResult<Vec<Consequence>> {
    let mut found = Vec::new();
    let mut blocks = |text: String, object| found.push(consequence("blocks", text, Some(object)));
    for trigger in divergence::triggers()? {
        let text = format!("Triggers or rules fire on replicas. {TRIGGER_HARM} {TRIGGER_ADVICE}");
        blocks(text, trigger.description);
    }
    for table in reordered_tables()? {
        blocks(format!("{ORDER_HARM} {ORDER_ADVICE}"), table);
    }
    if choices::get().is_some_and(|choices| choices.has_level) {
        for key in divergence::keys(None)? {
            let text = format!("Keys have an unknown equality. {KEY_HARM} {KEY_ADVICE}");
            blocks(text, key.description);
        }
    }
    Ok(found)
}

/// The unlogged partitions of tables that are replicated, or will be. Only DDL that was not captured can have made them.
fn unlogged_partitions() -> SqlResult<Vec<String>> {
    let query = "SELECT c.oid::regclass::text FROM pg_class c \
          WHERE c.relispartition AND c.relkind = 'r' AND c.relpersistence = 'u' \
            AND EXISTS (SELECT FROM pg_partition_ancestors(c.oid) a JOIN ha.set_members m ON m.relation = a.relid \
                         WHERE m.include_partitions) ORDER BY 1";
    Ok(spi::read(query, &[], |row| row.get(1))?)
}

/// What the checks of a join would find on this group, apart from its sequences.
fn obstacles() -> SqlResult<Vec<Consequence>> {
    let unlogged = format!("A replicated table cannot have an unlogged partition. {UNLOGGED_ADVICE}");
    let blocks = |name| consequence("blocks", &unlogged, Some(name));
    let mut found: Vec<Consequence> = unlogged_partitions()?.into_iter().map(blocks).collect();
    let Some(local) = local_node()? else {
        return Ok(found);
    };
    let mut refusals = Vec::new();
    if let Err(Finding {
        message,
        detail,
        hint,
        ..
    }) = checks::require_room_in(&capacity::read()?, &local.group_name, true)
    {
        refusals.push(format!("{message}. {detail} {hint}"));
    }
    let stride = lone::stride(guc::sequence_stride())?;
    let groups = 1 + groups::others()?.len();
    if stride != NO_STRIDE && usize::try_from(stride).is_ok_and(|stride| stride <= groups) {
        refusals.push(format!(
            "Sequences are interleaved for at most {stride} groups. Remove a group with ha.node_part()."
        ));
    }
    let group = format!("group {}", local.group_name);
    found.extend(
        refusals
            .into_iter()
            .map(|text| consequence("blocks", text, Some(group.clone()))),
    );
    Ok(found)
}

/// The consequences, in the order of their effects' names.
pub(crate) fn join() -> SqlResult<Vec<Consequence>> {
    let mut found = obstacles()?;
    found.extend(subxact::run_and_unlock(differences)?);
    if let Some(missing) = prerequisites::missing_for_multi_master() {
        let restart = format!("The members first restart, one at a time, with {missing}");
        found.push(consequence("changes", restart, None));
    }
    if dormancy::state() != State::Awake {
        let stride = lone::stride(guc::sequence_stride())?;
        let interleaved =
            format!("Sequences take steps {stride} times as large, so that groups draw different ids");
        let mut outlooks = lone::outlooks(stride)?;
        outlooks.sort_by_key(|outlook| *outlook.values_left.as_ref().unwrap_or(&0));
        for lone::Outlook { name, values_left } in outlooks {
            found.push(match values_left {
                Ok(left) if left <= FEW_VALUES => {
                    let object = format!("{name} ({left} values left for each group)");
                    consequence("changes", &interleaved, Some(object))
                }
                Ok(_) => consequence("changes", &interleaved, Some(name)),
                Err(refusal) => {
                    let advice = refusal.hint_text().unwrap_or_default();
                    consequence(
                        "blocks",
                        format!("A sequence has too few values left. {advice}"),
                        Some(name),
                    )
                }
            });
        }
        let ddl =
            "DDL takes a lock of the whole cluster, and statements that cannot be replicated are refused";
        found.push(consequence("changes", ddl, None));
    }
    found.extend(subxact::run_and_unlock(|| {
        spi::read(
            include_str!("explain.sql"),
            &[],
            columns!(Consequence: effect, description, object),
        )
    })?);
    for relation in subxact::run_and_unlock(derived::undeclared)?.unwrap_or_default() {
        let description =
            "Relations that have no rule and may hold private rows (see ha.table_set_residency())";
        found.push(consequence("leaves", description, Some(relation)));
    }
    for view in derived::local_views()? {
        let description = "Local materialized views are filled from the new group's own rows";
        found.push(consequence("stays local", description, Some(view)));
    }
    for name in spi::read("SELECT extname::text FROM pg_extension", &[], |row| {
        row.get::<String>(1)
    })? {
        if extensions::UNSUPPORTED.contains(&name.as_str()) {
            found.push(consequence(
                "blocks",
                "An extension cannot work on several groups",
                Some(name),
            ));
        }
    }
    let (large_objects, _) = storage::count_unreplicated()?;
    if large_objects > 0 {
        let is_local = choices::has_provider() || choices::get().is_none_or(|it| it.has_local_large_objects);
        let (effect, description) = if is_local {
            (
                "stays local",
                "Large objects are copied once, unless you call ha.replicate_large_objects()",
            )
        } else {
            ("changes", "Large objects are replicated and stored twice")
        };
        found.push(consequence(
            effect,
            description,
            Some(format!("{large_objects} in all")),
        ));
    }
    found.sort_by(|one, other| one.effect.cmp(&other.effect));
    Ok(found)
}

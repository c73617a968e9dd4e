//! `ha.explain_join`: what a join would change in this database, and what the new group would not get.

use super::step;
use crate::guc;
use crate::logical::catalog::dormancy::{self, State};
use crate::logical::catalog::{derived, extensions};
use crate::logical::large_object::storage;
use crate::logical::sequence::lone;
use crate::pg::error::SqlResult;
use crate::pg::{spi, subxact};

/// A sequence with fewer values left than this for each group is shown with their number.
const FEW_VALUES: i128 = i32::MAX as i128;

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

/// Refuses a join for which multi-master could not be woken.
pub(crate) fn require_wakeable() -> SqlResult<()> {
    match dormancy::state() {
        State::Awake => Ok(()),
        _ => step::require_room(lone::stride(guc::sequence_stride())?),
    }
}

/// The consequences, in the order of their effects' names.
pub(crate) fn join() -> SqlResult<Vec<Consequence>> {
    let mut found = Vec::new();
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
        spi::read(include_str!("explain.sql"), &[], |row| {
            Ok(Consequence {
                effect: row.get(1)?,
                description: row.get(2)?,
                object: row.maybe(3)?,
            })
        })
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
        let description = "Large objects are copied once, unless you call ha.replicate_large_objects()";
        found.push(consequence(
            "stays local",
            description,
            Some(format!("{large_objects} in all")),
        ));
    }
    found.sort_by(|one, other| one.effect.cmp(&other.effect));
    Ok(found)
}

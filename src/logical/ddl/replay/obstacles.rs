//! What only this node has, and may keep another node's statement from running: temporary objects of its sessions,
//! indexes whose concurrent build has failed, and the rows of unlogged tables. The statement has committed on its origin,
//! so they are removed, as the queries that are in the way of a standby's recovery are.

use pg_ha_replication::apply::quarantine::{self, ErrorClass};
use pg_ha_replication::ddl::text;
use pgrx::pg_sys::{self, Oid};

use super::jobs;
use crate::logical::catalog::ddl_log::{Entry, Run};
use crate::logical::catalog::{ddl_jobs, leftovers, residency};
use crate::logical::ddl::observed::Object;
use crate::logical::ddl::temporary;
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::{index_build, local_relations, relation, server, session, spi, storage, subxact};

/// Whether there could be any.
pub(super) fn may_exist() -> SqlResult<bool> {
    Ok(local_relations::any_exists() || temporary::any_exists()?)
}

/// Discards the leftovers whose names a statement has given on its origin, and returns a line on each. IF NOT EXISTS would
/// take one for the origin's relation, and the server would choose another name than there. `subjects`: for an entry without
/// [`Run::names`], the relations that the statement is about.
pub(super) fn free_names(entry: &Entry, run: &Run, subjects: &[Object]) -> SqlResult<Vec<String>> {
    let indexes: Vec<Oid> = match (&run.names, &run.concurrent_index) {
        (_, Some(index)) => jobs::find(index).into_iter().collect(),
        (Some(names), _) => {
            let names = names.relations.iter();
            names
                .filter_map(|(schema, name)| session::find_relation(schema, name))
                .collect()
        }
        _ if leftovers::matter() => {
            let mut all = leftovers::all()?;
            all.retain(|index| may_need_name(entry, *index, subjects));
            all
        }
        _ => Vec::new(),
    };
    let mut removed = Vec::new();
    for index in indexes {
        if leftovers::includes(index)? {
            removed.push(format!("invalid index {} was dropped", relation::label(index)));
            jobs::discard(index)?;
        }
    }
    Ok(removed)
}

/// For a stored entry without names, as releases before 0.6.0 have written them.
fn may_need_name(entry: &Entry, index: Oid, subjects: &[Object]) -> bool {
    let name = server::relation_name(index).unwrap_or_default().1;
    let table = index_build::table_of(index).unwrap_or_default();
    let is_indexed = || {
        subjects
            .iter()
            .any(|(_, subject)| residency::family(*subject).contains(&table))
    };
    let is_unnamed = entry.tag == "CREATE INDEX" && text::name_index(&entry.command, "i") != entry.command;
    match entry.tag.split(' ').next() {
        _ if name == ddl_jobs::dropped_name(index) => false,
        Some("CREATE") => {
            text::has_word(&entry.command, &name) || is_unnamed && name.contains("_idx") && is_indexed()
        }
        Some("ALTER") => text::names_after(&entry.command, &["to", "constraint"]).contains(&name),
        _ => false,
    }
}

/// The local objects that depend on the objects of a statement.
#[derive(Default)]
pub(super) struct Obstacles {
    objects: Vec<Object>,
    unlogged: Vec<Oid>,
}

impl Obstacles {
    pub(super) fn find(subjects: &[Object]) -> SqlResult<Obstacles> {
        let (classes, oids): (Vec<Oid>, Vec<Oid>) = subjects.iter().copied().unzip();
        let dependents: Vec<Object> = spi::read(
            "WITH RECURSIVE dependent (class, object) AS ( \
                 SELECT * FROM unnest($1, $2) UNION \
                 SELECT classid, objid FROM dependent JOIN pg_depend ON (refclassid, refobjid) = (class, object)) \
             TABLE dependent",
            &[classes.into(), oids.into()],
            columns!(_, _),
        )?;
        let mut unlogged = Vec::new();
        for (class, object) in &dependents {
            if *class == pg_sys::RelationRelationId
                && relation::by_oid(*object)?
                    .is_some_and(|table| table.kind == 'r' && table.persistence == 'u')
                && server::holds_rows(*object)
                && residency::by_rule(*object).is_whole()
            {
                unlogged.push(*object);
            }
        }
        let mut objects = temporary::containing(&dependents)?;
        let (_, oids): (Vec<Oid>, Vec<Oid>) = dependents.into_iter().unzip();
        objects.extend(spi::read(
            "SELECT c.tableoid, c.oid FROM pg_index JOIN pg_class c ON c.oid = indexrelid \
              WHERE indexrelid = ANY ($1) AND NOT indisvalid AND relkind = 'i' AND NOT relispartition",
            &[oids.into()],
            columns!(_, _),
        )?);
        // The other groups have the index of a pending build.
        for job in ddl_jobs::pending()? {
            if !leftovers::includes(job.index)? {
                objects.retain(|object| *object != (pg_sys::RelationRelationId, job.index));
            }
        }
        Ok(Obstacles { objects, unlogged })
    }

    /// Runs `statement`. After an error it tries again with one kind of obstacle removed, and then with both. Returns a
    /// line on each that was removed, or the first error with nothing removed.
    pub(super) fn overcome(&self, statement: impl Fn() -> SqlResult<()>) -> SqlResult<Vec<String>> {
        if self.objects.is_empty() && self.unlogged.is_empty() {
            return statement().map(|()| Vec::new());
        }
        let attempt = |objects: bool, unlogged: bool| {
            let outcome = subxact::run(|| {
                let mut removed = if objects { self.drop_objects()? } else { Vec::new() };
                if unlogged {
                    removed.extend(leftovers::while_rebuilding(|| self.empty_unlogged())?);
                }
                statement().map(|()| removed)
            });
            outcome.map_err(Report::from).and_then(|returned| returned)
        };
        let first = match attempt(false, false) {
            Err(error) if quarantine::classify(&sqlstate_text(error.code())) != ErrorClass::Transient => {
                error
            }
            other => return other,
        };
        let (has_objects, has_unlogged) = (!self.objects.is_empty(), !self.unlogged.is_empty());
        [(true, false), (false, true), (true, true)]
            .into_iter()
            .filter(|(objects, unlogged)| (has_objects || !objects) && (has_unlogged || !unlogged))
            .find_map(|(objects, unlogged)| attempt(objects, unlogged).ok())
            .ok_or(first)
    }

    /// Drops the objects, and returns a line on each.
    fn drop_objects(&self) -> SqlResult<Vec<String>> {
        let mut removed = Vec::new();
        for (class, object) in &self.objects {
            // An earlier one may have taken it along.
            let found: Option<(String, String)> = spi::read_one(
                "SELECT type, identity FROM pg_identify_object($1, $2, 0) WHERE identity IS NOT NULL",
                &[(*class).into(), (*object).into()],
                columns!(_, _),
            )?;
            if let Some((kind, name)) = found {
                spi::execute(&format!("DROP {kind} {name} CASCADE"), &[])?;
                removed.push(format!("{kind} {name} was dropped"));
            }
        }
        Ok(removed)
    }

    /// Empties the unlogged tables, and returns a line on each.
    fn empty_unlogged(&self) -> Vec<String> {
        let empty = |table: &Oid| {
            storage::empty(*table);
            format!("unlogged table \"{}\" was emptied", relation::label(*table))
        };
        self.unlogged.iter().map(empty).collect()
    }
}

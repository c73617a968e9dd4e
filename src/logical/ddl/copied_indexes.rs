//! The indexes that CREATE TABLE copies with LIKE.
//!
//! The server copies invalid indexes too, and those differ between groups: a job has yet to drop one, a concurrent statement
//! is running, or one has failed. LIKE blocks nobody, so it must not wait for any of that. The copies are corrected instead.
//! None of these indexes has a constraint.

use pgrx::pg_sys::Oid;
use pgrx::spi::quote_qualified_identifier;

use crate::logical::catalog::ddl_log::CopiedIndex;
use crate::logical::catalog::repset_tables::without_event_triggers;
use crate::logical::catalog::{ddl_jobs, leftovers};
use crate::pg::error::SqlResult;
use crate::pg::scope::Scope;
use crate::pg::{relation, server, spi};

struct Index {
    oid: Oid,
    table: Oid,
    is_unique: bool,
    described: CopiedIndex,
}

impl Index {
    /// What a copy has in common with its source.
    fn form(&self) -> (bool, &str) {
        let definition = &self.described.definition;
        let mut clauses = definition
            .match_indices(" USING ")
            .map(|(at, _)| definition.split_at(at));
        let unquoted = clauses.find(|(names, _)| names.matches('"').count() % 2 == 0);
        (self.is_unique, unquoted.map_or("", |(_, rest)| rest))
    }
}

/// The indexes without a constraint among these relations, or on them, in the order of their creation.
fn indexes(relations: &[Oid]) -> SqlResult<Vec<Index>> {
    let sql = "SELECT indexrelid, indrelid, indisunique, pg_get_indexdef(indexrelid), \
                      ARRAY(SELECT format('ALTER INDEX %s SET TABLESPACE %I', c.oid::regclass, spcname) \
                              FROM pg_tablespace t WHERE t.oid = reltablespace \
                            UNION ALL \
                            SELECT format('COMMENT ON INDEX %s IS %L', c.oid::regclass, description) FROM pg_description \
                             WHERE (objoid, classoid) = (c.oid, c.tableoid)) \
                 FROM pg_index JOIN pg_class c ON c.oid = indexrelid \
                WHERE (indexrelid = ANY ($1) OR indrelid = ANY ($1)) AND relnamespace <> 'pg_toast'::regnamespace \
                  AND NOT EXISTS (SELECT FROM pg_constraint \
                                   WHERE (conrelid, conindid) = (indrelid, indexrelid) AND contype <> 'f') \
                ORDER BY 1";
    Ok(server::with_canonical(|| {
        spi::read(sql, &[relations.to_vec().into()], |row| {
            Ok(Index {
                oid: row.get(1)?,
                table: row.get(2)?,
                is_unique: row.get(3)?,
                described: CopiedIndex {
                    definition: row.maybe(4)?.unwrap_or_default(),
                    details: row.get(5)?,
                },
            })
        })
    })?)
}

fn name_of(index: Oid) -> String {
    server::relation_name(index).unwrap_or_default().1
}

/// Drops an index, unless it is gone. Needs a superuser.
pub(super) fn drop_index(index: Oid) -> SqlResult<()> {
    if let Some((schema, name)) = server::relation_name(index) {
        let sql = format!(
            "DROP INDEX IF EXISTS {}",
            quote_qualified_identifier(schema, name)
        );
        without_event_triggers(|| spi::execute(&sql, &[]))?;
    }
    Ok(())
}

/// Removes the copies of those indexes of `sources` that a job is dropping. Unless the entry lists the copies, also those
/// of leftovers. `created`: the statement's new relations. Needs a superuser.
pub(super) fn remove_unwanted(sources: &[Oid], created: &[Oid], are_listed: bool) -> SqlResult<()> {
    if sources.is_empty() {
        return Ok(());
    }
    let drops = ddl_jobs::unfinished()?.into_iter().filter(|job| job.is_drop);
    let mut unwanted: Vec<Oid> = drops.map(|job| job.index).collect();
    if !are_listed && leftovers::matter() {
        unwanted.extend(leftovers::all()?);
    }
    let is_dropped = |index: &Index| unwanted.contains(&index.oid);
    let mut originals = Vec::new();
    for source in sources.iter().filter(|_| !unwanted.is_empty()) {
        originals.extend(indexes(&[*source])?);
    }
    let (dropped, kept): (Vec<Index>, Vec<Index>) = originals.into_iter().partition(is_dropped);
    for original in dropped {
        let copies = indexes(created)?;
        let is_alike = |index: &&Index| index.form() == original.form();
        // In the last phase of its drop an index is not copied.
        let has_surplus = copies.iter().filter(is_alike).count() > kept.iter().filter(is_alike).count();
        if let Some(copy) = copies.iter().find(is_alike).filter(|_| has_surplus) {
            remove(copy, &copies)?;
        }
    }
    Ok(())
}

/// Drops a copy. Later ones on the same columns get the names that they would have had without it.
fn remove(copy: &Index, copies: &[Index]) -> SqlResult<()> {
    let stem = |name: &str| {
        name.trim_end_matches(|last: char| last.is_ascii_digit())
            .to_owned()
    };
    let mut free = name_of(copy.oid);
    drop_index(copy.oid)?;
    let is_later = |other: &&Index| other.table == copy.table && other.oid.to_u32() > copy.oid.to_u32();
    for later in copies.iter().filter(is_later) {
        let name = name_of(later.oid);
        if stem(&name) == stem(&free) {
            relation::rename(later.oid, &std::mem::replace(&mut free, name));
        }
    }
    Ok(())
}

/// The indexes of a statement's new relations, for its entry. Needs a superuser.
pub(super) fn describe(created: &[Oid]) -> SqlResult<Vec<CopiedIndex>> {
    Ok(indexes(created)?
        .into_iter()
        .map(|index| index.described)
        .collect())
}

/// Gives a statement's new tables the indexes that they have on its origin, and no others. Missing ones are created as
/// `role`. Needs a superuser.
pub(super) fn make_equal(created: &[Oid], wanted: &[CopiedIndex], role: Oid) -> SqlResult<()> {
    let mut missing: Vec<&CopiedIndex> = wanted.iter().collect();
    for index in indexes(created)? {
        match missing
            .iter()
            .position(|it| it.definition == index.described.definition)
        {
            Some(position) => _ = missing.remove(position),
            None => drop_index(index.oid)?,
        }
    }
    for index in missing {
        for statement in [&index.definition].into_iter().chain(&index.details) {
            without_event_triggers(|| Scope::of_replay(role, true).run(|| spi::run_script(statement)))?;
        }
    }
    Ok(())
}

//! The names that the server chooses: for indexes, constraints, the sequences of columns, and statistics.
//!
//! Its choice depends on the names that are taken, and on the order of OIDs. Both may differ between groups. So the origin
//! lists its names in the entry, and the other nodes rename their new objects accordingly.

use pg_ha_replication::ddl::text;
use pgrx::pg_sys;
use pgrx::spi::quote_identifier;

use super::observed::{CONSTRAINTS, Object, Observed};
use crate::logical::catalog::ddl_log::Names;
use crate::logical::catalog::leftovers;
use crate::logical::catalog::repset_tables::without_event_triggers;
use crate::pg::error::SqlResult;
use crate::pg::{relation, server, spi};

/// `pg_statistic_ext`, for which not all versions' bindings have a name.
const STATISTICS: pg_sys::Oid = pg_sys::Oid::from_u32(3381);

/// Class, OID, identity and name. The constraint of an index has the name of its index, and is left out.
const DESCRIBE: &str = "\
    SELECT c.tableoid, c.oid, \
           concat_ws(' ', 'index on', indrelid::regclass, indisprimary, indisunique, indimmediate, indisexclusion, \
                     (SELECT count(*) FROM pg_constraint WHERE (conrelid, conindid) = (indrelid, c.oid) AND contype <> 'f'), \
                     (SELECT inhparent::regclass FROM pg_inherits WHERE inhrelid = c.oid AND inhparent <> ALL ($1)), \
                     substring(pg_get_indexdef(c.oid) FROM ' USING .*')), relname::text \
      FROM pg_index JOIN pg_class c ON c.oid = indexrelid \
     WHERE indexrelid = ANY ($1) AND (indisvalid OR relkind = 'I') AND relnamespace <> 'pg_toast'::regnamespace \
       AND relpersistence <> 't' \
    UNION ALL \
    SELECT c.tableoid, c.oid, format('sequence of %s.%I', attrelid::regclass, attname), relname::text \
      FROM pg_class c JOIN pg_depend ON (classid, objid, refclassid) = (c.tableoid, c.oid, c.tableoid) \
      JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid) \
     WHERE c.oid = ANY ($1) AND relkind = 'S' AND relpersistence <> 't' \
    UNION ALL \
    SELECT tableoid, oid, concat_ws(' ', 'constraint on', nullif(conrelid, 0)::regclass, nullif(contypid, 0)::regtype, \
                                    regexp_replace(pg_get_constraintdef(oid), ' NOT VALID$', '')), conname::text \
      FROM pg_constraint WHERE oid = ANY ($2) AND contype IN ('c', 'f', 'n') \
    UNION ALL \
    SELECT tableoid, oid, concat_ws(' ', 'statistics on', stxrelid::regclass, stxkind, pg_get_statisticsobjdef_columns(oid)), \
           stxname::text \
      FROM pg_statistic_ext WHERE oid = ANY ($3)";

struct Named {
    object: Object,
    identity: String,
    name: String,
}

/// Those among these new objects whose name the server may have chosen, in the order of their creation.
fn describe(created: &[Object]) -> SqlResult<Vec<Named>> {
    let classes = [pg_sys::RelationRelationId, CONSTRAINTS, STATISTICS];
    let oids = classes.map(|class| Vec::from_iter(created.iter().filter(|it| it.0 == class).map(|it| it.1)));
    if oids.iter().all(Vec::is_empty) {
        return Ok(Vec::new());
    }
    let mut found = server::with_canonical(|| {
        spi::look_up(DESCRIBE, &oids.map(Into::into), |row| {
            Ok(Named {
                object: (row.get(1)?, row.get(2)?),
                identity: row.get(3)?,
                name: row.get(4)?,
            })
        })
    })?;
    found.sort_by_key(|it| it.object.1.to_u32());
    Ok(found)
}

/// The names that a statement has given, for its entry. Needs a superuser.
pub(super) fn given(command: &str, observed: &Observed) -> SqlResult<Names> {
    let has = |word| text::has_word(command, word);
    let mut relations = Vec::new();
    for relation in &observed.relations {
        // A change of type has created it again.
        relations.extend((!leftovers::includes(*relation)?).then_some(*relation));
    }
    // ADD CONSTRAINT … USING INDEX renames the index.
    if has("rename") || has("schema") || has("constraint") && has("using") {
        relations.extend(observed.of_class(pg_sys::RelationRelationId));
    }
    relations.sort_unstable_by_key(|relation| relation.to_u32());
    relations.dedup();
    let names = relations
        .into_iter()
        .filter(|relation| !relation::is_temporary(*relation));
    let names = names.filter_map(server::relation_name);
    let chosen = describe(&observed.created)?.into_iter();
    Ok(Names {
        relations: names.filter(|(schema, _)| schema != "pg_toast").collect(),
        chosen: chosen.map(|it| (it.identity, it.name)).collect(),
    })
}

/// The objects that a replay has created under another name than the origin, each with the origin's. Needs a superuser.
pub(super) fn differing(created: &[Object], names: &Names) -> SqlResult<Vec<(Object, String)>> {
    if names.chosen.is_empty() {
        return Ok(Vec::new());
    }
    let (mut wanted, mut own) = (Vec::from_iter(&names.chosen), describe(created)?);
    let mut take = |is_match: &dyn Fn(&str, &str) -> bool| {
        let position = wanted
            .iter()
            .position(|(identity, name)| is_match(identity, name))?;
        Some(wanted.remove(position).1.clone())
    };
    own.retain(|it| take(&|identity, name| name == it.name && identity == it.identity).is_none());
    let with_name = |it: Named| Some((it.object, take(&|identity, _| identity == it.identity)?));
    Ok(own.into_iter().filter_map(with_name).collect())
}

/// Gives objects these names, which others among them may have now. Needs a superuser.
pub(super) fn give(names: &[(Object, String)]) -> SqlResult<()> {
    for (object, _) in names {
        rename(*object, &format!("ha_renamed_{}", object.1.to_u32()))?;
    }
    names.iter().try_for_each(|(object, name)| rename(*object, name))
}

fn rename((class, object): Object, name: &str) -> SqlResult<()> {
    match class {
        pg_sys::RelationRelationId => relation::rename(object, name),
        CONSTRAINTS => relation::rename_constraint(object, name),
        _ => {
            let sql = "SELECT identity FROM pg_identify_object($1, $2, 0)";
            for old in spi::read(sql, &[class.into(), object.into()], |row| row.get::<String>(1))? {
                let sql = format!("ALTER STATISTICS {old} RENAME TO {}", quote_identifier(name));
                without_event_triggers(|| spi::execute(&sql, &[]))?;
            }
        }
    }
    Ok(())
}

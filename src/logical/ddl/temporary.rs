//! Temporary objects, which other nodes do not have, and the statements that use them.
//!
//! An object counts as temporary if it is in a temporary schema, is a part of such an object, or is a function, an
//! operator or a cast with one in its signature. No later statement can change that. Any other object that depended on a
//! temporary one would be dropped on this node alone when the session ends.

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::Oid;

use super::observed::Object;
use super::refusal;
use crate::pg::error::{Report, SqlResult};
use crate::pg::spi;

/// Selects the temporary schemas of all sessions.
const SCHEMAS: &str = "SELECT oid FROM pg_namespace WHERE starts_with(nspname, 'pg_temp_')";

fn read_objects(sql: &str, objects: &[Object]) -> SqlResult<Vec<Object>> {
    let (classes, oids): (Vec<Oid>, Vec<Oid>) = objects.iter().copied().unzip();
    Ok(spi::read(sql, &[classes.into(), oids.into()], columns!(_, _))?)
}

/// Whether any session has a temporary object in this database.
pub(super) fn any_exists() -> SqlResult<bool> {
    let sql = format!(
        "SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass AND refobjid = ANY (ARRAY({SCHEMAS})) LIMIT 1"
    );
    Ok(spi::read_one(&sql, &[], |_| Ok(()))?.is_some())
}

/// Follows each object to its temporary schema, and selects these columns of the last step.
fn in_temporary_schema(columns: &str, objects: &[Object]) -> SqlResult<Vec<Object>> {
    let sql = format!(
        "WITH RECURSIVE path (first_class, first, last_class, last, class, object) AS ( \
             SELECT c, o, c, o, c, o FROM unnest($1, $2) given (c, o) \
             UNION \
             SELECT first_class, first, class, object, refclassid, refobjid \
               FROM path, LATERAL (SELECT * FROM pg_depend WHERE (classid, objid) = (class, object) OFFSET 0) d \
              WHERE deptype IN ('a', 'i') OR refclassid = 'pg_namespace'::regclass \
                 OR class IN ('pg_operator'::regclass, 'pg_cast'::regclass) \
                 OR class = 'pg_proc'::regclass AND refclassid = 'pg_type'::regclass) \
         SELECT DISTINCT {columns} FROM path WHERE class = 'pg_namespace'::regclass AND object IN ({SCHEMAS})"
    );
    read_objects(&sql, objects)
}

/// The temporary ones among these objects.
pub(super) fn among(objects: &[Object]) -> SqlResult<Vec<Object>> {
    in_temporary_schema("first_class, first", objects)
}

/// The objects in temporary schemas whose removal removes the temporary ones among these.
pub(super) fn containing(objects: &[Object]) -> SqlResult<Vec<Object>> {
    in_temporary_schema("last_class, last", objects)
}

/// Whether a statement that names these objects stays local. Fails if only some are temporary.
pub(super) fn are_all(what: &str, named: &[Object]) -> SqlResult<bool> {
    if named.is_empty() || !any_exists()? {
        return Ok(false);
    }
    let temporary = among(named)?;
    match named.iter().all(|object| temporary.contains(object)) {
        false if !temporary.is_empty() => Err(mixed(what)),
        all => Ok(all),
    }
}

pub(super) fn mixed(what: &str) -> Report {
    refusal(
        &format!("{what} of both temporary and permanent objects"),
        "Other nodes do not have the temporary ones.",
        "Use one statement for each kind.",
    )
}

/// Whether a statement that has created or altered these objects stays local. Fails if it has made a permanent one
/// depend on a temporary one.
pub(super) fn has_changed_only_temporary(tag: &str, changed: &[Object]) -> SqlResult<bool> {
    if changed.is_empty() || !any_exists()? {
        return Ok(false);
    }
    let temporary = among(changed)?;
    let mut permanent = changed.to_vec();
    permanent.retain(|object| !temporary.contains(object));
    if permanent.is_empty() {
        return Ok(true);
    }
    let used = read_objects(
        "WITH given (class, object) AS (SELECT * FROM unnest($1, $2)) \
         SELECT DISTINCT refclassid, refobjid \
           FROM (TABLE given UNION ALL \
                 SELECT 'pg_attrdef'::regclass, oid FROM given JOIN pg_attrdef ON adrelid = object \
                  WHERE class = 'pg_class'::regclass) parts \
           JOIN pg_depend ON (classid, objid) = (class, object)",
        &permanent,
    )?;
    // A trigger, a rule or a policy with a temporary function or table is a permanent object too: only its normal
    // dependency leads there.
    if among(&used)?.is_empty() {
        Ok(false)
    } else {
        Err(uses_one(tag))
    }
}

/// Whether the text names a temporary object in a way that may leave no dependency.
pub(super) fn is_named_in(command: &str) -> SqlResult<bool> {
    let tables = text::tables_of_column_types(command);
    let sql = "SELECT FROM pg_class WHERE relnamespace = pg_my_temp_schema() AND relname::text = ANY ($1)";
    Ok(text::names_temporary_schema(command)
        || !tables.is_empty() && spi::read_one(sql, &[tables.into()], |_| Ok(()))?.is_some())
}

pub(super) fn uses_one(tag: &str) -> Report {
    refusal(
        &format!("{tag} that uses a temporary object"),
        "Other nodes do not have that object.",
        "Create the object in an ordinary schema, and drop it afterwards.",
    )
}

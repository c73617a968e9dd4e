//! Relations that have no residency rule, and yet may hold private rows. Nothing records how a relation was filled before
//! there was a rule, so this goes by the definitions of materialized views, and by the rows of tables.

use std::collections::{BTreeSet, HashSet};

use pg_ha_replication::residency::{names_in_body, runs_given_query};
use pgrx::pg_sys::{self, Oid};
use pgrx::spi::quote_identifier;

use super::residency;
use crate::pg::error::SqlResult;
use crate::pg::run_as::Operation;
use crate::pg::{relation, server, spi};

/// How many rows of a shared table, and of a private one, are compared.
const SAMPLES: (usize, usize) = (100, 10_000);

/// A relation, or with true a function.
type Object = (bool, u32);

/// Selects the objects that the stored expression `tree` names.
const NAMED_IN_TREE: &str = r"SELECT m[1] <> 'relid', m[2]::oid FROM regexp_matches(tree::text, ':(relid|\w*funcid|\w*fnoid) (\d+)', 'g') m";

fn objects(sql: &str, argument: pgrx::datum::DatumWithOid<'_>) -> SqlResult<Vec<Object>> {
    Ok(spi::read(sql, &[argument], |row| {
        Ok((row.get(1)?, row.get::<Oid>(2)?.to_u32()))
    })?)
}

fn used_by_view(view: Oid) -> SqlResult<Vec<Object>> {
    let sql = format!(
        "SELECT DISTINCT o.* FROM (SELECT ev_action FROM pg_rewrite WHERE ev_class = $1 AND ev_type = '1') r (tree), \
                LATERAL ({NAMED_IN_TREE}) o"
    );
    objects(&sql, view.into())
}

/// What a function can use, or its name if that is decided only when it runs. A word of its body stands for all relations
/// and functions of that name.
fn used_by_function(function: Oid) -> SqlResult<Result<Vec<Object>, String>> {
    let sql = "SELECT proname::text, lanname::text, provolatile = 'i', prosrc FROM pg_proc p \
                 JOIN pg_language l ON l.oid = prolang WHERE p.oid = $1";
    let found: Option<(String, String, bool, String)> =
        spi::read_one(sql, &[function.into()], columns!(_, _, _, _))?;
    let (name, language, is_immutable, body) = found.unwrap_or_default();
    let (names, is_dynamic) = match language.as_str() {
        "internal" | "c" => (Vec::new(), runs_given_query(&name)),
        "sql" | "plpgsql" => {
            let names = names_in_body(&body);
            let executes = names.iter().any(|name| name == "execute");
            (names, executes)
        }
        _ => (Vec::new(), true),
    };
    if is_dynamic && !is_immutable {
        return Ok(Err(name));
    }
    if function.to_u32() < pg_sys::FirstNormalObjectId {
        return Ok(Ok(Vec::new()));
    }
    let stored = format!(
        "SELECT o.* FROM (SELECT prosqlbody FROM pg_proc WHERE oid = $1 UNION ALL \
                          SELECT proargdefaults FROM pg_proc WHERE oid = $1) p (tree), LATERAL ({NAMED_IN_TREE}) o \
          UNION SELECT true, refobjid FROM pg_depend \
                 WHERE classid = 'pg_proc'::regclass AND objid = $1 AND refclassid = classid"
    );
    let named = "SELECT false, oid FROM pg_class WHERE relname = ANY ($1::name[]) AND relpersistence <> 't' \
                  UNION SELECT true, oid FROM pg_proc WHERE proname = ANY ($1::name[])";
    Ok(Ok([
        objects(&stored, function.into())?,
        objects(named, names.into())?,
    ]
    .concat()))
}

/// Describes private data that a materialized view can read in a way that [`residency::is_private`] does not see: through
/// a function or a foreign table. Needs a superuser.
pub(crate) fn hidden_source(view: Oid) -> SqlResult<Option<String>> {
    if !residency::has_rules() {
        return Ok(None);
    }
    // Each object with whether a function leads to it.
    let mut pending: Vec<(Object, bool)> = vec![((false, view.to_u32()), false)];
    let mut seen = BTreeSet::new();
    while let Some(next) = pending.pop() {
        if !seen.insert(next) {
            continue;
        }
        let ((is_function, oid), is_hidden) = (next.0, next.1 || next.0.0);
        let oid = Oid::from_u32(oid);
        let label = || relation::label(oid);
        let used = match is_function.then(|| used_by_function(oid)).transpose()? {
            Some(Ok(used)) => used,
            Some(Err(name)) => return Ok(Some(format!("any table through function {name}()"))),
            None if !relation::is_users(oid) => continue,
            None if is_hidden && residency::is_private(oid) => {
                return Ok(Some(format!(
                    "private relation \"{}\" through a function",
                    label()
                )));
            }
            None => match relation::kind(oid) {
                'f' => return Ok(Some(format!("any table through foreign table \"{}\"", label()))),
                'v' | 'm' if residency::own_rule(oid).is_none() => used_by_view(oid)?,
                _ => Vec::from_iter(residency::family(oid).into_iter().map(|it| (false, it.to_u32()))),
            },
        };
        pending.extend(used.into_iter().map(|object| (object, is_hidden)));
    }
    Ok(None)
}

/// The permanent relations of users that are of this kind.
fn relations(kind: &str) -> SqlResult<Vec<Oid>> {
    let sql = "SELECT oid FROM pg_class WHERE relkind::text = $1 AND oid >= 16384 AND relpersistence <> 't' \
                  AND relnamespace <> 'ha'::regnamespace ORDER BY 1";
    Ok(spi::read(sql, &[kind.into()], |row| row.get(1))?)
}

fn has_no_rule(relation: Oid) -> bool {
    residency::own_rule(relation).is_none() && !residency::is_private(relation)
}

/// Digests of some rows of a table.
fn sample(table: Oid, columns: &[String], condition: &str, limit: usize) -> SqlResult<HashSet<i64>> {
    let list = Vec::from_iter(columns.iter().map(quote_identifier)).join(", ");
    let sql = format!(
        "SELECT pg_catalog.hashtextextended(ROW({list})::pg_catalog.text, 0) \
           FROM (SELECT {list} FROM ONLY {} WHERE {condition} LIMIT {limit}) r WHERE NOT ROW({list}) IS NULL",
        residency::quoted(table)
    );
    let digests = residency::as_owner(table, Operation::Read, || spi::read(&sql, &[], |row| row.get(1)))?;
    Ok(HashSet::from_iter(digests))
}

/// The shared tables that have only columns of a private one, and some of its private rows, each with that table.
fn copies() -> SqlResult<Vec<(Oid, Oid)>> {
    let (shared, mut private): (Vec<Oid>, Vec<Oid>) =
        relations("r")?.into_iter().partition(|it| has_no_rule(*it));
    // pg_repack's work tables are local copies of a table that may well be shared.
    let is_repacks = |table| server::relation_name(table).is_some_and(|(schema, _)| schema == "repack");
    private.retain(|table| !residency::by_rule(*table).is_whole() && !is_repacks(*table));
    // Tables of numbers alone, and lists of codes, are equal by chance.
    let sql = "WITH shapes AS MATERIALIZED ( \
                   SELECT attrelid AS oid, array_agg(attname || ' ' || atttypid) AS shape, \
                          bool_or(typcategory = 'S') AND (count(*) > 1 OR NOT bool_or(attnotnull)) AS is_distinctive \
                     FROM pg_attribute JOIN pg_type t ON t.oid = atttypid \
                    WHERE attrelid IN (SELECT unnest($1 || $2)) AND attnum > 0 AND NOT attisdropped GROUP BY 1) \
               SELECT s.oid, p.oid FROM shapes s JOIN shapes p ON s.shape <@ p.shape \
                WHERE s.oid = ANY ($1) AND s.is_distinctive AND p.oid = ANY ($2) ORDER BY 1, 2";
    let pairs: Vec<(Oid, Oid)> = spi::read(sql, &[shared.into(), private.into()], columns!(_, _))?;
    let mut found: Vec<(Oid, Oid)> = Vec::new();
    for (table, source) in pairs {
        if found.last().is_some_and(|(last, _)| *last == table) {
            continue;
        }
        let (columns, share) = (relation::columns(table)?, residency::by_rule(source));
        let condition = match residency::condition(&residency::parts(source, residency::by_rule)) {
            _ if columns.iter().any(|name| !share.has_column(name)) => "true".to_owned(),
            Some(shared) => format!("({shared}) IS NOT TRUE"),
            None => continue,
        };
        let own = sample(table, &columns, "true", SAMPLES.0)?;
        if !own.is_empty() && !own.is_disjoint(&sample(source, &columns, &condition, SAMPLES.1)?) {
            found.push((table, source));
        }
    }
    Ok(found)
}

/// Describes each relation that counts as shared for lack of a rule, and may hold private rows. None in a database without
/// rules. Needs a superuser.
pub(crate) fn undeclared() -> SqlResult<Option<Vec<String>>> {
    if !server::has_extension() || !residency::has_rules() {
        return Ok(None);
    }
    let mut found = Vec::new();
    for view in relations("m")?.into_iter().filter(|view| has_no_rule(*view)) {
        found.extend(
            hidden_source(view)?.map(|source| format!("{} can read {source}", residency::quoted(view))),
        );
    }
    found.extend(copies()?.into_iter().map(|(table, source)| {
        format!(
            "{} has private rows of {}",
            residency::quoted(table),
            residency::quoted(source)
        )
    }));
    Ok(Some(found))
}

/// The materialized views that each group fills from its own rows.
pub(crate) fn local_views() -> SqlResult<Vec<String>> {
    let views = relations("m")?
        .into_iter()
        .filter(|view| residency::is_private(*view));
    Ok(views.map(residency::quoted).collect())
}

//! The checks for what `pg_upgrade` would carry over and a join does not: the backups, the group's options, and the rows
//! and objects that no stream has. Each passes once the new group has its own.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher};

use pg_ha_backup_policy::config::DISCARD_COMMAND;
use serde_json::Value;

use super::group::Group;
use super::problem::{Check, Problem};
use crate::cluster::connection::Connection;
use crate::cluster::roles::has_database;
use crate::terminal::error::Result;

const NO_BACKUP_YET: &str = "SELECT FROM ha.status_archive WHERE last_backup_at IS NULL";

/// The objects of a replicated database that a join leaves out.
const UNSENT_OBJECTS: &str = "\
    SELECT 'publication ' || quote_ident(pubname) FROM pg_publication \
    UNION ALL SELECT 'subscription ' || quote_ident(subname) FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
               WHERE datname = current_database() \
    UNION ALL SELECT 'logical slot ' || slot_name FROM pg_replication_slots \
               WHERE database = current_database() AND plugin <> 'pg_ha' AND NOT temporary";

/// The objects of a database that every server has.
const OWN_OBJECTS: &str = "\
    SELECT type || ' ' || identity \
      FROM (SELECT tableoid, oid FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't' \
            UNION ALL SELECT tableoid, oid FROM pg_proc \
            UNION ALL SELECT tableoid, oid FROM pg_extension WHERE extname <> 'pg_ha') o (class, object), \
           pg_identify_object(class, object, 0) \
     WHERE object >= 16384 AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (class, object, 'e'))";

/// The tables whose rows no stream has, each with the COPY that reads them. A query would run the functions of a table's
/// indexes, so an extension's filter applies only to a superuser's table.
const UNSENT_TABLES: &str = "\
    SELECT DISTINCT c.oid::regclass::text AS name, \
           CASE WHEN condition <> '' AND rolsuper THEN format('COPY (SELECT %s FROM ONLY %s %s) TO STDOUT', columns, c.oid::regclass, condition) \
                ELSE format('COPY %s %s TO STDOUT', c.oid::regclass, '(' || columns || ')') END AS statement \
      FROM ha.tables t JOIN pg_class c ON c.oid = t.relation JOIN pg_roles r ON r.oid = relowner \
      LEFT JOIN (SELECT relation, condition FROM pg_extension, unnest(extconfig, extcondition) listed (relation, condition)) e \
             ON e.relation = c.oid, \
           LATERAL (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attname) FROM pg_attribute \
                     WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '') a (columns) \
     WHERE relkind = 'r' AND NOT t.replicated AND relnamespace <> 'ha'::regnamespace \
       AND (t.reason = 'unlogged' OR e.relation IS NOT NULL) ORDER BY 1";

/// What concerns the whole group.
pub(super) fn of_group(old: &Group, new: &Group) -> Result<Vec<Problem>> {
    let mut problems = Vec::from_iter(backups(old, new)?);
    problems.extend(options(old, new)?);
    let replicated = old.primary.replicated_databases();
    let sql = "SELECT quote_ident(datname) FROM pg_database \
                WHERE datname NOT IN ('postgres', 'template0', 'template1') AND NOT $1::jsonb ? datname ORDER BY 1";
    problems.extend(Check::Omissions.problem_with(
        "These databases would stay on the old group",
        &old.list(sql, &[&Value::from(&replicated[..]).to_string()])?,
        "Add each with \"pg_ha database add\", or drop it.",
    ));
    for name in ["postgres", "template1"] {
        if replicated.iter().any(|replicated| replicated == name) || !has_database(&old.primary, name)? {
            continue;
        }
        // pg_hba.conf need not admit this host there. The report of what stays behind says so.
        let Ok(there) = old.primary.in_database(name) else {
            continue;
        };
        let here = new.primary.in_database(name).ok();
        problems.extend(Check::Omissions.problem_with(
            &format!("Group \"{}\" lacks these in database {name}", new.name),
            &missing(&there, here.as_ref(), OWN_OBJECTS)?,
            "Copy them with pg_dump.",
        ));
    }
    Ok(problems)
}

/// What concerns one replicated database.
pub(super) fn of_database(old: &Group, new: &Group) -> Result<Vec<Problem>> {
    let mut problems = Vec::from_iter(Check::Omissions.problem_with(
        &format!("Group \"{}\" lacks these", new.name),
        &missing(&old.primary, Some(&new.primary), UNSENT_OBJECTS)?,
        "Create them there, or drop them.",
    ));
    let mut differing = Vec::new();
    for table in old.primary.query(UNSENT_TABLES, &[])?.iter() {
        let statement = table.text("statement");
        // The check of the schema names a table or a column that is missing.
        if digest(&new.primary, statement).ok() != Some(digest(&old.primary, statement)?) {
            differing.push(table.text("name").to_owned());
        }
    }
    problems.extend(Check::Omissions.problem_with(
        &format!("These tables are not replicated, and have other rows in group \"{}\"", new.name),
        &differing,
        "They are unlogged, or belong to extensions. Copy their rows, or override this if you can do without the changes.",
    ));
    Ok(problems)
}

/// The results of a query that only `old` has.
fn missing(old: &Connection, new: Option<&Connection>, sql: &str) -> Result<Vec<String>> {
    let present = new.map(|new| new.column(sql, &[])).transpose()?;
    let present = BTreeSet::from_iter(present.unwrap_or_default());
    let mut all = old.column(sql, &[])?;
    all.retain(|item| !present.contains(item));
    Ok(all)
}

/// The sum of the hashes of a COPY's rows.
fn digest(server: &Connection, statement: &str) -> Result<u64> {
    let mut sum = 0_u64;
    server.read_copy(statement, |row| {
        let mut hasher = DefaultHasher::new();
        hasher.write(row);
        sum = sum.wrapping_add(hasher.finish());
    })?;
    Ok(sum)
}

fn has_archiver(group: &Group) -> Result<bool> {
    let sql = "SELECT WHERE current_setting('archive_mode') <> 'off' \
                  AND (current_setting('archive_command') NOT IN ('', $1) OR current_setting('archive_library') <> '')";
    group.primary.exists(sql, &[&DISCARD_COMMAND])
}

fn backups(old: &Group, new: &Group) -> Result<Option<Problem>> {
    let problem = |lack: &str, advice: &str| {
        let found = format!("Group \"{}\" has {lack}, unlike group \"{}\"", new.name, old.name);
        Ok(Some(Check::Backups.problem(found, advice)))
    };
    let sql = "SELECT driver, schedule, retention, format('schedule => %L, retention => %L', schedule, retention) AS arguments \
                 FROM ha.status_archive WHERE driver IS NOT NULL";
    let rows = old.primary.query(sql, &[])?;
    let Some(had) = rows.iter().next() else {
        if has_archiver(old)? && !has_archiver(new)? {
            return problem(
                "no WAL archive",
                "Give it archive_mode and an archive_command of its own, with ha.parameter_set().",
            );
        }
        return Ok(None);
    };
    let key_file = crate::cluster::configuration::key_file(&old.primary)?;
    let key = key_file
        .as_ref()
        .map(|path| format!(", key_file => {}", pg_ha_model::sql::quote_literal(path)));
    let arguments = had.text("arguments").to_owned() + &key.unwrap_or_default();
    if !new.primary.exists(sql, &[])? {
        let is_off = new
            .primary
            .exists("SELECT WHERE current_setting('archive_mode') = 'off'", &[])?;
        let first = if is_off {
            "Turn its archive_mode on with ha.parameter_set(), and run \"pg_ha restart\" there. "
        } else {
            ""
        };
        let driver = had.text("driver");
        return problem(
            "no backups",
            &format!(
                "{first}On its primary, with a location of its own: SELECT ha.backup_configure('{driver}', 'NEW_LOCATION', {arguments});"
            ),
        );
    }
    const IS_DIRECTORY: &str = "SELECT FROM ha.status_archive WHERE driver = 'directory'";
    let is_less = "SELECT FROM ha.status_archive WHERE retention < $1::interval OR schedule IS NULL AND $2::text IS NOT NULL";
    if new
        .primary
        .exists(is_less, &[&had.text("retention"), &had.get("schedule")])?
    {
        let advice = format!("On its primary: SELECT ha.backup_configure({arguments});");
        return problem("a shorter retention or no schedule", &advice);
    }
    if key_file.is_some()
        && crate::cluster::configuration::key_file(&new.primary)?.is_none()
        && new.primary.exists(IS_DIRECTORY, &[])?
    {
        let advice = format!(
            "Give its members the key file. On its primary: SELECT ha.backup_configure({arguments});"
        );
        return problem("backups without a key", &advice);
    }
    if new.primary.exists(NO_BACKUP_YET, &[])? && !old.primary.exists(NO_BACKUP_YET, &[])? {
        return problem("no completed backup yet", "Run \"pg_ha backup\" there.");
    }
    Ok(None)
}

/// The options that the old group has changed. The new one may have further ones.
fn options(old: &Group, new: &Group) -> Result<Vec<Problem>> {
    let sql = "SELECT option, value, format('SELECT ha.config_set(%L, %L);', option, value) AS cure \
                 FROM ha.config WHERE value IS DISTINCT FROM default_value";
    let mut problems = Vec::new();
    for row in old.primary.query(sql, &[])?.iter() {
        let (name, value) = (row.text("option"), row.text("value"));
        if !new.primary.exists(
            "SELECT FROM ha.config WHERE (option, value) = ($1, $2)",
            &[&name, &value],
        )? {
            problems.push(Check::Options.problem(
                format!("{name} is '{value}' only in group \"{}\"", old.name),
                &format!(
                    "On group \"{}\", once its members have their regions: {}",
                    new.name,
                    row.text("cure")
                ),
            ));
        }
    }
    Ok(problems)
}

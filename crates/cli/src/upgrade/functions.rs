//! The check of functions' bodies. They are stored as text, so a restore accepts what will fail or mean something else.

use std::collections::BTreeSet;

use pg_ha_model::sql::{keywords, lexer};

use super::group::Group;
use super::problem::{Check, Problem};
use crate::cluster::connection::Connection;
use crate::terminal::error::Result;

const BODIES: &str = "SELECT p.oid::regprocedure AS name, prosrc FROM pg_proc p JOIN pg_language l ON l.oid = prolang \
     WHERE p.oid >= 16384 AND lanname IN ('sql', 'plpgsql') AND NOT pg_is_other_temp_schema(pronamespace) \
       AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e')) ORDER BY 1";

/// The server's own columns, functions and settings, each with the two words that a use of it has.
fn built_in(connection: &Connection) -> Result<BTreeSet<[String; 3]>> {
    let sql = "SELECT 'column ' || relname || '.' || attname AS what, relname::text AS one, attname::text AS other \
                 FROM pg_class c JOIN pg_attribute ON attrelid = c.oid \
                WHERE c.oid < 16384 AND relkind IN ('r', 'v') AND attnum > 0 \
               UNION SELECT 'function ' || proname, proname, proname FROM pg_proc \
                      WHERE oid < 16384 AND proname NOT IN (SELECT typname FROM pg_type WHERE oid < 16384) \
               UNION SELECT 'setting ' || name, lower(name), verb \
                       FROM pg_settings, unnest('{current_setting, set_config, set, show}'::text[]) verb WHERE name !~ '[.]'";
    let rows = connection.query(sql, &[])?;
    Ok(rows
        .iter()
        .map(|row| ["what", "one", "other"].map(|column| row.text(column).to_owned()))
        .collect())
}

/// The words of a body, and of its strings too, which may be dynamic SQL.
fn words(body: &str) -> BTreeSet<Vec<u8>> {
    let parts = lexer::tokens(body.as_bytes(), true).flat_map(|token| {
        token
            .text
            .split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_')
    });
    parts.map(<[u8]>::to_ascii_lowercase).collect()
}

/// The functions of `old` that would not do the same on the server `new`, of version `major`.
pub(super) fn compare(old: &Group, new: &Connection, major: u32) -> Result<Vec<Problem>> {
    if old.major == major {
        return Ok(Vec::new());
    }
    let (before, after) = (built_in(&old.primary)?, built_in(new)?);
    let removed = &before - &after;
    report_hidden(old, &(&after - &before), major)?;
    report_reserved(old, major)?;
    let mut problems = Vec::new();
    for row in old.primary.query(BODIES, &[])?.iter() {
        let (name, body) = (row.text("name"), row.text("prosrc"));
        if let Some(word) = keywords::first_ambiguous(body.as_bytes(), old.major, major) {
            problems.push(Check::Functions.problem(
                format!(
                    "Function {name} uses the name {word}, which is a keyword in PostgreSQL {}",
                    major.max(old.major)
                ),
                &format!("Write \"{word}\" in its body, and in the application's queries."),
            ));
        }
        let words = words(body);
        let has = |word: &str| words.contains(word.as_bytes());
        // A body that asks for the version is written for several.
        let used = removed
            .iter()
            .filter(|[_, one, other]| has(one) && has(other) && !has("server_version_num"));
        let mut used: Vec<String> = used.map(|[what, ..]| what.clone()).collect();
        used.dedup();
        problems.extend(Check::Functions.problem_with(
            &format!("Function {name} names what PostgreSQL {major} lacks"),
            &used,
            "Let its body choose by server_version_num, or drop it until the upgrade is finished.",
        ));
    }
    Ok(problems)
}

/// Prints the user's functions that a new built-in one may hide. Most are meant to do the same, so this stops nothing.
fn report_hidden(old: &Group, added: &BTreeSet<[String; 3]>, major: u32) -> Result<()> {
    let names: serde_json::Value = added
        .iter()
        .filter_map(|[what, ..]| what.strip_prefix("function "))
        .collect();
    let sql = "SELECT oid::regprocedure FROM pg_proc WHERE oid >= 16384 AND $1::jsonb ? proname";
    if let Some(note) = Check::Functions.problem_with(
        &format!("PostgreSQL {major} has built-in functions with the names of"),
        &old.list(sql, &[&names.to_string()])?,
        "A call without a schema may get the built-in one. Rename yours if that matters.",
    ) {
        note.print_note();
    }
    Ok(())
}

/// Prints the columns and functions whose names the application must quote from now on.
fn report_reserved(old: &Group, major: u32) -> Result<()> {
    let sql = "SELECT 'column ' || attrelid::regclass || '.' || attname AS what, attname::text AS written \
                 FROM pg_attribute JOIN pg_class c ON c.oid = attrelid \
                WHERE $1::jsonb ? attname AND c.oid >= 16384 AND relkind NOT IN ('i', 'I') \
               UNION SELECT 'function ' || oid::regprocedure, proname || '()' FROM pg_proc \
                WHERE $1::jsonb ? proname AND oid >= 16384 ORDER BY 1";
    let words: serde_json::Value = keywords::RESERVED.iter().map(|(word, _)| *word).collect();
    let rows = old.primary.query(sql, &[&words.to_string()])?;
    let names: Vec<String> = rows
        .iter()
        .filter(|row| keywords::first_ambiguous(row.text("written").as_bytes(), old.major, major).is_some())
        .map(|row| row.text("what").to_owned())
        .collect();
    let what = format!("PostgreSQL {major} reads these names as keywords");
    let advice = "The schema keeps its meaning. The application's queries need double quotes around them.";
    let note = Check::Functions.problem_with(&what, &names, advice);
    if let Some(note) = note.filter(|_| old.major < major) {
        note.print_note();
    }
    Ok(())
}

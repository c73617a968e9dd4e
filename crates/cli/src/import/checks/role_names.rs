//! Names of roles that the source has as text, and that would mean another role here: the old name of a renamed role, and
//! a name that is privileged only here. What the import does not [rename](crate::import::roles::renames) is an obstacle.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::cluster::connection::Connection;
use crate::import::record::Choices;
use crate::import::roles::access;
use crate::import::source::tables::{self, Kind, Relation};
use crate::import::sql;
use crate::terminal::error::Result;
use crate::terminal::report::Report;

/// A name that means another role here.
#[derive(Serialize)]
struct Suspect {
    name: String,
    /// `None` if the role is not renamed.
    new_name: Option<String>,
}

/// A row of `named_in_schema.sql`.
#[derive(Deserialize)]
struct Mention {
    role: String,
    object: String,
}

/// A row of `role_columns.sql`.
#[derive(Deserialize)]
struct Column {
    relation: u32,
    /// Quoted.
    name: String,
}

fn suspects(there: &Connection, here: &Connection, choices: &Choices) -> Result<Vec<Suspect>> {
    let superusers = there.column("SELECT rolname FROM pg_roles WHERE rolsuper", &[])?;
    let mut privileged = access::reserved_roles(here)?;
    privileged.retain(|role| {
        !role.starts_with("pg_") && !superusers.contains(role) && choices.role_here(role) == role
    });
    let privileged = privileged
        .into_iter()
        .map(|name| Suspect { name, new_name: None });
    let renamed = choices.renames.iter().map(|rename| Suspect {
        name: rename.old.clone(),
        new_name: Some(rename.new.clone()),
    });
    Ok(privileged.chain(renamed).collect())
}

/// Reports the objects and the rows that have such a name.
pub(crate) fn check(
    there: &Connection,
    here: &Connection,
    relations: &[Relation],
    choices: &Choices,
    report: &mut Report,
) -> Result<()> {
    let suspects = suspects(there, here, choices)?;
    let excluded = sql::json(&choices.excluded_schemas);
    let query = include_str!("named_in_schema.sql");
    let mut mentions: Vec<Mention> = sql::rows(there, query, &[&sql::json(&suspects), &excluded])?;
    mentions.extend(in_rows(
        there,
        tables::of_kind(relations, Kind::Table),
        &suspects,
    )?);
    let (trusted, others) = divide(mentions, choices);
    report.note(
        "These keep the name of a role that is another one here",
        &trusted,
        "Change them here after the cut-over.",
    );
    refuse(&others, report);
    Ok(())
}

/// The same for the extensions' tables alone, when nobody can write any more. An extension may act on their rows at once.
pub(crate) fn require_none_in_extensions(
    there: &Connection,
    here: &Connection,
    relations: &[Relation],
    choices: &Choices,
) -> Result<()> {
    let of_extensions = tables::of_kind(relations, Kind::Table).filter(|table| table.condition.is_some());
    let mentions = in_rows(there, of_extensions, &suspects(there, here, choices)?)?;
    let mut report = Report::about(there.database());
    refuse(&divide(mentions, choices).1, &mut report);
    report.require_none("cut over", "An extension's table has changed since the check.")
}

/// The lines for the roles of `--trust-role`, and those for the others.
fn divide(mentions: Vec<Mention>, choices: &Choices) -> (Vec<String>, Vec<String>) {
    let (mut trusted, mut others) = (Vec::new(), Vec::new());
    for Mention { role, object } in mentions {
        let lines = if choices.trusted_roles.contains(&role) {
            &mut trusted
        } else {
            &mut others
        };
        lines.push(format!("{role}: {object}"));
    }
    (trusted, others)
}

fn refuse(lines: &[String], report: &mut Report) {
    report.obstacle(
        "These have the name of a role as text, which means another role here, or none",
        lines,
        "Change or remove them on the source. --rename-role renames pg_cron's jobs and the settings \"role\". With \
         --trust-role and the source's name of the role they arrive as they are, and a job runs as that name's role here.",
    );
}

fn in_rows<'r>(
    there: &Connection,
    tables: impl Iterator<Item = &'r Relation>,
    suspects: &[Suspect],
) -> Result<Vec<Mention>> {
    let columns: Vec<Column> = sql::rows(there, include_str!("role_columns.sql"), &[])?;
    let mut mentions = Vec::new();
    // The others are obstacles already.
    for table in tables.filter(|table| table.is_readable && !table.has_hidden_rows) {
        for column in columns.iter().filter(|column| column.relation == table.oid) {
            let is_renamed = table.role_column() == Some(&*column.name);
            let wanted = Vec::from_iter(suspects.iter().filter(|it| !is_renamed || it.new_name.is_none()));
            let mut found = BTreeSet::new();
            // A query's plan could run an owner's function.
            there.read_copy(
                &format!("COPY {} ({}) TO STDOUT", table.name, column.name),
                |row| {
                    let value = String::from_utf8_lossy(row);
                    found.extend(
                        wanted
                            .iter()
                            .map(|it| &it.name)
                            .filter(|name| has_name(&value, name)),
                    );
                },
            )?;
            mentions.extend(found.into_iter().map(|role| Mention {
                role: role.clone(),
                object: format!("rows of {}, in column {}", table.name, column.name),
            }));
        }
    }
    Ok(mentions)
}

/// Whether a line of a COPY is this name, or an array or an `aclitem` that has it. Escapes and quotes do not count.
fn has_name(line: &str, name: &str) -> bool {
    let plain = |text: &str| text.replace(['"', '\\'], "");
    let (line, name) = (plain(line), plain(name));
    line.match_indices(&name).any(|(start, _)| {
        let before = line[..start].chars().next_back();
        let after = line[start + name.len()..].chars().next();
        before.is_none_or(|c| "{,/".contains(c)) && after.is_none_or(|c| "},=\n".contains(c))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_counts_only_as_a_whole_value() {
        for line in ["app\n", "{a,app}\n", "app=r/b\n", "{=r/app,b=r/b}\n"] {
            assert!(has_name(line, "app"), "{line}");
        }
        for line in ["apps\n", "my app\n", "{my_app}\n", "\\N\n"] {
            assert!(!has_name(line, "app"), "{line}");
        }
        assert!(has_name("{\"\\\\\"My \\\\\"\\\\\"role\\\\\"\"}\n", "My \"role"));
    }
}

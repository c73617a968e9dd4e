//! The rehearsal with rows: a few of each table pass its checks and indexes, and the views that read it.
//!
//! This runs users' functions. Each statement therefore has a session of its object's owner. A superuser's statement goes
//! through the extension, which runs other roles' expressions as those roles.

use pg_ha_join::request::Inventory;
use pg_ha_model::sql::quote_identifier;
use serde_json::Value;

use super::super::group::Group;
use super::super::problem::Problem;
use super::{Rehearsal, failure, search_path_advice};
use crate::cluster::connection::{Connection, Row};
use crate::terminal::error::{Error, Result};

const SAMPLE_ROWS: usize = 10;
/// A larger row is left out.
const MAX_ROW_BYTES: usize = 1 << 20;

impl Rehearsal {
    pub(super) fn evaluate(
        &self,
        old: &Group,
        new: &Connection,
        inventory: &Inventory,
    ) -> Result<Vec<Problem>> {
        let sent = inventory
            .tables
            .iter()
            .filter(|table| !table.sets.is_empty())
            .map(|table| &*table.name);
        let copied: Value = sent
            .chain(inventory.unreplicated.iter().map(|table| &*table.name))
            .chain(inventory.populated_views.iter().map(String::as_str))
            .collect();
        // What a replication set or a residency rule keeps back must not leave the group.
        let private = old.list(
            "SELECT relation FROM ha.tables t WHERE to_jsonb(t) ->> 'residency' <> 'shared'",
            &[],
        )?;
        let filtered = inventory
            .set_tables
            .iter()
            .filter(|table| table.row_filter.is_some() || table.columns.is_some());
        let filtered: Value = filtered
            .map(|table| table.relation.clone())
            .chain(private)
            .collect();
        let trials = new.query(
            include_str!("trials.sql"),
            &[&copied.to_string(), &filtered.to_string()],
        )?;
        let (mut problems, mut reader, mut session) = (Vec::new(), None, None::<Connection>);
        for trial in trials.iter() {
            let is_insert = trial.get("statement").is_none();
            let statement = match trial.get("statement") {
                Some(statement) => Some(statement.to_owned()),
                None => insert(&old.primary, &mut reader, trial)?,
            };
            let Some(statement) = statement else { continue };
            let name = trial.text("owner");
            let owner = match session.take().filter(|session| session.user() == name) {
                Some(session) => session,
                None => self.log_in(new, name)?,
            };
            let outcome = match trial.text("is_superuser") {
                // A deferred trigger would fire outside the extension's function.
                "t" => owner.execute(
                    "SELECT ha.restore_statement('SET CONSTRAINTS ALL IMMEDIATE; ' || $1 || ';', NULL)",
                    &[&statement],
                ),
                _ => owner.execute(&statement, &[]),
            };
            if let Some(error) = failure(outcome)?.filter(|error| counts(error, is_insert)) {
                let advice =
                    search_path_advice(&error, self.major).filter(|_| trial.text("is_maintenance") == "t");
                let advice = advice
                    .as_deref()
                    .unwrap_or("Change it so that it works on both versions, or drop it.");
                problems.push(self.problem(
                    &format!("{} {}", trial.text("kind"), trial.text("name")),
                    &error.message,
                    advice,
                ));
            }
            session = Some(owner);
        }
        Ok(problems)
    }

    fn log_in(&self, new: &Connection, role: &str) -> Result<Connection> {
        new.execute(
            &format!("ALTER ROLE {} LOGIN CONNECTION LIMIT -1", quote_identifier(role)),
            &[],
        )?;
        let session = self.scratch.connect(&new.database(), role)?;
        session.execute("RESET search_path", &[])?;
        session.execute("SET statement_timeout = '2s'", &[])?;
        Ok(session)
    }
}

/// Whether an error comes from the new version. Others come from the missing rows, mappings and settings of a session.
fn counts(error: &Error, is_insert: bool) -> bool {
    match error.sqlstate() {
        "42501" | "42P17" => false,
        "42704" => {
            let is_custom_setting =
                error.message.contains("configuration parameter") && error.message.contains('.');
            !is_custom_setting && !error.message.contains("user mapping")
        }
        code => {
            ["42", "0A", "3F"].iter().any(|class| code.starts_with(class))
                || is_insert && code.starts_with("22")
        }
    }
}

/// The statement that inserts a table's first rows, if it has any. `reader` keeps a further connection to `old`.
fn insert(old: &Connection, reader: &mut Option<Connection>, table: Row<'_>) -> Result<Option<String>> {
    let (name, columns) = (table.text("name"), table.text("columns"));
    let connection = reader.take().map_or_else(|| old.again_with(&[]), Ok)?;
    // Not a query, whose planning could run functions of the table's owner as the superuser.
    let (lines, connection) =
        connection.copy_head(&format!("COPY {name} ({columns}) TO STDOUT"), SAMPLE_ROWS)?;
    *reader = connection;
    // COPY has escaped each backslash.
    let literal = |field: &str| match field {
        "\\N" => "NULL".to_owned(),
        _ => format!("E'{}'", field.replace('\'', "''")),
    };
    let list = |line: &String| {
        let values: Vec<String> = line.trim_end_matches('\n').split('\t').map(literal).collect();
        format!("({})", values.join(", "))
    };
    let lists = lines
        .iter()
        .filter(|line| line.len() <= MAX_ROW_BYTES)
        .map(list)
        .collect::<Vec<_>>()
        .join(", ");
    Ok((!lists.is_empty())
        .then(|| format!("INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE VALUES {lists}")))
}

//! The rehearsal with rows: a few of each table pass its checks and indexes, and the views that read it.
//!
//! This runs users' functions. Each statement therefore has a session of its object's owner. A superuser's statement goes
//! through the extension, which runs other roles' expressions as those roles.
//!
//! A join runs the same functions with fewer rights and a shorter `search_path`. So the extension also tries its own steps.

use pg_ha_join::request::Inventory;
use pg_ha_model::marker;
use pg_ha_model::sql::quote_identifier;
use serde_json::Value;

use super::super::group::Group;
use super::super::problem::{Check, Problem};
use super::{Rehearsal, failure, search_path_advice};
use crate::cluster::connection::{Connection, Row};
use crate::terminal::error::{Error, Result};

/// The kinds of undefined objects, which share one SQLSTATE. The scratch server always speaks English.
const USER_MAPPING: &str = "user mapping";
const PARAMETER: &str = "configuration parameter";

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
        let private = old.list("SELECT relation FROM ha.tables WHERE residency <> 'shared'", &[])?;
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
        let is_automatic = old
            .primary
            .exists("SELECT WHERE ha.schema_mode() <> 'manual'", &[])?;
        let joiner = self.open_joiner(new)?;
        let (mut problems, mut reader, mut session) = (Vec::new(), None, None);
        for trial in trials.iter() {
            let lines = match trial.get("statement") {
                Some(_) => Vec::new(),
                None => sample(&old.primary, &mut reader, trial)?,
            };
            if trial.get("statement").is_none() && lines.is_empty() {
                continue;
            }
            let of_join = match &joiner {
                Some(joiner) => self.try_as_join(joiner, trial, &lines, is_automatic)?,
                None => None,
            };
            let of_session = if self.trials.of_sessions {
                self.try_as_owner(new, &mut session, trial, &lines)?
            } else {
                None
            };
            problems.extend(of_session.or(of_join));
        }
        Ok(problems)
    }

    /// A session for nothing but the join's steps. Another would have cached expressions with their functions inlined.
    fn open_joiner(&self, new: &Connection) -> Result<Option<Connection>> {
        if !self.trials.of_join {
            return Ok(None);
        }
        let session = self.scratch.connect(&new.database(), &self.scratch.superuser)?;
        session.execute("SET statement_timeout = '2s'", &[])?;
        Ok(Some(session))
    }

    fn try_as_join(
        &self,
        joiner: &Connection,
        trial: Row<'_>,
        lines: &[String],
        is_automatic: bool,
    ) -> Result<Option<Problem>> {
        let name = trial.text("name");
        let (step, outcome) = match trial.text("kind") {
            _ if !lines.is_empty() => {
                let (lines, is_automatic) = (lines.concat(), is_automatic.to_string());
                let sql = "SELECT ha.rehearse_copy($1, $2, $3)";
                (
                    "copy of table",
                    joiner.execute(sql, &[&name, &lines, &is_automatic]),
                )
            }
            // A join goes on after these, but the clients cannot move. They need the rows that the sessions have inserted.
            "Materialized view" | "ANALYZE" if self.trials.of_sessions => (
                "refresh or analysis of",
                joiner.execute("SELECT ha.rehearse_analyze($1)", &[&name]),
            ),
            _ => return Ok(None),
        };
        // Other errors may come from the rows that are missing here.
        let is_certain = |error: &Error| {
            counts(error, !lines.is_empty())
                || error.sqlstate().starts_with("42") && !error.message.contains(USER_MAPPING)
        };
        let Some(error) = failure(outcome)?.filter(is_certain) else {
            return Ok(None);
        };
        let advice = match (error.hint.as_deref(), error.sqlstate()) {
            (Some(hint), _) => format!("{} {hint}", error.detail.as_deref().unwrap_or_default()),
            (None, "42501") => format!(
                "A join runs a table's code as its owner, {}, or as the ordinary role that the code belongs to. Grant that \
                 role the privilege, or make the function SECURITY DEFINER.",
                trial.text("owner")
            ),
            (None, _) => "Change it so that it works in a new session of its owner, or drop it.".to_owned(),
        };
        let what = format!("The join's {step} {name}");
        Ok(Some(self.problem(&what, &error.message, advice.trim_start())))
    }

    /// `kept` is the session of the last trial.
    fn try_as_owner(
        &self,
        new: &Connection,
        kept: &mut Option<Connection>,
        trial: Row<'_>,
        lines: &[String],
    ) -> Result<Option<Problem>> {
        let statement = trial
            .get("statement")
            .map_or_else(|| insert(trial, lines), str::to_owned);
        let name = trial.text("owner");
        let owner = match kept.take().filter(|session| session.user() == name) {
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
        *kept = Some(owner);
        let what = format!("{} {}", trial.text("kind"), trial.text("name"));
        let error = failure(outcome)?;
        if let Some(refusal) = &error
            && refusal.sqlstate() == "42501"
            && trial.text("is_superuser") == "t"
        {
            let advice = "It is a superuser's and uses objects of another role, so it gets only that role's rights here.";
            let found = format!("{what} was not tried: {}", refusal.message);
            Check::Rehearsal.problem(found, advice).print_note();
        }
        let error = error.filter(|error| counts(error, !lines.is_empty()) && !lacks_schema(error));
        Ok(error.map(|error| {
            let advice =
                search_path_advice(&error, self.major).filter(|_| trial.text("is_maintenance") == "t");
            let advice = advice
                .as_deref()
                .unwrap_or("Change it so that it works on both versions, or drop it.");
            self.problem(&what, &error.message, advice)
        }))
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
            let is_custom_setting = error.message.contains(PARAMETER) && error.message.contains('.');
            !is_custom_setting && !error.message.contains(USER_MAPPING)
        }
        code => {
            ["42", "0A", "3F"].iter().any(|class| code.starts_with(class))
                || is_insert && code.starts_with("22")
        }
    }
}

/// Whether the extension, through which a superuser's statement goes, has left a schema out of a function's path. A real
/// session would have that schema. Where a join would not, its own trial reports that.
fn lacks_schema(error: &Error) -> bool {
    let detail = error.detail.as_deref().unwrap_or_default();
    detail.ends_with(marker::SCHEMA_OMITTED)
}

/// A table's first rows, as COPY writes them. `reader` keeps a further connection to `old`.
fn sample(old: &Connection, reader: &mut Option<Connection>, table: Row<'_>) -> Result<Vec<String>> {
    let (name, columns) = (table.text("name"), table.text("columns"));
    let connection = reader.take().map_or_else(|| old.again_with(&[]), Ok)?;
    // Not a query, whose planning could run functions of the table's owner as the superuser.
    let (mut lines, connection) =
        connection.copy_head(&format!("COPY {name} ({columns}) TO STDOUT"), SAMPLE_ROWS)?;
    *reader = connection;
    lines.retain(|line| line.len() <= MAX_ROW_BYTES);
    Ok(lines)
}

/// The statement that inserts these rows.
fn insert(table: Row<'_>, lines: &[String]) -> String {
    let (name, columns) = (table.text("name"), table.text("columns"));
    // COPY has escaped each backslash.
    let literal = |field: &str| match field {
        "\\N" => "NULL".to_owned(),
        _ => format!("E'{}'", field.replace('\'', "''")),
    };
    let list = |line: &String| {
        let values: Vec<String> = line.trim_end_matches('\n').split('\t').map(literal).collect();
        format!("({})", values.join(", "))
    };
    let lists = Vec::from_iter(lines.iter().map(list)).join(", ");
    format!("INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE VALUES {lists}")
}

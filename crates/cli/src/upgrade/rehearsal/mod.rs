//! The rehearsal: loads a group's settings, roles and schemas into a scratch server of the new version, with a few rows,
//! and collects all that fails. It only reads the group.

mod rows;
mod schema;

use pg_ha_join::request::Inventory;
use pg_ha_model::preload;
use pg_ha_model::sql::quote_identifier;

use super::functions;
use super::group::Group;
use super::problem::{Check, Problem};
use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::host::machine;
use crate::host::programs::Programs;
use crate::host::settings::{self, Settings};
use crate::setup::scratch::Scratch;
use crate::setup::source;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

const LIBRARIES: &str = "shared_preload_libraries";

/// What the rehearsal tries beside the settings, the roles and the schema.
#[derive(Clone, Copy)]
pub(super) struct Trials {
    /// What sessions will do on the new version.
    pub(super) of_sessions: bool,
    /// The join's own work with a few rows, under its rights and its `search_path`.
    pub(super) of_join: bool,
}

pub(super) struct Rehearsal {
    pub(super) trials: Trials,
    scratch: Scratch,
    pub(super) major: u32,
}

impl Rehearsal {
    /// Starts the scratch server, and adds the problems of the settings.
    pub(super) fn begin(old: &Group, programs: &Programs, problems: &mut Vec<Problem>) -> Result<Rehearsal> {
        Rehearsal::begin_with(old, programs, &[], problems)
    }

    /// Like [`Rehearsal::begin`], for a server that has these settings of its own.
    pub(super) fn begin_with(
        old: &Group,
        programs: &Programs,
        chosen: &[(String, String)],
        problems: &mut Vec<Problem>,
    ) -> Result<Rehearsal> {
        machine::refuse_root()?;
        if programs.major < old.major {
            return Err(Error::new(format!(
                "cannot upgrade group {} to PostgreSQL {}",
                old.label(),
                programs.major
            ))
            .hint("--bindir names the programs of the new version."));
        }
        output::step(&format!(
            "- rehearse on a scratch server of PostgreSQL {}",
            programs.major
        ));
        let superuser = old.primary.value("SELECT pg_get_userbyid(10)", &[])?;
        let rehearsal = Rehearsal {
            scratch: Scratch::create(programs, superuser.unwrap_or_default())?,
            major: programs.major,
            trials: Trials {
                of_sessions: true,
                of_join: false,
            },
        };
        rehearsal
            .scratch
            .start(rehearsal.try_settings(old, chosen, problems)?)?;
        Ok(rehearsal)
    }

    /// Tries each setting that a join would copy. Returns those that the scratch server needs, and that reach nothing
    /// outside it.
    fn try_settings(
        &self,
        old: &Group,
        chosen: &[(String, String)],
        problems: &mut Vec<Problem>,
    ) -> Result<Settings> {
        let mut all = source::settings_of_new_group(&old.primary)?;
        let unknown = settings::unknown_to(&self.scratch.server.programs);
        all.retain(|name| !unknown.contains(&name));
        for (name, value) in chosen {
            all.set(name, value);
        }
        let of_sessions = old.list("SELECT lower(name) FROM pg_settings WHERE context = 'user'", &[])?;
        let (mut kept, mut libraries) = (Settings::default(), String::new());
        for name in all.names() {
            let value = all.get(name).unwrap_or_default();
            if name.ends_with("_preload_libraries") {
                for library in value
                    .split(',')
                    .map(str::trim)
                    .filter(|library| !library.is_empty())
                {
                    match self.scratch.objection(LIBRARIES, library) {
                        Some(reason) if name != "local_preload_libraries" => problems.push(self.problem(
                            &format!("Library {library}"),
                            &reason,
                            &format!("Install it for the new version, or take it out of {name}."),
                        )),
                        None if name == LIBRARIES => libraries = settings::list_with(&libraries, library),
                        _ => {}
                    }
                }
            } else if let Some(reason) = self.scratch.objection(name, value) {
                let advice = if chosen.iter().any(|(given, _)| given == name) {
                    "Check the value of --set.".to_owned()
                } else {
                    removal(old, name)?
                };
                problems.push(self.problem(&format!("Setting {name}"), &reason, &advice));
            } else if of_sessions.iter().any(|known| known == name) && !name.ends_with("_timeout")
                || name.contains('.')
                || name == settings::LOCKS
            {
                kept.set(name, value);
            }
        }
        kept.retain(|name| !name.starts_with("ha.") && !name.starts_with("pg_ha."));
        kept.set(LIBRARIES, &preload::with_pg_ha(&libraries));
        Ok(kept)
    }

    /// The problems of the database that `old` is connected to.
    pub(super) fn try_database(&self, old: &Group) -> Result<Vec<Problem>> {
        let name = old.primary.database();
        let new = match self.create_database(&old.primary)? {
            Ok(new) => new,
            Err(problem) => return Ok(vec![problem]),
        };
        let inventory = old
            .primary
            .value("SELECT ha.join_request('{\"request\": \"inventory\"}')", &[])?;
        let inventory: Inventory = serde_json::from_str(&inventory.unwrap_or_default())
            .context(|| "could not read the server's answer".to_owned())?;
        let mut problems = Vec::new();
        if self.trials.of_sessions {
            problems.extend(functions::compare(old, &new, self.major)?);
        }
        problems.extend(self.load_roles(&new, inventory.access.clone())?);
        problems.extend(self.load_schema(&old.primary, &new)?);
        match nullable_children(old)? {
            // The join itself fails only if there is a NULL.
            Some(problem) if !self.trials.of_sessions => problem.print_note(),
            found => problems.extend(found),
        }
        new.execute(
            &format!("GRANT CONNECT ON DATABASE {} TO PUBLIC", quote_identifier(&name)),
            &[],
        )?;
        if self.trials.of_sessions || self.trials.of_join {
            problems.extend(self.evaluate(old, &new, &inventory)?);
        }
        Ok(problems)
    }

    /// The problems of the schema in a database that is not replicated. A replicated one must have brought the roles.
    pub(super) fn try_schema(&self, old: &Connection) -> Result<Vec<Problem>> {
        match self.create_database(old)? {
            Ok(new) => self.load_schema(old, &new),
            Err(problem) => Ok(vec![problem]),
        }
    }

    /// Connects to a database like `old` on the scratch server.
    fn create_database(&self, old: &Connection) -> Result<std::result::Result<Connection, Problem>> {
        let scratch = &self.scratch;
        if let Err(error) =
            roles::create_database_like(&scratch.connect("template1", &scratch.superuser)?, old)
        {
            let advice = "Install the database's locale on the new hosts.";
            return Ok(Err(self.problem("CREATE DATABASE", &error.message, advice)));
        }
        let new = scratch.connect(&old.database(), &scratch.superuser)?;
        new.execute("CREATE EXTENSION pg_ha", &[]).map(|()| Ok(new))
    }

    fn problem(&self, what: &str, reason: &str, advice: &str) -> Problem {
        Check::Rehearsal.problem(
            format!("{what} fails on PostgreSQL {}: {reason}", self.major),
            advice,
        )
    }
}

/// A restore gives an inherited column its parent's NOT NULL without an error, and the copy then fails at the first NULL.
fn nullable_children(old: &Group) -> Result<Option<Problem>> {
    let sql = "SELECT DISTINCT format('%s.%I', inhrelid::regclass, c.attname) FROM pg_inherits \
                 JOIN pg_attribute c ON c.attrelid = inhrelid AND NOT c.attnotnull \
                 JOIN pg_attribute p ON (p.attrelid, p.attname) = (inhparent, c.attname) AND p.attnotnull \
                WHERE NOT EXISTS (SELECT FROM pg_constraint \
                                   WHERE (conrelid, contype, conkey[1]) = (inhparent, 'n', p.attnum) AND connoinherit)";
    Ok(Check::Rehearsal.problem_with(
        "These columns lack the NOT NULL of their parent table",
        &old.list(sql, &[])?,
        "Run ALTER TABLE with SET NOT NULL on them, or with DROP NOT NULL on the parent.",
    ))
}

/// How to take a setting out of the group's configuration.
fn removal(old: &Group, name: &str) -> Result<String> {
    if old
        .primary
        .exists("SELECT FROM ha.parameters WHERE name = $1", &[&name])?
    {
        return Ok(format!(
            "Change it, or run: SELECT ha.parameter_set('{name}', NULL);"
        ));
    }
    let sql = "SELECT CASE WHEN sourcefile LIKE '%/postgresql.auto.conf' THEN 'run ALTER SYSTEM RESET ' || name \
                           ELSE format('remove line %s of %s', sourceline, sourcefile) END \
                 FROM pg_file_settings WHERE lower(name) = $1";
    Ok(format!(
        "On each member, change it or {}.",
        old.list(sql, &[&name])?.join(", and ")
    ))
}

/// The error of a statement, unless it has ended the scratch server's session.
fn failure(outcome: Result<()>) -> Result<Option<Error>> {
    match outcome {
        Err(error) if error.cause == crate::terminal::error::Cause::ConnectionLost => {
            Err(error.within("rehearsal"))
        }
        outcome => Ok(outcome.err()),
    }
}

/// The cure for a name that a function of an index or a materialized view could not find.
fn search_path_advice(error: &Error, major: u32) -> Option<String> {
    if major < 17 || !matches!(error.sqlstate(), "42883" | "42P01" | "42704") {
        return None;
    }
    // Such as: SQL function "f" during inlining; PL/pgSQL function f(integer) line 1 at RETURN
    let (_, rest) = error.context().split_once("SQL function ")?;
    let function = match rest
        .split_once(" line ")
        .filter(|(name, _)| name.ends_with(')') && !name.contains('\n'))
    {
        Some((name, _)) => name,
        None => rest.split('"').nth(1)?,
    };
    Some(format!(
        "From PostgreSQL 17 on, indexes and materialized views are built without a search path. If the function belongs to \
         an extension, drop what uses it until you can update that, after the upgrade. Otherwise qualify the name in its \
         body, or give it the path that it needs: ALTER FUNCTION {function} SET search_path = public;"
    ))
}

//! The rehearsal of roles and schema. These are the statements of a join, but each runs alone, so that all failures show.

use pg_ha_join::roles::{self, Access, Role};
use pg_ha_join::shared_objects::SharedObject;
use pg_ha_model::require_release;
use pg_ha_model::sql::{lexer, quote_identifier, quote_literal};
use pg_ha_replication::dump_script::{self, Extension, Part};

use super::super::problem::{Check, Problem};
use super::{Rehearsal, failure, search_path_advice};
use crate::cluster::connection::Connection;
use crate::cluster::dump::{self, heading};
use crate::terminal::error::{Error, Result};

/// The SQLSTATEs of a missing schema, column, function, object or table, and of a function that uses a shell type.
const UNDEFINED: [&str; 6] = ["3F000", "42703", "42883", "42704", "42P01", "42P13"];

impl Rehearsal {
    pub(super) fn load_roles(&self, new: &Connection, mut source: Access) -> Result<Vec<Problem>> {
        for role in &mut source.roles {
            role.verifier = None;
        }
        // Each owner must be able to log in.
        source.connection_limit = None;
        source
            .settings
            .retain(|setting| !setting.name.ends_with("_preload_libraries"));
        let existing = new.column("SELECT rolname FROM pg_roles", &[])?.into_iter();
        let here = Access {
            database: new.database(),
            objects: vec![SharedObject::database_of(new.user())],
            roles: existing
                .map(|name| Role {
                    name,
                    ..Role::default()
                })
                .collect(),
            server_version: self.major * 10_000,
            ..Access::default()
        };
        let mut problems = Vec::new();
        for change in roles::changes(&source, &here) {
            if let Some(error) = failure(new.execute(&change.statement, &[]))? {
                let advice = match &change.undo {
                    Some(undo) if !change.statement.starts_with("CREATE") => {
                        format!("Change it, or run: {undo};")
                    }
                    _ => "Change it on the old group.".to_owned(),
                };
                problems.push(self.problem(&heading(&change.statement), &error.message, &advice));
            }
        }
        Ok(problems)
    }

    pub(super) fn load_schema(&self, old: &Connection, new: &Connection) -> Result<Vec<Problem>> {
        let subscriber = dump::subscriber(new, self.extensions(old, new)?)?;
        let script = dump::schema(&self.scratch.server.programs, old, &[])?;
        let script = dump::with_column_order(script, old)?;
        let parts = dump_script::adapt(&script, &subscriber);
        let (mut problems, mut missing, mut dependents) = (Vec::new(), Vec::new(), Vec::new());
        // Without its mapping, no foreign table reaches another server.
        let is_skipped =
            |text: &str| text.starts_with("CREATE USER MAPPING") || text.starts_with("SET LOCAL client_min");
        require_new_release(new)?;
        let statements = parts
            .iter()
            .flat_map(|part| part.commands().into_iter().map(move |text| (part, text)));
        for (part, statement) in statements.filter(|(_, text)| !is_skipped(text)) {
            let Some(error) = failure(restore(new, part, statement))? else {
                continue;
            };
            let is_creation = statement.starts_with("CREATE");
            let is_undefined = UNDEFINED.contains(&error.sqlstate());
            if !(is_undefined && missing.iter().any(|name: &String| statement.contains(name))) {
                problems.push(self.problem(
                    &heading(statement),
                    &error.message,
                    &self.advice(statement, &error),
                ));
            } else if is_creation {
                dependents.push(heading(statement));
            }
            missing.extend(subject(statement).filter(|_| is_creation));
        }
        problems.extend(Check::Rehearsal.problem_with(
            "These depend on objects that have failed",
            &dependents,
            "Put those right, and rehearse again.",
        ));
        Ok(problems)
    }

    /// Each extension keeps its version if the new server has that, as in a join.
    fn extensions(&self, old: &Connection, new: &Connection) -> Result<Vec<Extension>> {
        let mut extensions = Vec::new();
        for row in old
            .query(
                "SELECT extname, extversion FROM pg_extension WHERE extname <> 'pg_ha'",
                &[],
            )?
            .iter()
        {
            let (name, version) = (row.text("extname"), row.text("extversion"));
            let sql = "SELECT bool_or(version = $2) FROM pg_available_extension_versions WHERE name = $1";
            let is_available = new.value(sql, &[&name, &version])?;
            if is_available.as_deref() == Some("f") {
                let found = format!(
                    "PostgreSQL {} lacks version {version} of extension {name}",
                    self.major
                );
                Check::Rehearsal
                    .problem(found, "The new group gets its default version.")
                    .print_note();
            }
            extensions.push(Extension {
                name: quote_identifier(name),
                owner: String::new(),
                version: (is_available.as_deref() == Some("t")).then(|| quote_literal(version)),
            });
        }
        Ok(extensions)
    }

    fn advice(&self, statement: &str, error: &Error) -> String {
        let usual = if statement.starts_with("CREATE EXTENSION") {
            "Install the extension for the new version, or drop it."
        } else if statement.contains("LANGUAGE \"c\"") {
            "Install its library for the new version, or drop the function."
        } else if statement.starts_with("GRANT") || statement.starts_with("REVOKE") {
            "Give the object its default privileges back."
        } else {
            "Change it so that both versions accept it, or drop it until the upgrade is finished."
        };
        search_path_advice(error, self.major).unwrap_or_else(|| usual.to_owned())
    }
}

/// Runs one statement of a part. The extension does that, so that the owner's expressions run as the owner.
fn restore(new: &Connection, part: &Part, statement: &str) -> Result<()> {
    match statement.strip_prefix("SET LOCAL") {
        Some(setting) => new.execute(&format!("SET{setting}"), &[]),
        None => new.execute("SELECT ha.restore_statement($1, $2)", &[&statement, &part.owner]),
    }
}

fn require_new_release(new: &Connection) -> Result<()> {
    let sql = "SELECT default_version FROM pg_available_extensions WHERE name = 'pg_ha'";
    let version = new.value(sql, &[])?.unwrap_or_default();
    require_release("the new server", &version).map_err(|error| {
        Error::from(error).hint("Install the same release of pg_ha for both versions of PostgreSQL.")
    })
}

/// The first name in a statement of the dump, with its schema.
fn subject(statement: &str) -> Option<String> {
    let is_name = |token: &lexer::Token<'_>| token.kind == lexer::TokenKind::QuotedName;
    let tokens = lexer::tokens(statement.as_bytes(), true).skip_while(|token| !is_name(token));
    let name = tokens
        .take_while(|token| is_name(token) || token.is("."))
        .flat_map(|token| token.text);
    // An operator has only its schema in quotes.
    String::from_utf8(name.copied().collect())
        .ok()
        .filter(|name| name.ends_with('"'))
}

//! The restore of a provider's schema dump, with the grantors and extensions that the provider has.
//!
//! A superuser runs the statements, since an owner may lack the privileges to create its objects again. The expressions that
//! the server evaluates meanwhile run as their [`Author`].

use pg_ha_model::sql::lexer;
use pg_ha_replication::dump_script::column_order::{self, ReorderedTable};
use pg_ha_replication::dump_script::{self, Extension, Part, Subscriber};
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::node::peer::connection::Peer;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::scope::{Author, NOBODY, Scope, call, user_path};
use crate::pg::{compat, search_path, server, session, spi, subxact};

/// The provider's extensions. Each keeps its version if this server has that.
pub(crate) fn extensions(peer: &mut Peer) -> SqlResult<Vec<Extension>> {
    let rows = peer.query(
        "SELECT quote_ident(extname), extowner::regrole::text, quote_literal(extversion) \
           FROM pg_catalog.pg_extension WHERE extname <> 'pg_ha'",
        &[],
    )?;
    if rows.len() <= 1 {
        // Only plpgsql, which is not dumped. The next query reads the control file of every extension.
        return Ok(Vec::new());
    }
    let available: Vec<(String, String)> = spi::read(
        "SELECT quote_ident(name), quote_literal(version) FROM pg_catalog.pg_available_extension_versions",
        &[],
        columns!(_, _),
    )?;
    let extension = |row: Vec<Option<String>>| {
        let [name, owner, version] = row.try_into().ok()?;
        let name: String = name?;
        Some(Extension {
            version: version.filter(|version: &String| available.contains(&(name.clone(), version.clone()))),
            name,
            owner: owner?,
        })
    };
    Ok(rows.into_iter().filter_map(extension).collect())
}

/// The provider's tables whose order of columns its dump loses, if a restore can keep it.
pub(crate) fn reordered_tables(peer: &mut Peer) -> SqlResult<Vec<ReorderedTable>> {
    let table = |row: Vec<Option<String>>| {
        let [schema, name, actions]: [Option<String>; 3] = row.try_into().ok()?;
        Some(ReorderedTable {
            schema: schema?,
            name: name?,
            actions: actions?,
        })
    };
    Ok(peer
        .query(column_order::QUERY, &[])?
        .into_iter()
        .filter_map(table)
        .collect())
}

/// Runs a dump in the current transaction. Settings that it changes are as before in the end.
pub(crate) fn restore(script: &str, extensions: Vec<Extension>) -> SqlResult<()> {
    let roles = |condition: &str| {
        let query =
            format!("SELECT pg_catalog.quote_ident(rolname) FROM pg_catalog.pg_roles WHERE {condition}");
        spi::read(&query, &[], |row| row.get(1))
    };
    let subscriber = Subscriber {
        roles: roles("true")?,
        superusers: roles("rolsuper")?,
        extensions,
    };
    restore_parts(&dump_script::adapt(script, &subscriber))
}

/// Runs statements of one owner for the command. Their tables may have rows, for which the server evaluates the owner's
/// expressions. So the owner is the session user, as in a join's refresh of a materialized view.
pub(crate) fn restore_statement(part: &Part) -> SqlResult<()> {
    let owner = part.owner.as_deref().map(role_oid).transpose()?;
    let scope = match owner.filter(|owner| !session::is_superuser(*owner)) {
        // The server tries a routine's SET ROLE as the session user, and runs nothing of it.
        Some(owner) if !dump_script::sets_user(&part.text) => Scope::unchanged().session_of((owner, false)),
        _ => Scope::unchanged(),
    };
    // The rights that one statement needs must not depend on those that come with it.
    let alone = |command: &str| Part {
        owner: part.owner.clone(),
        text: command.to_owned(),
        ..Part::default()
    };
    let parts: Vec<Part> = part.commands().into_iter().map(alone).collect();
    scope.run(|| restore_parts(&parts))
}

/// Runs parts of a dump in the current transaction.
fn restore_parts(parts: &[Part]) -> SqlResult<()> {
    let run = || server::with_settings_restored(|| run_parts(parts));
    // pg_dump wrote the script's constants under the canonical settings.
    server::with_canonical(|| search_path::with_default(user_path::of_new_session, run))
}

/// A part is run in another way if a superuser must not evaluate its expressions, or if one is immutable only when the
/// planner inlines its functions. Such parts are rare, and a subtransaction for each part would be slow. So the parts before
/// one are rolled back with it, and run again.
fn run_parts(mut parts: &[Part]) -> SqlResult<()> {
    loop {
        let mut done = 0;
        call::take_refused();
        let error = match subxact::run(|| parts.iter().try_for_each(|part| run(part).map(|()| done += 1))) {
            Ok(outcome) => return outcome,
            Err(caught) => Report::from(caught),
        };
        let (before, rest) = parts.split_at(done);
        let Some((failed, after)) = rest.split_first() else {
            error.raise();
        };
        let refused = call::take_refused();
        let owner = failed.owner.as_deref().map(role_oid).transpose()?;
        let needs_inlining = error.code() == Code::ERRCODE_INVALID_OBJECT_DEFINITION;
        let scope = match (refused, owner.filter(|owner| !session::is_superuser(*owner))) {
            // A trigger has no owner, so the role that has written its condition may create it.
            (Some(author), _) if Some(author) == owner || is_trigger(failed) && author != NOBODY => {
                Scope::of_role(author)
            }
            (None, Some(owner)) if needs_inlining && !is_trigger(failed) => Scope::of_role(owner),
            (None, None) if needs_inlining => Scope::of_author(Author::unknown()),
            _ => error.raise(),
        };
        before.iter().try_for_each(run)?;
        // Only the table's owner may run the commands that follow a trigger's creation.
        let commands = failed.commands();
        let (own, others) = commands.split_at(if is_trigger(failed) { 1 } else { commands.len() });
        let execute = |command: &&str| spi::execute_for_user(command, &[]).map(drop);
        scope.inlining().run(|| own.iter().try_for_each(execute))?;
        others.iter().try_for_each(|command| run_command(command, None))?;
        parts = after;
    }
}

/// Whether a part creates a trigger, which any role with that privilege on the table may have written.
fn is_trigger(part: &Part) -> bool {
    let starts = ["CREATE TRIGGER ", "CREATE CONSTRAINT TRIGGER "];
    let is_creation = |command: &&str| starts.iter().any(|start| command.trim_start().starts_with(start));
    part.commands().first().is_some_and(is_creation)
}

fn run(part: &Part) -> SqlResult<()> {
    if part.is_setting || part.role.is_some() {
        return run_as_grantor(part);
    }
    let owner = part.owner.as_deref().map(role_oid).transpose()?;
    let owner = owner.filter(|owner| !session::is_superuser(*owner) && !is_trigger(part));
    part.commands()
        .iter()
        .try_for_each(|command| run_command(command, owner))
}

/// `author`: the ordinary role that is known to have written it.
fn run_command(command: &str, author: Option<Oid>) -> SqlResult<()> {
    let author = author.map_or_else(|| Author::of_text(command), Author::of_role);
    let scope = if dump_script::sets_user(command) {
        Scope::of_author(author).allowing_set_role()
    } else {
        Scope::of_author(author)
    };
    let scope = if compat::RESTRICTS_MAINTENANCE_PATH && is_maintenance(command) {
        scope
    } else {
        scope.with_users_path()
    };
    scope.run(|| spi::execute_for_user(command, &[]))?;
    Ok(())
}

/// No dump has such a command. The rehearsal of an upgrade runs it to see what a user's would do.
fn is_maintenance(command: &str) -> bool {
    let (word, _) = lexer::split_word(command.as_bytes());
    [&b"REINDEX"[..], b"REFRESH", b"ANALYZE"].contains(&word)
}

fn role_oid(quoted: &str) -> SqlResult<Oid> {
    let found = spi::read_one("SELECT $1::regrole::oid", &[quoted.into()], |row| row.get(1))?;
    Ok(found.ok_or(spi::Error::Null { column: 1 })?)
}

/// Runs statements without expressions as their role, if they have one. If it lacks a privilege that it had when it ran
/// them on the provider, the current role stands in for it, with a warning.
pub(crate) fn run_as_grantor(part: &Part) -> SqlResult<()> {
    if let Some(role) = &part.role {
        match subxact::run(|| run_as_role(part, role))
            .map_err(Report::from)
            .flatten()
        {
            Err(error) if error.code() == Code::ERRCODE_INSUFFICIENT_PRIVILEGE => {
                let message = format!(
                    "could not keep role {role} as the grantor of a privilege or the owner of an extension"
                );
                report!(ERRCODE_WARNING, message)
                    .detail(sentence(error.message()))
                    .hint("A superuser has run the statement instead. See ha.schema_diff().")
                    .warn();
            }
            outcome => return outcome,
        }
    }
    spi::execute(&part.text, &[])?;
    Ok(())
}

fn run_as_role(part: &Part, role: &str) -> SqlResult<()> {
    // A grant outlives its grantor's access to the schema, which the grantor needs to name the object.
    let (oid, closed): (Oid, Option<String>) = spi::write(
        "SELECT r::oid, (SELECT pg_catalog.string_agg(n.oid::pg_catalog.regnamespace::text, ', ') \
                           FROM pg_catalog.pg_namespace n \
                          WHERE ARRAY[n.nspname::text, pg_catalog.quote_ident(n.nspname)] && $2 \
                            AND NOT pg_catalog.has_schema_privilege(r::oid, n.oid, 'USAGE')) \
           FROM CAST($1 AS pg_catalog.regrole) r",
        &[role.into(), part.schemas().into()],
        columns!(_, Option<_>),
    )?
    .pop()
    .ok_or(spi::Error::Null { column: 1 })?;
    if let Some(schemas) = &closed {
        spi::execute(&format!("GRANT USAGE ON SCHEMA {schemas} TO {role}"), &[])?;
    }
    Scope::of_replay(oid, false).run(|| spi::execute(&part.text, &[]))?;
    if let Some(schemas) = &closed {
        spi::execute(&format!("REVOKE USAGE ON SCHEMA {schemas} FROM {role}"), &[])?;
    }
    Ok(())
}

//! The restore of a provider's schema dump, with the grantors and extensions that the provider has.
//!
//! A superuser runs the statements, since an owner may lack the privileges to create its objects again. The expressions that
//! the server evaluates meanwhile run as the [owner](Author).

use pg_ha_replication::dump_script::column_order::{self, ReorderedTable};
use pg_ha_replication::dump_script::{self, Extension, Part, Subscriber};
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::node::peer::connection::Peer;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::raised::{self, Author};
use crate::pg::run_as::user_path;
use crate::pg::{search_path, server, session, spi, subxact};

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
        |row| Ok((row.get(1)?, row.get(2)?)),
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

/// Runs parts of a dump in the current transaction.
pub(crate) fn restore_parts(parts: &[Part]) -> SqlResult<()> {
    let run = || server::with_settings_restored(|| run_parts(parts));
    // pg_dump wrote the script's constants under the canonical settings.
    user_path::enabled_for(|| {
        server::with_canonical(|| search_path::with_default(user_path::of_new_session, run))
    })
}

/// A part is run by its owner if a superuser must not evaluate its expressions, or if one is immutable only when the planner
/// inlines its functions. Such parts are rare, and a subtransaction for each part would be slow. So the parts before one are
/// rolled back with it, and run again.
fn run_parts(mut parts: &[Part]) -> SqlResult<()> {
    loop {
        let mut done = 0;
        raised::take_refused();
        let error = match subxact::run(|| parts.iter().try_for_each(|part| run(part).map(|()| done += 1))) {
            Ok(outcome) => return outcome,
            Err(caught) => Report::from(caught),
        };
        let needs_owner = raised::take_refused() || error.code() == Code::ERRCODE_INVALID_OBJECT_DEFINITION;
        let (before, rest) = parts.split_at(done);
        let Some((
            refused @ Part {
                owner: Some(owner), ..
            },
            after,
        )) = rest.split_first().filter(|_| needs_owner)
        else {
            error.raise();
        };
        before.iter().try_for_each(run)?;
        let execute = || user_path::disabled_for(|| spi::execute(&refused.text, &[]));
        session::as_owner(role_oid(owner)?, execute)?;
        parts = after;
    }
}

fn run(part: &Part) -> SqlResult<()> {
    if part.is_setting || part.role.is_some() {
        return run_as_grantor(part);
    }
    let author = Author::of_object(part.owner.as_deref().map(role_oid).transpose()?);
    for command in part.commands() {
        raised::for_author(author, dump_script::sets_user(command), || {
            spi::execute_for_user(command, &[])
        })?;
    }
    Ok(())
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
                Report::new(Code::ERRCODE_WARNING, message)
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
        |row| Ok((row.get(1)?, row.maybe(2)?)),
    )?
    .pop()
    .ok_or(spi::Error::Null { column: 1 })?;
    if let Some(schemas) = &closed {
        spi::execute(&format!("GRANT USAGE ON SCHEMA {schemas} TO {role}"), &[])?;
    }
    session::as_role(oid, false, || spi::execute(&part.text, &[]))?;
    if let Some(schemas) = &closed {
        spi::execute(&format!("REVOKE USAGE ON SCHEMA {schemas} FROM {role}"), &[])?;
    }
    Ok(())
}

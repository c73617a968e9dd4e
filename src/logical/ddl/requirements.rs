//! What a statement needs on the other nodes that replicated DDL does not put there: roles and grants that were made
//! from another database, tablespaces, and installed files. The origin asks the other groups, and refuses the statement
//! if one lacks something.

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::Oid;
use pgrx::spi::quote_identifier;

use super::links::{self, Link};
use super::protocol::{Reply, Request, Requirement};
use super::transaction::{self, Held};
use super::waits::Deadline;
use super::{refusal, versions};
use crate::logical::catalog::ddl_log::{Dependency, Entry, Run};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{server, session, spi, storage};

/// The attributes of role `r`.
const ATTRIBUTES: &str = "unnest(ARRAY[CASE WHEN r.rolsuper THEN 'SUPERUSER' ELSE 'NOSUPERUSER' END, \
    CASE WHEN r.rolinherit THEN 'INHERIT' END, CASE WHEN r.rolcreaterole THEN 'CREATEROLE' END, \
    CASE WHEN r.rolcreatedb THEN 'CREATEDB' END]) attribute";

/// Membership `m` gives none of its role's privileges. From version 16 on, the creator of a role gets such a one.
const ONLY_ADMINISTERS: &str = r#"to_jsonb(m) @> '{"inherit_option": false, "set_option": false}'"#;

const THIS_DATABASE: &str = "(SELECT oid FROM pg_database WHERE datname = current_database())";

/// Whether a requirement holds on this node. Needs a superuser.
pub(super) fn holds(requirement: &Requirement) -> SqlResult<bool> {
    let exists = |from: &str, arguments: &[&str]| -> SqlResult<bool> {
        let arguments: Vec<_> = arguments.iter().map(|text| (*text).into()).collect();
        Ok(spi::read_one(&format!("SELECT FROM {from}"), &arguments, |_| Ok(()))?.is_some())
    };
    let role_with = |condition: &str, role: &str| {
        exists(
            &format!("pg_authid r WHERE rolname::text = $1 AND {condition}"),
            &[role],
        )
    };
    match requirement {
        Requirement::Role(role) => role_with("true", role),
        Requirement::Attribute { role, attribute } => exists(
            &format!("pg_authid r, {ATTRIBUTES} WHERE rolname::text = $1 AND attribute = $2"),
            &[role, attribute],
        ),
        // Before version 16, CREATEROLE manages other roles without the admin option.
        Requirement::Member {
            role, admin: true, ..
        } if versions::own() < 16 && role_with("rolcreaterole", role)? => Ok(true),
        Requirement::Member { role, of, admin } => exists(
            "pg_authid r, pg_authid g \
              WHERE (r.rolname::text, g.rolname::text) = ($1, $2) AND pg_has_role(r.oid, g.oid, $3)",
            &[
                role,
                of,
                if *admin {
                    "MEMBER WITH ADMIN OPTION"
                } else {
                    "MEMBER"
                },
            ],
        ),
        Requirement::DatabaseOwner(role) => {
            role_with("pg_has_role(r.oid, 'pg_database_owner', 'USAGE')", role)
        }
        Requirement::DatabaseCreate(role) => role_with(
            "has_database_privilege(r.oid, current_database(), 'CREATE')",
            role,
        ),
        Requirement::UnusedRole(role) => {
            let used = format!(
                "EXISTS (SELECT FROM pg_shdepend \
                          WHERE refclassid = 'pg_authid'::regclass AND refobjid = r.oid \
                            AND CASE dbid WHEN {THIS_DATABASE} \
                                THEN starts_with((pg_identify_object(classid, objid, 0)).schema, 'pg_temp') \
                                WHEN 0 THEN classid = 'pg_tablespace'::regclass \
                                            OR classid = 'pg_database'::regclass AND objid <> {THIS_DATABASE} \
                                ELSE true END)"
            );
            Ok(!role_with(&used, role)?)
        }
        // A role that is missing is about to be created, or is reported by itself.
        Requirement::Tablespace { name, role } => exists(
            "pg_tablespace t LEFT JOIN pg_authid r ON rolname::text = $2 \
              WHERE spcname::text = $1 AND has_tablespace_privilege(r.oid, t.oid, 'CREATE') IS NOT FALSE",
            &[name, role],
        ),
        Requirement::Collation(name) => exists(
            "pg_collation WHERE collname::text = $1 AND collnamespace = 'pg_catalog'::regnamespace",
            &[name],
        ),
        Requirement::Extension { name, version } => exists(
            "pg_available_extension_versions WHERE name::text = $1 AND version = $2",
            &[name, version],
        ),
        Requirement::NoOwnRows((schema, name)) => {
            let Some(table) = session::find_relation(schema, name) else {
                return Ok(true);
            };
            // The rows that SET UNLOGGED kept were written together with the table's catalog row.
            let sql = "SELECT xmin::text::bigint FROM pg_class WHERE oid = $1 AND relpersistence = 'u'";
            let rewriter: Option<i64> = spi::read_one(sql, &[table.into()], |row| row.get(1))?;
            Ok(rewriter.is_none_or(|rewriter| !storage::has_local_rows(table, rewriter as u32)))
        }
    }
}

/// The error for a statement whose requirement a group does not meet.
fn unmet(requirement: &Requirement, tag: &str, group: &str) -> Report {
    let database = server::database_name(server::database_oid()).unwrap_or_default();
    let here = |command: String| {
        format!("Run {command} in database \"{database}\". Statements in other databases are not replicated.")
    };
    let quoted = |name: &String| quote_identifier(name);
    let (fact, hint) = match requirement {
        Requirement::Role(role) => (
            format!("role \"{role}\" does not exist"),
            format!(
                "Create the role there too. Roles are replicated only if you create them in database \"{database}\"."
            ),
        ),
        Requirement::Attribute { role, attribute } => (
            format!("role \"{role}\" lacks the attribute {attribute}"),
            here(format!("ALTER ROLE {} {attribute}", quoted(role))),
        ),
        Requirement::Member { role, of, admin } => {
            let option = if *admin { " WITH ADMIN OPTION" } else { "" };
            (
                format!(
                    "role \"{role}\" is not a member of \"{of}\"{}",
                    option.to_lowercase()
                ),
                here(format!("GRANT {} TO {}{option}", quoted(of), quoted(role))),
            )
        }
        Requirement::DatabaseOwner(role) => (
            format!("role \"{role}\" does not own the database"),
            here("ALTER DATABASE with OWNER TO again".to_owned()),
        ),
        Requirement::DatabaseCreate(role) => (
            format!("role \"{role}\" lacks the privilege CREATE on the database"),
            here(format!(
                "GRANT CREATE ON DATABASE {} TO {}",
                quoted(&database),
                quoted(role)
            )),
        ),
        Requirement::UnusedRole(role) => (
            format!("role \"{role}\" has temporary objects, or objects or privileges outside this database"),
            "End its sessions there, and run DROP OWNED in each other database.".to_owned(),
        ),
        Requirement::Tablespace { name, role } => (
            format!("tablespace \"{name}\" does not exist, or role \"{role}\" may not use it"),
            "Create the tablespace on each group, with the same grants.".to_owned(),
        ),
        Requirement::Collation(name) => (
            format!("collation \"{name}\" does not exist"),
            "Install the locale there, and run pg_import_system_collations().".to_owned(),
        ),
        Requirement::Extension { name, version } => (
            format!("version {version} of extension \"{name}\" is not available"),
            "Install the extension's files on each server.".to_owned(),
        ),
        Requirement::NoOwnRows((_, name)) => (
            format!("unlogged table \"{name}\" has rows of its own"),
            "All nodes would get this node's rows instead. Run TRUNCATE on the table there first.".to_owned(),
        ),
    };
    refusal(tag, format!("In group \"{group}\", {fact}."), hint)
}

/// The requirements of a statement that is about to run.
pub(super) fn of_statement(entry: &Entry, run: &Run) -> SqlResult<Vec<Requirement>> {
    let (tag, command) = (entry.tag.as_str(), entry.command.as_str());
    let mut named = text::possible_roles(tag, command);
    named.extend(
        run.session_user
            .clone()
            .filter(|_| text::has_word(command, "session_user")),
    );
    let mut found = of_roles(entry, &named)?;
    let mut candidates = Vec::new();
    if tag == "DROP ROLE" {
        candidates.extend(named.into_iter().map(Requirement::UnusedRole));
    }
    let default = run.settings.get("default_tablespace").cloned();
    for name in text::names_after(command, &["tablespace"])
        .into_iter()
        .chain(default)
    {
        let role = entry.role.clone();
        candidates.push(Requirement::Tablespace { name, role });
    }
    let before_collation: &[&str] = match tag {
        "CREATE COLLATION" => &["from"],
        _ => &["collate"],
    };
    candidates.extend(
        text::names_after(command, before_collation)
            .into_iter()
            .map(Requirement::Collation),
    );
    for candidate in candidates {
        if holds(&candidate)? {
            found.push(candidate);
        }
    }
    Ok(found)
}

/// What makes the statement's role, and those that it names, what they are here.
///
/// Catalog rows that this transaction has written are left out: their DDL arrives first. Their age is not positive.
fn of_roles(entry: &Entry, named: &[String]) -> SqlResult<Vec<Requirement>> {
    let is_about_roles = entry.tag.ends_with(" ROLE");
    let creates_in_database = entry.tag.ends_with(" SCHEMA") || entry.tag == "CREATE EXTENSION";
    let sql = format!(
        "WITH RECURSIVE settled AS NOT MATERIALIZED (SELECT * FROM pg_authid WHERE age(xmin) > 0), \
              involved AS (SELECT * FROM settled WHERE rolname = ANY ($2::name[] || $1::name) AND oid >= 16384), \
              memberships (roleid, member, admin_option, gives_rights) AS ( \
                  SELECT oid, 0::oid, false, true FROM involved WHERE NOT $3 UNION \
                  SELECT m.roleid, m.member, m.admin_option AND $4, NOT {ONLY_ADMINISTERS} \
                    FROM memberships below JOIN pg_auth_members m ON m.member = below.roleid WHERE age(m.xmin) > 0 \
                     AND below.gives_rights AND (m.admin_option AND $4 OR NOT {ONLY_ADMINISTERS})), \
              acting AS (SELECT oid, rolname FROM involved WHERE rolname::text = $1 AND NOT $3 AND NOT $6 \
                            AND (SELECT age(xmin) > 0 FROM pg_database WHERE oid = {THIS_DATABASE})) \
         SELECT 1, rolname::text, '', false FROM involved \
         UNION ALL \
         SELECT 2, rolname::text, attribute, false FROM involved r, {ATTRIBUTES} \
          WHERE rolname::text = $1 AND (attribute LIKE '%SUPERUSER' OR NOT $3 AND (attribute = 'INHERIT' OR $4)) \
            AND attribute IS NOT NULL \
         UNION ALL \
         SELECT 3, r.rolname::text, g.rolname::text, admin_option \
           FROM memberships JOIN settled r ON r.oid = member JOIN settled g ON g.oid = roleid \
          WHERE admin_option OR EXISTS (SELECT FROM pg_auth_members WHERE member = g.oid AND g.oid >= 16384) \
             OR EXISTS (SELECT FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND refobjid = g.oid \
                                                  AND dbid IN (0, {THIS_DATABASE})) \
         UNION ALL \
         SELECT 4, rolname::text, '', false FROM acting WHERE pg_has_role(oid, 'pg_database_owner', 'USAGE') \
         UNION ALL \
         SELECT 5, rolname::text, '', false FROM acting \
          WHERE $5 AND has_database_privilege(oid, current_database(), 'CREATE') \
         ORDER BY 1"
    );
    let has_new_memberships = "SELECT FROM pg_auth_members WHERE age(xmin) <= 0 LIMIT 1";
    let has_new_memberships = spi::read_one(has_new_memberships, &[], |_| Ok(()))?.is_some();
    let arguments = [
        entry.role.as_str().into(),
        named.to_vec().into(),
        entry.superuser.into(),
        is_about_roles.into(),
        creates_in_database.into(),
        has_new_memberships.into(),
    ];
    Ok(spi::look_up(&sql, &arguments, |row| {
        let (role, other): (String, String) = (row.get(2)?, row.get(3)?);
        Ok(match row.get::<i32>(1)? {
            1 => Requirement::Role(role),
            2 => Requirement::Attribute {
                role,
                attribute: other,
            },
            3 => Requirement::Member {
                role,
                of: other,
                admin: row.get(4)?,
            },
            4 => Requirement::DatabaseOwner(role),
            _ => Requirement::DatabaseCreate(role),
        })
    })?)
}

/// The requirements of a statement that has created or updated these extensions.
pub(super) fn of_extensions(extensions: Vec<Oid>) -> SqlResult<Vec<Requirement>> {
    let sql = "SELECT extname::text, extversion FROM pg_extension WHERE oid = ANY ($1)";
    Ok(spi::read(sql, &[extensions.into()], |row| {
        Ok(Requirement::Extension {
            name: row.get(1)?,
            version: row.get(2)?,
        })
    })?)
}

/// Fails if a group lacks one of these. A group that is down is not asked, nor one that still waits for an entry of another
/// database in `after`: its applier will wait too.
pub(super) fn check(
    held: &Held,
    tag: &str,
    requirements: Vec<Requirement>,
    after: &[Dependency],
) -> SqlResult<()> {
    let requirements = transaction::unconfirmed(requirements);
    if requirements.is_empty() {
        return Ok(());
    }
    let request = Request::Check(requirements.clone());
    links::with(|links| {
        for link in links {
            if link.has_failed_recently() {
                continue;
            }
            if first_unmet(link, &request)?.is_none() {
                continue;
            }
            // Earlier DDL may bring it.
            if !after.is_empty() && !matches!(link.ask(&Request::AwaitOthers(after.to_vec()))?, Reply::Done) {
                continue;
            }
            let position = held.position;
            link.ask_until(&Request::Await { position }, &mut Deadline::configured())?;
            if let Some(requirement) = first_unmet(link, &request)? {
                return Err(unmet(&requirement, tag, &link.group));
            }
        }
        Ok(())
    })?;
    transaction::confirm(requirements);
    Ok(())
}

fn first_unmet(link: &mut Link, request: &Request) -> SqlResult<Option<Requirement>> {
    match link.ask(request)? {
        Reply::Unmet(requirement) => Ok(Some(requirement)),
        _ => Ok(None),
    }
}

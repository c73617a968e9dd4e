//! Access: the roles with their memberships, and the databases' owners, privileges and settings. The group gets them as
//! the source has them, except what would give a role more than it has there.

use std::collections::BTreeSet;

use pg_ha_join::roles::{self, ATTRIBUTES, Access, Change, Role, Setting};
use pg_ha_join::shared_objects::Kind;
use pg_ha_model::sql::{quote_identifier, quote_literal};
use serde::Deserialize;

use super::renames;
use super::settings::Inherited;
use crate::cluster::connection::Connection;
use crate::cluster::dump;
use crate::cluster::roles::exists as role_exists;
use crate::import::group::ROLE;
use crate::import::record::{Choices, Record, Rename};
use crate::import::sql;
use crate::terminal::error::{Error, Result};

/// Places in [`ATTRIBUTES`].
const SUPERUSER: usize = 0;
const INHERIT: usize = 1;
const LOGIN: usize = 4;

fn read(connection: &Connection, database: &str) -> Result<Access> {
    sql::row(connection, include_str!("access.sql"), &[&database])
}

/// The source's access, with the names that its roles have here.
pub(crate) fn read_source(there: &Connection, database: &str, choices: &Choices) -> Result<Access> {
    let mut access = read(there, database)?;
    renames::apply(&mut access, choices);
    Ok(access)
}

/// The source's superusers, with the names that they have here.
pub(crate) fn source_superusers(there: &Connection, choices: &Choices) -> Result<Vec<String>> {
    Ok(choices.roles_here(&there.column("SELECT rolname FROM pg_roles WHERE rolsuper", &[])?))
}

/// The roles here that the source must neither change nor join: superusers, pg_ha's own, those that reach the server's
/// files or were granted a function of pg_ha, and the members of all these.
pub(crate) fn reserved_roles(here: &Connection) -> Result<Vec<String>> {
    let query = "SELECT DISTINCT r.rolname FROM pg_roles r, pg_roles p \
                  WHERE (p.rolsuper OR p.rolname IN ('ha_replication', 'pg_execute_server_program', 'pg_read_server_files', \
                                                     'pg_write_server_files') \
                         OR p.rolname <> 'pg_monitor' AND p.oid IN (SELECT grantee FROM pg_proc, aclexplode(proacl) \
                                                                     WHERE pronamespace = to_regnamespace('ha'))) \
                    AND pg_has_role(r.oid, p.oid, 'MEMBER') \
                 UNION SELECT $1";
    here.column(query, &[&ROLE])
}

/// The roles that will need a password.
pub(crate) fn login_roles(source: &Access, reserved: &[String]) -> Vec<String> {
    let logs_in = |role: &&Role| {
        role.attributes[LOGIN] && !role.attributes[SUPERUSER] && !reserved.contains(&role.name)
    };
    source
        .roles
        .iter()
        .filter(logs_in)
        .map(|role| role.name.clone())
        .collect()
}

/// What the group is to get of the source's access. The rest is added to `omitted`.
fn restrict(mut source: Access, reserved: &[String], omitted: &mut BTreeSet<String>) -> Access {
    let is_reserved = |name: &String| reserved.contains(name);
    let mut keep = |is_kept: bool, what: String| {
        omitted.extend((!is_kept).then_some(what));
        is_kept
    };
    source.roles.retain(|role| {
        keep(
            !is_reserved(&role.name),
            format!("ROLE {} stays as it is here", role.name),
        )
    });
    for role in source.roles.iter_mut().filter(|role| role.attributes[SUPERUSER]) {
        keep(
            false,
            format!(
                "ROLE {} is a superuser there, and gets neither that nor a login",
                role.name
            ),
        );
        role.attributes = std::array::from_fn(|place| place == INHERIT && role.attributes[place]);
    }
    source.memberships.retain(|granted| {
        let is_kept = !is_reserved(&granted.role) && !is_reserved(&granted.member);
        keep(
            is_kept,
            format!("GRANT {} TO {} is left out", granted.role, granted.member),
        )
    });
    source
        .objects
        .retain(|object| object.kind != Kind::Role || !is_reserved(&object.name));
    let database = source.database.clone();
    source.settings.retain(|setting| {
        let name = setting.name.to_lowercase();
        let is_of_server = ["ha.", "pg_ha."].iter().any(|prefix| name.starts_with(prefix))
            || name.ends_with("_preload_libraries");
        let is_kept = !is_of_server
            && setting
                .role
                .as_ref()
                .map_or(setting.in_database, |role| !is_reserved(role));
        keep(is_kept, format!("{} is left out", describe(setting, &database)))
    });
    source
}

fn describe(setting: &Setting, database: &str) -> String {
    let place = if setting.in_database {
        format!(" IN DATABASE {database}")
    } else {
        String::new()
    };
    format!(
        "ALTER ROLE {}{place} SET {}",
        setting.role.as_deref().unwrap_or("ALL"),
        setting.name
    )
}

/// The change that gives an existing role the attributes that it has on the source.
fn alter_role(wanted: &Role, present: &Role) -> Option<Change> {
    let statement = |role: &Role| {
        let mut text = format!("ALTER ROLE {}", quote_identifier(&role.name));
        for (attribute, has) in ATTRIBUTES.iter().zip(role.attributes) {
            text += &format!(" {}{attribute}", if has { "" } else { "NO" });
        }
        if wanted.valid_until != present.valid_until {
            text += &format!(
                " VALID UNTIL {}",
                quote_literal(role.valid_until.as_deref().unwrap_or("infinity"))
            );
        }
        format!("{text} CONNECTION LIMIT {}", role.connection_limit)
    };
    (wanted != present).then(|| Change {
        statement: statement(wanted),
        undo: Some(statement(present)),
        grantor: None,
    })
}

/// A statement that keeps clients out, and the one that lets them in again.
#[derive(Deserialize)]
pub(crate) struct Closing {
    pub(crate) close: String,
    pub(crate) open: String,
}

/// Takes CONNECT on a database from every grantee, unless the condition `is_kept` holds for it.
pub(crate) fn closings(connection: &Connection, database: &str, is_kept: &str) -> Result<Vec<Closing>> {
    let query = format!(
        "SELECT format('REVOKE CONNECT ON DATABASE %I FROM %s', datname, name) AS close, \
                format('GRANT CONNECT ON DATABASE %I TO %s%s', datname, name, CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END) AS open \
           FROM pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba))) WITH ORDINALITY, \
                coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS name \
          WHERE datname = $1 AND privilege_type = 'CONNECT' AND (grantee = 0 OR NOT ({is_kept})) ORDER BY ordinality"
    );
    sql::rows(connection, &query, &[&database])
}

/// Takes back all that [`synchronize`] has done, except the creation of roles. In a transaction.
pub(crate) fn undo(here: &Connection, record: &mut Record) -> Result<()> {
    for statement in record.opening.drain(..).chain(record.undo.drain(..).rev()) {
        // Its object may be gone.
        sql::attempt(here, || here.execute(&statement, &[]))?;
    }
    Ok(())
}

/// Gives the group the access that the source has now, and keeps all clients out until the record's `opening` runs. Returns
/// the differences. In a transaction, which must also save the record. `here` is a session of `group`, or of its model.
pub(crate) fn synchronize(
    there: &Connection,
    here: &Connection,
    group: &Connection,
    record: &mut Record,
) -> Result<Vec<String>> {
    undo(here, record)?;
    let (reserved, mut omitted) = (reserved_roles(here)?, BTreeSet::new());
    for database in record.databases.clone() {
        let mut source = read_source(there, &database, &record.choices)?;
        source
            .settings
            .extend(Inherited::read(there, &database, group)?.settings);
        let wanted = restrict(source, &reserved, &mut omitted);
        let existing = read(here, &database)?.roles;
        for role in &wanted.roles {
            if !existing.iter().any(|known| known.name == role.name) {
                here.execute(&format!("CREATE ROLE {}", quote_identifier(&role.name)), &[])?;
                record.created_roles.push(role.name.clone());
            } else if !record.created_roles.contains(&role.name) {
                omitted.insert(format!("ROLE {} exists here: it gets the source's attributes and memberships at once, also those that were taken away here, and keeps its own memberships and settings too", role.name));
            }
        }
        let present = read(here, &database)?;
        let altered = wanted
            .roles
            .iter()
            .filter_map(|role| alter_role(role, present.roles.iter().find(|known| known.name == role.name)?));
        for change in altered.chain(roles::changes(&wanted, &present)) {
            let apply = || match &change.grantor {
                Some(grantor) => sql::execute_all(
                    here,
                    [
                        &*format!("SET LOCAL ROLE {grantor}"),
                        &change.statement,
                        "SET LOCAL ROLE NONE",
                    ],
                ),
                None => here.execute(&change.statement, &[]),
            };
            match sql::attempt(here, apply)? {
                Some(error) => {
                    _ = omitted.insert(format!(
                        "{} fails here: {}",
                        dump::heading(&change.statement),
                        error.message
                    ))
                }
                None => record.undo.extend(change.undo),
            }
        }
    }
    drop_vanished_roles(there, here, record)?;
    close(here, record)?;
    Ok(omitted.into_iter().collect())
}

/// Drops the roles that the import has created, and that the source has dropped since. One that still has objects here
/// waits for a later run.
fn drop_vanished_roles(there: &Connection, here: &Connection, record: &mut Record) -> Result<()> {
    let wanted = record
        .choices
        .roles_here(&there.column("SELECT rolname FROM pg_roles", &[])?);
    for role in std::mem::take(&mut record.created_roles) {
        let drop = format!("DROP ROLE IF EXISTS {}", quote_identifier(&role));
        if wanted.contains(&role) || sql::attempt(here, || here.execute(&drop, &[]))?.is_some() {
            record.created_roles.push(role);
        }
    }
    Ok(())
}

fn close(here: &Connection, record: &mut Record) -> Result<()> {
    let is_kept =
        format!("grantee::regrole::text = '{ROLE}' OR pg_has_role(grantee, 'ha_replication', 'MEMBER')");
    let logins = "SELECT format('ALTER ROLE %I NOLOGIN', rolname) AS close, format('ALTER ROLE %I LOGIN', rolname) AS open \
                    FROM pg_roles WHERE rolcanlogin AND rolname IN (SELECT json_array_elements_text($1))";
    let mut all: Vec<Closing> = sql::rows(here, logins, &[&sql::json(&record.created_roles)])?;
    for database in &record.databases {
        all.extend(closings(here, database, &is_kept)?);
    }
    sql::execute_all(here, all.iter().map(|closing| &closing.close))?;
    record.opening = all.into_iter().map(|closing| closing.open).collect();
    Ok(())
}

/// Ends the sessions that began before their database was closed.
pub(crate) fn end_sessions(here: &Connection, databases: &[String]) -> Result<()> {
    let query = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                  WHERE backend_type = 'client backend' AND datname IN (SELECT json_array_elements_text($1)) \
                    AND NOT has_database_privilege(usesysid, datid, 'CONNECT')";
    here.execute(query, &[&sql::json(databases)])
}

/// Fails unless each rename gives one role a name of its own, and no right with it.
pub(crate) fn require_valid_renames(there: &Connection, here: &Connection, choices: &Choices) -> Result<()> {
    let reserved = reserved_roles(here)?;
    for (place, Rename { old, new }) in choices.renames.iter().enumerate() {
        let reason = if !role_exists(there, old)? {
            format!("The source has no role \"{old}\".")
        } else if role_exists(there, new)? {
            format!("The source has a role \"{new}\" too.")
        } else if reserved.contains(new) {
            format!("Role \"{new}\" is privileged here.")
        } else if choices.renames[..place]
            .iter()
            .any(|other| other.old == *old || other.new == *new)
        {
            "Another --rename-role has one of these names.".to_owned()
        } else {
            continue;
        };
        return Err(Error::new(format!("cannot rename role \"{old}\" to \"{new}\"")).detail(reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pg_ha_join::roles::Membership;

    use super::*;

    fn role(name: &str, is_superuser: bool) -> Role {
        let mut role = Role {
            name: name.to_owned(),
            attributes: [true; 7],
            ..Role::default()
        };
        role.attributes[SUPERUSER] = is_superuser;
        role
    }

    #[test]
    fn no_role_gains_a_right_of_this_server_and_each_omission_is_named() {
        assert_eq!(
            [SUPERUSER, INHERIT, LOGIN].map(|place| ATTRIBUTES[place]),
            ["SUPERUSER", "INHERIT", "LOGIN"]
        );
        let member = |role: &str| Membership {
            role: role.to_owned(),
            member: "app".to_owned(),
            ..Membership::default()
        };
        let setting = |role: Option<&str>, in_database, name: &str| Setting {
            role: role.map(str::to_owned),
            in_database,
            name: name.to_owned(),
            value: "a secret".to_owned(),
        };
        let source = Access {
            database: "shop".to_owned(),
            roles: vec![
                role("provider", true),
                role("postgres", false),
                role("app", false),
            ],
            memberships: ["postgres", "pg_read_server_files", "pg_read_all_data"]
                .map(member)
                .to_vec(),
            settings: vec![
                setting(Some("app"), true, "default_transaction_read_only"),
                setting(None, true, "work_mem"),
                setting(None, false, "work_mem"),
                setting(None, true, "HA.replicate_ddl"),
                setting(Some("app"), false, "session_preload_libraries"),
                setting(Some("postgres"), false, "search_path"),
            ],
            ..Access::default()
        };
        let (reserved, mut omitted) = (
            ["postgres", "pg_read_server_files"].map(str::to_owned),
            BTreeSet::new(),
        );
        assert_eq!(login_roles(&source, &reserved), ["app"]);
        let kept = restrict(source.clone(), &reserved, &mut omitted);
        assert_eq!(
            kept.roles[0].attributes,
            [false, true, false, false, false, false, false]
        );
        assert_eq!(kept.roles[1..], source.roles[2..]);
        assert_eq!(kept.memberships, source.memberships[2..]);
        assert_eq!(kept.settings, source.settings[..2]);
        assert_eq!(omitted.len(), 8, "{omitted:?}");
        assert!(omitted.iter().all(|line| !line.contains("secret")));
    }

    #[test]
    fn a_role_is_altered_only_if_it_differs_and_can_be_put_back() {
        let present = role("a\"b", false);
        assert!(alter_role(&present, &present).is_none());
        let wanted = Role {
            valid_until: Some("2030-01-01".to_owned()),
            connection_limit: 5,
            ..present.clone()
        };
        let change = alter_role(&wanted, &present).unwrap();
        assert!(
            change
                .statement
                .starts_with("ALTER ROLE \"a\"\"b\" NOSUPERUSER INHERIT")
        );
        assert!(
            change
                .statement
                .ends_with("VALID UNTIL E'2030-01-01' CONNECTION LIMIT 5")
        );
        assert!(
            change
                .undo
                .unwrap()
                .ends_with("VALID UNTIL E'infinity' CONNECTION LIMIT 0")
        );
    }
}

//! The rights that roles lose by an import. Both servers are asked what each role may do, so the cause does not matter.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::access;
use crate::cluster::connection::Connection;
use crate::import::record::Choices;
use crate::import::sql;
use crate::terminal::error::Result;
use crate::terminal::report::Report;

const PUBLIC: &str = "public";

/// A row of `rights.sql`.
#[derive(Deserialize)]
struct Held {
    role: String,
    object: String,
    privileges: Vec<String>,
    /// Whether it is a relation, a policy or a schema, and no extension's.
    is_applications: bool,
}

fn read(connection: &Connection, roles: &[String]) -> Result<Vec<Held>> {
    sql::rows(connection, include_str!("rights.sql"), &[&sql::json(roles)])
}

/// The `roles` that could not connect here. The database is closed, so this asks for the
/// memberships of the roles that the opening will admit.
fn shut_out(
    there: &Connection,
    here: &Connection,
    roles: &[String],
    choices: &Choices,
) -> Result<Vec<String>> {
    let admitted = "SELECT coalesce(pg_get_userbyid(nullif(grantee, 0)), 'public') \
                      FROM pg_database, aclexplode(coalesce(datacl, acldefault('d', datdba))) \
                     WHERE datname = current_database() AND privilege_type = 'CONNECT'";
    let admitted = choices.roles_here(&there.column(admitted, &[])?);
    if admitted.iter().any(|role| role == PUBLIC) {
        return Ok(Vec::new());
    }
    let query = "SELECT rolname FROM pg_roles r WHERE rolname IN (SELECT json_array_elements_text($1)) \
                    AND NOT EXISTS (SELECT FROM pg_roles g WHERE g.rolname IN (SELECT json_array_elements_text($2)) \
                                       AND pg_has_role(r.oid, g.oid, 'USAGE'))";
    here.column(query, &[&sql::json(roles), &sql::json(&admitted)])
}

/// Reports what the source's ordinary roles may do there, and not here. The roles that stay as they are here, and the
/// objects that are missing, are named elsewhere.
pub(crate) fn check(
    there: &Connection,
    here: &Connection,
    choices: &Choices,
    report: &mut Report,
) -> Result<()> {
    let query = "SELECT rolname FROM pg_roles \
                  WHERE NOT rolsuper AND rolname !~ '^pg_' AND has_database_privilege(oid, current_database(), 'CONNECT')";
    let reserved = access::reserved_roles(here)?;
    let mut roles = there.column(query, &[])?;
    roles.retain(|role| !reserved.iter().any(|other| other == choices.role_here(role)));
    let present = read(here, &choices.roles_here(&roles))?;
    let present: BTreeMap<(&str, &str), &[String]> = present
        .iter()
        .map(|held| ((&*held.role, &*held.object), &*held.privileges))
        .collect();
    let mut needed = Vec::new();
    let mut others = Vec::new();
    for mut held in read(there, &roles)? {
        let role = choices.role_here(&held.role);
        let kept = present.get(&(role, &*held.object)).copied().unwrap_or_default();
        held.privileges.retain(|privilege| !kept.contains(privilege));
        if held.privileges.is_empty() || !present.contains_key(&(PUBLIC, &*held.object)) {
            continue;
        }
        let line = format!("{role}: {} on {}", held.privileges.join(", "), held.object);
        // The import's role has got its rights for the import.
        if held.is_applications && held.role != there.user() {
            needed.push(line);
        } else {
            others.push(line);
        }
    }
    roles.retain(|role| *role != there.user());
    for role in shut_out(there, here, &choices.roles_here(&roles), choices)? {
        needed.push(format!("{role}: CONNECT on the database"));
    }
    report.obstacle(
        "These roles would lose rights to the application's objects",
        &needed,
        "They have them through a role whose name is privileged here. Begin the import with --rename-role for that role, \
         such as --rename-role postgres=owner.",
    );
    report.note("These roles lose rights", &others, "");
    Ok(())
}

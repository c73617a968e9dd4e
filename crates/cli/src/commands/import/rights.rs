//! The rights that roles lose by an import. Both servers are asked what each role may do, so the cause does not matter.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::record::Choices;
use super::report::Report;
use super::{access, sql};
use crate::cluster::connection::Connection;
use crate::terminal::error::Result;

const PUBLIC: &str = "public";

/// A row of `rights.sql`.
#[derive(Deserialize)]
struct Held {
    role: String,
    object: String,
    privileges: Vec<String>,
    /// Whether it is a relation or a schema, and no extension's.
    is_applications: bool,
}

fn read(connection: &Connection, roles: &[String]) -> Result<Vec<Held>> {
    sql::rows(connection, include_str!("rights.sql"), &[&sql::json(roles)])
}

/// Reports what the source's ordinary roles may do there, and not here. The roles that stay as they are here, and the
/// objects that are missing, are named elsewhere.
pub(super) fn check(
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
    report.obstacle(
        "These roles would lose rights to the application's objects",
        &needed,
        "They have them through a role whose name is privileged here. Begin the import with --rename-role for that role, \
         such as --rename-role postgres=owner.",
    );
    report.note("These roles lose rights", &others, "");
    Ok(())
}

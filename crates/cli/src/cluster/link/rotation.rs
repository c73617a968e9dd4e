//! The change of the nodes' password. A role has one password at a time, so the nodes use a second role meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_ha_model::Conninfo;
use pg_ha_model::conninfo::MASK;
use pg_ha_model::marker::ROTATING;
use pg_ha_model::sql::quote_identifier;

use super::members::Cluster;
use super::{announce, connection_strings};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{access, citus, node, roles};
use crate::host::password;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// The comment of the second role, which tells it from a user's role of that name.
const PURPOSE: &str = "Used by pg_ha rotate-password while the nodes' password changes";
/// How long standbys get to replay a change.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn change_to(session: &Session, new_password: &str) -> Result<()> {
    let mut cluster = Cluster::open(session)?;
    cluster.leave_out_delayed()?;
    let dsns = connection_strings::all(&cluster)?;
    let role = link_role(&dsns)?;
    let second = format!("{role}{ROTATING}");
    check(&cluster, &role, &second)?;

    announce(&format!("let the nodes log in as \"{second}\" meanwhile"));
    // An interrupted run has left strings that must go on working.
    let interim = password_in_use(&cluster, &second)?.map_or_else(password::generate, Ok)?;
    for member in &cluster.members {
        member.with(|connection| access::admit_like(connection, &second, &role))?;
    }
    on_writable(&cluster, |connection| create_second(connection, &role, &second))?;
    switch_to(&cluster, &second, &interim)?;
    // Sessions that stay do not log in again, but one that is just beginning must still succeed.
    cluster.await_sessions("true", &role)?;

    announce(&format!(
        "change the password of \"{role}\", and return to that role"
    ));
    switch_to(&cluster, &role, new_password)?;

    announce(&format!("remove \"{second}\""));
    let remaining = cluster.await_sessions("true", &second)?;
    let quoted = quote_identifier(&second);
    let removal = if remaining.is_empty() {
        format!("DROP ROLE {quoted}")
    } else {
        format!("ALTER ROLE {quoted} NOLOGIN PASSWORD NULL")
    };
    on_writable(&cluster, |connection| connection.execute(&removal, &[]))?;
    for member in &cluster.members {
        member.with(access::end_admission)?;
    }
    if !remaining.is_empty() {
        output::warn(&format!(
            "role \"{second}\" can no longer log in, but stays until the next rotation for {}",
            remaining.join(", ")
        ));
    }
    say!(
        "Role \"{role}\" has a new password on {} members.",
        cluster.members.len()
    );
    for name in &cluster.left_out {
        say!("Delayed standby \"{name}\" accepts the former password until it has replayed the change.");
    }
    Ok(())
}

/// The password with which some node logs in as this role.
fn password_in_use(cluster: &Cluster, role: &str) -> Result<Option<String>> {
    for primary in cluster.primaries.iter().flatten() {
        for mut link in node::links(&primary.connection)? {
            if link.get("user") == Some(role) && link.get("password") != Some(MASK) {
                return Ok(link.remove("password"));
            }
        }
    }
    Ok(None)
}

/// Fails while the nodes log in as the second role. A new database or group would come to depend on it.
pub(crate) fn require_finished(session: &Session, action: &str) -> Result<()> {
    let mut users = session.nodes.iter().filter_map(|node| node.dsn.get("user"));
    let Some(second) = users.find(|user| user.ends_with(ROTATING)) else {
        return Ok(());
    };
    Err(
        Error::new(format!("cannot {action} while the nodes' password changes"))
            .detail(format!("The nodes log in as the temporary role \"{second}\"."))
            .hint("If \"pg_ha rotate-password\" was interrupted, run it again. Then repeat this command."),
    )
}

/// The one role that all strings name, beside its second.
fn link_role(dsns: &[Conninfo]) -> Result<String> {
    let by_hand = "Change the password by hand; see \"Security\" in the manual.";
    let mut names = BTreeSet::new();
    for dsn in dsns {
        let Some((user, _)) = dsn.get("user").zip(dsn.get("password")) else {
            return Err(
                Error::new("cannot rotate a password that is not in the nodes' connection strings")
                    .detail(format!(
                        "\"{}\" lacks the user or the password.",
                        pg_ha_model::conninfo::mask(&dsn.to_conninfo())
                    ))
                    .hint(by_hand),
            );
        };
        names.insert(user.strip_suffix(ROTATING).unwrap_or(user));
    }
    match Vec::from_iter(names).as_slice() {
        [role] if role.len() + ROTATING.len() <= 63 => Ok((*role).to_owned()),
        [role] => Err(Error::new(format!("the name of role \"{role}\" is too long")).hint(by_hand)),
        roles => Err(Error::new("the nodes log in as several roles")
            .detail(format!("They are: {}.", roles.join(", ")))
            .hint(by_hand)),
    }
}

fn check(cluster: &Cluster, role: &str, second: &str) -> Result<()> {
    let refusals = [
        (
            "SELECT FROM pg_roles WHERE rolname = $1 AND rolsuper",
            role,
            format!("cannot rotate the password of superuser \"{role}\", which people may use too"),
            "Give the nodes a role of their own; see \"Security\" in the manual.",
        ),
        (
            "SELECT FROM pg_roles WHERE rolname = $1 AND NOT pg_has_role(oid, 'ha_replication', 'MEMBER')",
            second,
            format!("role \"{second}\" exists already"),
            "The command needs that name. Rename the role.",
        ),
    ];
    for member in &cluster.members {
        for (sql, parameter, message, hint) in &refusals {
            member.with(|connection| {
                if connection.exists(sql, &[parameter])? {
                    Err(Error::new(message).hint(*hint))
                } else {
                    Ok(())
                }
            })?;
        }
    }
    Ok(())
}

/// Runs `work` on the primaries and the witnesses. It is not replicated: a witness would not get it, nor would a group in
/// schema mode `manual`. Nor may Citus spread it.
fn on_writable(cluster: &Cluster, work: impl Fn(&Connection) -> Result<()>) -> Result<()> {
    for member in &cluster.members {
        member.with(|connection| {
            if connection.exists("SELECT WHERE pg_is_in_recovery()", &[])? {
                return Ok(());
            }
            connection.execute("SET ha.replicate_ddl = off", &[])?;
            citus::keep_local(connection)?;
            work(connection)
        })?;
    }
    Ok(())
}

fn create_second(connection: &Connection, role: &str, second: &str) -> Result<()> {
    let bypasses = connection.exists(
        "SELECT FROM pg_roles WHERE rolname = $1 AND rolbypassrls",
        &[&role],
    )?;
    let attribute = if bypasses { "BYPASSRLS" } else { "NOBYPASSRLS" };
    let (role, quoted) = (quote_identifier(role), quote_identifier(second));
    if !roles::exists(connection, second)? {
        connection.execute(&format!("CREATE ROLE {quoted} IN ROLE {role}"), &[])?;
    }
    connection.execute(&format!("ALTER ROLE {quoted} LOGIN REPLICATION {attribute}"), &[])?;
    let purpose = pg_ha_model::sql::quote_literal(PURPOSE);
    connection.execute(&format!("COMMENT ON ROLE {quoted} IS {purpose}"), &[])
}

/// Sets a role's password, and makes the nodes use it once every member knows it.
fn switch_to(cluster: &Cluster, role: &str, password: &str) -> Result<()> {
    let Some(first) = cluster.members.first() else {
        return Ok(());
    };
    let verifier = first.connection.verifier(role, password)?;
    on_writable(cluster, |connection| {
        roles::put(connection, role, "", Some(&verifier))
    })?;
    let behind = Poll::within(REPLAY_TIMEOUT).until_empty(|| {
        let mut behind = Vec::new();
        for member in &cluster.members {
            if member
                .with(|connection| roles::verifier(connection, role))?
                .as_ref()
                != Some(&verifier)
            {
                behind.push(member.node.name.as_str());
            }
        }
        Ok(behind)
    })?;
    if let Some(name) = behind.first() {
        return Err(not_replayed(name, &format!("the change of role \"{role}\"")));
    }
    connection_strings::change(cluster, &[("user", Some(role)), ("password", Some(password))])?;
    // The next step ends the former login, with which a standby's sessions connect until it has replayed the strings.
    match connection_strings::await_standbys(cluster, REPLAY_TIMEOUT)?.first() {
        Some(name) => Err(not_replayed(name, "the new connection strings")),
        None => Ok(()),
    }
}

fn not_replayed(standby: &str, what: &str) -> Error {
    Error::new(format!("standby \"{standby}\" has not replayed {what}"))
        .hint("The nodes can still connect. Run this command again when the standby has caught up.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_is_found_also_halfway_through_a_rotation() {
        let role = |dsns: &[&str]| {
            let dsns: Vec<Conninfo> = dsns.iter().map(|dsn| Conninfo::parse(dsn).unwrap()).collect();
            link_role(&dsns).map_err(|error| error.to_string())
        };
        assert_eq!(
            role(&["user=a password=x", "user=a_rotating password=y"]).unwrap(),
            "a"
        );
        assert!(
            role(&["user=a password=x", "user=b password=x"])
                .unwrap_err()
                .contains("They are: a, b.")
        );
        assert!(
            role(&["user=a passfile=f"])
                .unwrap_err()
                .contains("lacks the user or the password")
        );
        assert!(!role(&["password=secret"]).unwrap_err().contains("secret"));
    }
}

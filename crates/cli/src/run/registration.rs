//! Keeps the group's record of this member in step with its options.

use pg_ha_model::Conninfo;

use super::log::log;
use super::member::{Address, LONE_HOST, Member, Role};
use super::private_server;
use crate::cluster::connection::{self, Connection};
use crate::cluster::{node, operations, roles, superuser};
use crate::host::server::Server;
use crate::terminal::error::{Error, Result};

/// Adds a member without a membership to its group again, if it was removed.
///
/// The primary invites it by logging in to its server, which may have missed a change of the nodes' password. A witness
/// takes the new one. A standby can get it only with the WAL, so it is registered with the old one. Its controller
/// changes that when the server has replayed the new one.
pub(super) fn register(member: &Member, server: &Server, primary: &Address) -> Result<()> {
    let session = member.superuser.session(primary)?.into_primary()?;
    let (connection, own) = (&session.connection, private_server::connect(member, server)?);
    let is_registered = session.node(&member.name).is_ok();
    let mut link = link_of(
        connection,
        if is_registered {
            &member.name
        } else {
            &session.name
        },
    )?;
    let is_outdated = !accepts(&own, &link)?;
    match member.role {
        _ if !is_outdated => {}
        Role::Witness => take_password(&own, connection, &link)?,
        Role::Data => link = with_login_of(&link, &former_link(&own.in_database(&connection.database())?)?)?,
    }
    match is_registered {
        // ha.node_set() takes no connection string that leads to a server without an identity.
        true if is_outdated && member.role == Role::Data => {
            operations::drop_member(connection, &member.name)?
        }
        true => return Ok(()),
        false => {}
    }
    log(&format!(
        "node \"{}\" was removed from its group; adding it again",
        member.name
    ));
    let dsn = at(&member.address, &link)?;
    let sql = match member.role {
        Role::Data => "SELECT ha.standby_create($1, $2, region => $3)",
        Role::Witness => "SELECT ha.witness_create($1, $2, region => $3)",
    };
    connection.execute(sql, &[&member.name, &dsn, &member.region])
}

/// For a member that reaches no majority: whether it was removed, and cannot hear of that because the nodes' password
/// has changed since.
pub(super) fn is_removed_unawares(member: &Member, server: &Server, primary: &Address) -> Result<bool> {
    let session = member.superuser.session(primary)?.into_primary()?;
    let own = private_server::connect(member, server)?;
    let is_registered = session.node(&member.name).is_ok();
    let link = link_of(
        &session.connection,
        if is_registered {
            &member.name
        } else {
            &session.name
        },
    )?;
    match member.role {
        _ if accepts(&own, &link)? => Ok(false),
        _ if !is_registered => Ok(true),
        Role::Witness => take_password(&own, &session.connection, &link).map(|()| false),
        Role::Data => Err(Error::new("the nodes' password has changed while this member was down")
            .hint("Give it the primary's new connection string with ha.node_set(), or remove it with \"pg_ha part\".")),
    }
}

/// Whether a server would accept the login of a connection string. True if it has no password that could be compared.
fn accepts(server: &Connection, link: &Conninfo) -> Result<bool> {
    let Some((role, password)) = link.get("user").zip(link.get("password")) else {
        return Ok(true);
    };
    match roles::verifier(server, role)? {
        Some(verifier) if verifier.starts_with("SCRAM") => Ok(roles::fits(Some(&verifier), password)),
        _ => roles::exists(server, role),
    }
}

/// A connection string from a standby's own catalog whose login it accepts.
fn former_link(own: &Connection) -> Result<Conninfo> {
    for link in node::links(own)? {
        if link.get("password").is_some() && accepts(own, &link)? {
            return Ok(link);
        }
    }
    Err(
        Error::new("the server accepts neither the nodes' present password nor an earlier one")
            .hint("Start this member on an empty volume."),
    )
}

/// Gives the nodes' role on a witness the password that it has on the primary.
fn take_password(own: &Connection, primary: &Connection, link: &Conninfo) -> Result<()> {
    let role = link.get("user").unwrap_or_default();
    if !roles::exists(own, role)? {
        return Err(Error::new(format!(
            "the nodes log in as \"{role}\", which this witness lacks"
        ))
        .hint("Finish \"pg_ha rotate-password\", or start this member on an empty volume."));
    }
    superuser::require(own)?;
    roles::put(own, role, "", roles::verifier(primary, role)?.as_deref())?;
    log(&format!("role \"{role}\" has got the nodes' new password"));
    Ok(())
}

fn with_login_of(link: &Conninfo, other: &Conninfo) -> Result<Conninfo> {
    let login = ["user", "password"].map(|keyword| Some((keyword, other.get(keyword)?)));
    connection::with(link, &login.into_iter().flatten().collect::<Vec<_>>())
}

/// Gives a primary that was founded without peers the address that it has among them now.
pub(super) fn leave_localhost(member: &Member, own: &Connection) -> Result<()> {
    let (link, host) = (link_of(own, &member.name)?, &member.address.host);
    if link.get("host") != Some(LONE_HOST) || host == LONE_HOST {
        return Ok(());
    }
    let sql = "SELECT ha.tls_install(ARRAY[$1]), pg_reload_conf() FROM ha.status_tls WHERE kind = 'server' AND managed";
    own.execute(sql, &[host])?;
    own.execute(
        "SELECT ha.node_set($1, 'dsn', $2)",
        &[&member.name, &at(&member.address, &link)?],
    )?;
    log(&format!("the node's address is now {}", member.address));
    Ok(())
}

pub(super) fn link_of(connection: &Connection, name: &str) -> Result<Conninfo> {
    // The connection string goes back as a parameter, and must not reach the log.
    superuser::require(connection)?;
    node::link(connection, name)
}

fn at(address: &Address, link: &Conninfo) -> Result<String> {
    let address = [("host", &*address.host), ("port", &address.port.to_string())];
    Ok(link
        .with_address_of(&connection::with(&Conninfo::default(), &address)?)
        .to_conninfo())
}

//! Keeps the group's record of this member in step with its options.

use pg_ha_model::Conninfo;

use super::log::log;
use super::member::{Address, LONE_HOST, Member, Role};
use crate::cluster::connection::{self, Connection};
use crate::cluster::superuser;
use crate::terminal::error::Result;

/// Adds the member to its group again, if it was removed.
pub(super) fn register(member: &Member, primary: &Address) -> Result<()> {
    let session = member.superuser.session(primary)?.into_primary()?;
    if session.node(&member.name).is_ok() {
        return Ok(());
    }
    log(&format!(
        "node \"{}\" was removed from its group; adding it again",
        member.name
    ));
    let connection = &session.connection;
    let dsn = at(&member.address, &link_of(connection, &session.name)?)?;
    let sql = match member.role {
        Role::Data => "SELECT ha.standby_create($1, $2, region => $3)",
        Role::Witness => "SELECT ha.witness_create($1, $2, region => $3)",
    };
    connection.execute(sql, &[&member.name, &dsn, &member.region])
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
    let link = connection.value("SELECT dsn FROM ha.node_catalog WHERE node_name = $1", &[&name])?;
    connection::parse(&link.unwrap_or_default())
}

fn at(address: &Address, link: &Conninfo) -> Result<String> {
    let address = [("host", &*address.host), ("port", &address.port.to_string())];
    Ok(link
        .with_address_of(&connection::with(&Conninfo::default(), &address)?)
        .to_conninfo())
}

//! `pg_ha uninstall`: turns the only group into a plain primary with streaming standbys.
//!
//! The standbys leave first, one by one, and then the primary's databases. The same command continues after an
//! interruption.

mod configuration;
mod standbys;

use std::sync::atomic::Ordering::SeqCst;

use pg_ha_model::Conninfo;
use pg_ha_model::sql::quote_identifier;

use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::Connection;
use crate::cluster::release;
use crate::cluster::session::{self, Session};
use crate::cluster::{operations, roles, shard, superuser};
use crate::host::hba::LINK_ROLE;
use crate::setup::options::parse_object_name;
use crate::terminal::error::{Error, Result};
use crate::terminal::{interrupt, output};

#[derive(Debug, clap::Args)]
pub(crate) struct UninstallOptions {
    /// The new role with which the standbys go on streaming
    #[arg(long, value_name = "ROLE", default_value = "replicator", value_parser = parse_object_name)]
    replication_role: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

const CONSEQUENCE: &str = "Automatic failover, the routers, backups and the renewal of certificates will end. Applications \
    must connect to the primary's own port, and commits will no longer wait for a standby.";

pub(crate) fn run(parameters: &Conninfo, options: &UninstallOptions) -> Result<()> {
    let mut parameters = parameters.clone();
    // An earlier run may have dropped the extension.
    let connection = session::connect_to_extension(&mut parameters)
        .or_else(|_| session::connect_or_ask(&mut parameters))?;
    superuser::require(&connection)?;
    let mut group = None;
    let primary = if roles::is_node(&connection)? {
        let session = group.insert(Session::on(connection, parameters)?.into_primary()?);
        session.connection.again_with(&[])?
    } else if connection.exists("SELECT WHERE pg_is_in_recovery()", &[])? {
        return finish_standby(&connection);
    } else {
        connection
    };
    superuser::require(&primary)?;
    let databases = databases(&primary)?;
    for name in &databases {
        check(&primary.in_database(name)?).map_err(|error| error.within(&format!("database \"{name}\"")))?;
    }
    let standbys = group
        .as_ref()
        .map(|group| standbys::plan(group, &options.replication_role));
    let standbys = standbys.transpose()?;
    output::confirm(CONSEQUENCE, options.yes)?;
    interrupt::RESUMABLE.store(true, SeqCst);

    let mut advice = Vec::new();
    if let Some((group, standbys)) = group.as_ref().zip(standbys.as_ref()) {
        output::step("- make tables and sequences plain");
        for name in group.databases() {
            let database = primary.in_database(&name)?;
            database.cancelable(|database| database.execute("SELECT ha.cluster_dissolve()", &[]))?;
        }
        advice.extend(certificate_advice(&primary)?);
        primary.execute("SELECT ha.backup_disable()", &[])?;
        standbys.leave()?;
        for witness in group.members().filter(|node| node.is_witness) {
            output::step(&format!("- remove witness \"{}\"", witness.name));
            operations::drop_member(&primary, &witness.name)?;
            advice.push(format!(
                "Stop the witness \"{}\", and delete its directories.",
                witness.name
            ));
        }
    }
    output::step("- drop the extension and its roles");
    for name in &databases {
        leave(&primary.in_database(name)?).map_err(|error| error.within(&format!("database \"{name}\"")))?;
    }
    let origins = "SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin WHERE starts_with(roname, 'pg_ha_')";
    primary.execute(origins, &[])?;
    for role in own_roles(&primary)? {
        primary.execute(&format!("DROP ROLE {role}"), &[])?;
    }
    configuration::clean(&primary)?;
    standbys.iter().try_for_each(standbys::Standbys::clean)?;
    say!(
        "pg_ha is out of all databases and configuration files. The library stays loaded until each server restarts.\n\
         Restart the standbys, and then the primary. Then delete each server's state directory, and remove the packages."
    );
    advice.iter().for_each(|line| say!("{line}"));
    Ok(())
}

/// Ends a repeated run that has reached a former member.
fn finish_standby(standby: &Connection) -> Result<()> {
    if !own_roles(standby)?.is_empty() {
        return Err(
            Error::new("the server is a standby, and no member of a group").hint("Connect to the primary.")
        );
    }
    configuration::clean(standby)?;
    say!("pg_ha is out of all databases already. This server is a plain standby.");
    Ok(())
}

/// The databases to clean. The first replicated one comes last, since its node must be dropped last.
///
/// From another host, `pg_hba.conf` admits only the replicated ones. The others can be left out unless our roles have
/// privileges there, as they do wherever the extension is.
fn databases(primary: &Connection) -> Result<Vec<String>> {
    let sql = "SELECT datname, (SELECT min(rolname::text) FROM pg_shdepend JOIN pg_roles r ON r.oid = refobjid \
                                 WHERE dbid = d.oid AND refclassid = 'pg_authid'::regclass \
                                   AND rolname IN ($1, 'ha_replication')) AS role \
                 FROM pg_database d WHERE datallowconn AND datconnlimit <> -2 \
                ORDER BY datname = current_database(), datname";
    let mut names = Vec::new();
    for row in primary.query(sql, &[&LINK_ROLE])?.iter() {
        let name = row.text("datname");
        match (primary.in_database(name), row.get("role")) {
            (Ok(_), _) => names.push(name.to_owned()),
            (Err(_), None) => {}
            (Err(error), Some(role)) => {
                return Err(Error::new(format!(
                    "could not connect to database \"{name}\", in which role \"{role}\" has privileges"
                ))
                .detail(error.message)
                .hint("Run the command on the primary's host, through its Unix socket."));
            }
        }
    }
    Ok(names)
}

/// Refuses a database that still needs the extension.
fn check(database: &Connection) -> Result<()> {
    if roles::is_node(database)? {
        let session = Session::on(database.again_with(&[])?, Conninfo::default())?;
        shard::refuse(
            &session,
            "uninstall pg_ha",
            "Remove the shard groups with \"pg_ha shard remove\" first.",
        )?;
        if let [_, other, ..] = session.groups()[..] {
            return Err(
                Error::new("cannot uninstall pg_ha while the cluster has other groups")
                    .detail(format!("Group \"{other}\" is one of them."))
                    .hint("Remove all groups but one with \"pg_ha part --group\" first."),
            );
        }
        release::require_catalog(database)?;
    }
    let dependents = database.value(include_str!("dependents.sql"), &[])?;
    dependents.map_or(Ok(()), |dependents| {
        Err(
            Error::new("cannot uninstall pg_ha because other objects depend on it")
                .detail(format!("They are: {dependents}."))
                .hint("Change or drop them first."),
        )
    })
}

/// The roles of pg_ha that exist, quoted.
fn own_roles(connection: &Connection) -> Result<Vec<String>> {
    let sql = "SELECT rolname FROM pg_roles WHERE rolname IN ($1, 'ha_replication')";
    let rows = connection.query(sql, &[&LINK_ROLE])?;
    Ok(rows
        .iter()
        .map(|row| quote_identifier(row.text("rolname")))
        .collect())
}

/// Removes the node, the extension and the privileges of its roles from one database.
fn leave(database: &Connection) -> Result<()> {
    superuser::require(database)?;
    database.execute("SET client_min_messages = warning", &[])?;
    if roles::is_node(database)? {
        database.execute("SELECT ha.node_drop(node_name) FROM ha.node_info()", &[])?;
    }
    database.cancelable(|database| database.execute("DROP EXTENSION IF EXISTS pg_ha", &[]))?;
    for role in own_roles(database)? {
        database.execute(&format!("REASSIGN OWNED BY {role} TO CURRENT_USER"), &[])?;
        database.execute(&format!("DROP OWNED BY {role}"), &[])?;
    }
    Ok(())
}

fn certificate_advice(primary: &Connection) -> Result<Option<String>> {
    Ok((certificates::kind(primary)? == CertificateKind::Managed).then(|| {
        "The servers keep their certificates, which expire in 30 to 90 days. Replace them before that if clients verify them. \
         Keep the file that ssl_key_file names: it is outside the data directory, and the server needs it to start. \
         The standbys encrypt their connections, but no longer verify the primary."
            .to_owned()
    }))
}

//! `pg_ha init --sharded`: what makes a group the coordinator group.

use std::path::Path;

use pg_ha_model::Conninfo;
use pg_ha_model::text::shell_word;

use super::restored::{self, Restored};
use super::{group, logins};
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::session::Session;
use crate::cluster::{citus, shard_directory};
use crate::host::{directory, machine};
use crate::setup::backups;
use crate::setup::destination::Destination;
use crate::setup::local::Local;
use crate::setup::options::ServerOptions;
use crate::terminal::error::{Error, Result};

/// Keeps a plain `init` from a copy of a sharded group, which would hold only a part of the data.
pub(crate) fn refuse_sharded_data(destination: &Destination) -> Result<()> {
    if restored::has_marker(&destination.path) {
        Err(Error::new(format!(
            "the server in \"{}\" is from a sharded cluster",
            destination.path.display()
        ))
        .hint("For a restored coordinator add --sharded. For a restored shard run \"pg_ha shard add\"."))
    } else {
        Ok(())
    }
}

/// Checks a server that is no member yet, and adds Citus to the plan. Returns whether it has workers to keep working with.
pub(crate) fn plan(local: &mut Local<'_>, database: &str) -> Result<bool> {
    super::check_settings(local.options)?;
    citus::require_installed(&local.programs)?;
    local.load_citus(0);
    let Some(server) = &local.destination.server else {
        return Ok(false);
    };
    super::start_citus_server(local.options, server)?;
    if !server.is_running() {
        return Ok(false);
    }
    let Some(connection) = connect_to_citus(&server.connect("postgres")?, database)? else {
        return Ok(false);
    };
    citus::require_available(&connection)?;
    if let Some(copy) = Restored::read(&connection)? {
        return copy.require_role(true).map(|()| false);
    }
    refuse_worker(&connection)?;
    let nodes = citus::nodes(&connection)?;
    let worker = nodes.iter().find(|node| node.group != 0);
    if let Some(own) = nodes.iter().find(|node| node.group == 0 && worker.is_some()) {
        local.default_host(&own.host);
    }
    match worker {
        Some(worker) if machine::is_loopback(&local.host) && !machine::is_loopback(&worker.host) => {
            Err(Error::new(format!(
                "the worker at {} could not reach this server at {}",
                worker.host, local.host
            ))
            .hint("Name this server's address with --host."))
        }
        _ => Ok(worker.is_some()),
    }
}

/// A connection to `database` if that has Citus. Fails if another database has it instead.
fn connect_to_citus(first: &Connection, database: &str) -> Result<Option<Connection>> {
    let sql =
        "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY datname <> $1";
    for row in first.query(sql, &[&database])?.iter() {
        let connection = first.in_database(row.text("datname"))?;
        if connection.database() == database && citus::owner(&connection)?.is_some() {
            return Ok(Some(connection));
        }
        if !citus::nodes(&connection)?.is_empty() {
            return Err(Error::new(format!(
                "the server's Citus cluster is in database \"{}\", not in \"{database}\"",
                connection.database()
            ))
            .hint("Name that database with --dbname."));
        }
    }
    Ok(None)
}

fn refuse_worker(connection: &Connection) -> Result<()> {
    match citus::worker_group(connection)? {
        None => Ok(()),
        Some(_) => Err(Error::new("the server is a Citus worker, not a coordinator")
            .hint("Run \"pg_ha init --sharded\" on its coordinator, and then \"pg_ha shard add\" here.")),
    }
}

/// Saves the passwords that Citus has in a restored copy for the copy's address, since the next commands need them.
pub(crate) fn save_restored_passwords(local: &Local<'_>, connection: &Connection) -> Result<()> {
    if Restored::read(connection)?.is_none() {
        return Ok(());
    }
    let mut logins = Vec::new();
    for role in logins::first_roles(connection)? {
        logins.extend(citus::password(connection, &role)?.map(|password| (role, password)));
    }
    local.save_passwords(&logins)
}

/// Makes the member's group the coordinator group, and returns a session with its primary. It can be repeated.
pub(crate) fn register(
    options: &ServerOptions,
    member: Session,
    backup_to: Option<&Path>,
) -> Result<Session> {
    super::check_settings(options)?;
    let primary = group::open(member)?;
    let copy = Restored::read(&primary.connection)?;
    copy.iter().try_for_each(|copy| copy.require_role(true))?;
    refuse_worker(&primary.connection)?;
    if let Some(location) = backup_to {
        backups::check(location, &directory::absolute(&options.data_directory)?)?;
    }
    let primary = group::configure(options, primary, 0, backup_to.is_some())?;
    let connection = &primary.connection;
    options.step(
        &format!("make group \"{}\" the coordinator", primary.group),
        || {
            citus::create_extension(connection, &connection.user())?;
            connection.cancelable(|connection| connection.execute("SELECT ha.shard_cluster_create()", &[]))
        },
    )?;
    // A copy has the passwords of the original.
    if copy.is_none() {
        options.step(
            "store the passwords with which Citus logs in to other groups",
            || logins::store_passwords(&primary).map(|lacking| logins::warn_of_lacking(&lacking)),
        )?;
    }
    backups::configure(options, backup_to, connection)?;
    Ok(primary)
}

/// What to run next.
pub(crate) fn advice(primary: &Session) -> Result<String> {
    let (connection, own) = (&primary.connection, primary.node(&primary.name)?);
    let from = [
        ("host", own.host()),
        ("port", own.port()),
        ("user", &connection.user()),
    ];
    let from = shell_word(&connection::with(&Conninfo::default(), &from)?.to_conninfo());
    let command = format!("  pg_ha shard add -D DIR --name NAME --from {from}");
    let groups = shard_directory::read(connection)?;
    if shard_directory::is_isolated(&groups) {
        return Ok(format!(
            "{} Run for each:\n{command}",
            restored::advice(connection)?
        ));
    }
    let workers = citus::nodes(connection)?
        .iter()
        .filter(|node| node.group != 0)
        .count();
    Ok(
        if workers > groups.iter().filter(|group| !group.is_coordinator).count() {
            format!("Adopt each of Citus's workers on its host, with its data directory:\n{command}")
        } else {
            format!("Add a shard group:\n{command}")
        },
    )
}

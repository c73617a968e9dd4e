//! The first member of a shard group: a new server, a Citus worker or a restored copy becomes a group of its own, with
//! the cluster's authority and logins.

use std::path::Path;

use pg_ha_model::sql::quote_identifier;

use super::restored::{self, Restored};
use super::{group, logins};
use crate::cluster::certificates::CertificateKind;
use crate::cluster::local_login::LocalLogin;
use crate::cluster::{citus, node, roles, superuser};
use crate::host::directory::NewDirectory;
use crate::host::hba;
use crate::host::server::Server;
use crate::setup::destination::{self, Destination};
use crate::setup::join;
use crate::setup::local::Local;
use crate::setup::options::ServerOptions;
use crate::setup::preflight;
use crate::setup::source::Source;
use crate::terminal::error::{Error, Result};

/// What the data directory holds.
enum Origin {
    /// Nothing, or what an interrupted run has made.
    New,
    Worker(citus::CitusNode),
    Copy(Restored),
}

/// Makes the server a node. `archives` turns `archive_mode` on.
pub(crate) fn create(
    common: &ServerOptions,
    archives: bool,
    destination: Destination,
    source: &Source,
) -> Result<()> {
    let origin = match &destination.server {
        Some(server) => inspect(common, server, source, destination.is_prepared(common))?,
        None => Origin::New,
    };
    let copy = match &origin {
        Origin::Copy(copy) => Some(copy),
        _ => None,
    };
    restored::check_kind(source, copy)?;
    let local = plan(common, archives, destination, source, &origin)?;
    if copy.is_none() {
        store_own_password(common, source)?;
    }
    let rules = source.admit(&local)?;
    let fill = |directory: &mut NewDirectory| {
        local.initdb(&directory.staging())?;
        source.copy_access_files(&directory.staging())
    };
    local.prepare("create a server", fill, |text| {
        let text = hba::of_further_member(text, &rules);
        match origin {
            Origin::New => hba::with_own_user(&text),
            _ => text,
        }
    })?;
    source.share_passwords(&local)?;
    local.start()?;
    let what = format!(
        "create what is missing of database \"{}\" and the cluster's logins",
        source.database
    );
    common.step(&what, || copy_logins(&local, source))?;
    common.step(&format!("create node \"{}\"", common.name), || {
        let connection = local.server()?.connect(&source.database)?;
        superuser::require(&connection)?;
        if Destination::has_become_node(common, &connection)? {
            return Ok(());
        }
        citus::keep_local(&connection)?;
        let (sql, dsn) = (
            "SELECT ha.node_create($1, $2, region => $3)",
            source.dsn_of(&local)?,
        );
        connection.cancelable(|connection| connection.execute(sql, &[&common.name, &dsn, &common.region]))
    })
}

fn inspect(options: &ServerOptions, server: &Server, source: &Source, is_prepared: bool) -> Result<Origin> {
    if server.data_directory.join("standby.signal").exists() {
        return Err(destination::other_server(server)
            .detail("It holds a standby.")
            .hint("Run \"pg_ha shard add\" on its primary, and then \"pg_ha standby\" here."));
    }
    super::start_citus_server(options, server)?;
    if server.is_running() && roles::has_database(&server.connect("postgres")?, &source.database)? {
        let connection = server.connect(&source.database)?;
        citus::require_available(&connection)?;
        if let Some(copy) = Restored::read(&connection)? {
            return Ok(Origin::Copy(copy));
        }
        let (group, port) = (citus::worker_group(&connection)?, server.port());
        let mut nodes = citus::nodes(source.connection())?.into_iter();
        if let Some(node) = nodes.find(|node| Some(node.group) == group && Some(node.port) == port) {
            return Ok(Origin::Worker(node));
        }
    }
    if is_prepared {
        Ok(Origin::New)
    } else {
        Err(destination::other_server(server).detail(
            "Its server is not a Citus worker of this coordinator, a member of a group, or a restored shard.",
        ))
    }
}

fn plan<'a>(
    common: &'a ServerOptions,
    archives: bool,
    destination: Destination,
    source: &Source,
    origin: &Origin,
) -> Result<Local<'a>> {
    let inherited = source.settings_of_new_group()?;
    let mut local = Local::plan(
        common,
        destination,
        &source.database,
        Some(&source.defaults()),
        Some(source.major),
        inherited.clone(),
    )?;
    citus::require_installed(&local.programs)?;
    preflight::check(&local, &inherited)?;
    local.load_citus(group::connections(source)?);
    if archives {
        local.choose("archive_mode", "on");
    }
    if let Origin::Worker(node) = origin {
        local.default_host(&node.host);
        if (&local.host, local.port) != (&node.host, node.port) {
            let address = node::address(&node.host, &node.port.to_string());
            return Err(Error::new(format!(
                "Citus knows this worker as {address}, not as {}",
                local.address()
            ))
            .hint("Leave --host and --port out."));
        }
    }
    source.check_group_member(&common.name, &local.host, &local.port.to_string())?;
    // Citus makes such a certificate for a server that has none. Its files are in that server's data directory.
    let certificate = source
        .connection()
        .value("SHOW ssl_cert_file", &[])?
        .unwrap_or_default();
    let lacks_files =
        local.destination.server.is_none() && !common.sets("ssl_cert_file") && !common.sets("ssl");
    if source.certificate == CertificateKind::Custom && lacks_files && !Path::new(&certificate).is_absolute()
    {
        return Err(Error::new("cannot give the new server a certificate")
            .detail(format!("The coordinator has its own, \"{certificate}\"."))
            .hint("Run \"pg_ha tls enable --force\" first, or name files with --set ssl_cert_file and ssl_key_file."));
    }
    Ok(local)
}

/// Stores the passwords with which Citus logs in to the new group: as the calling role, and as its own owner.
pub(crate) fn store_own_password(options: &ServerOptions, source: &Source) -> Result<()> {
    let (connection, user) = (source.connection(), source.connection().user());
    if options.dry_run || citus::has_password(connection, &user)? {
        return Ok(());
    }
    logins::warn_of_lacking(&logins::store_passwords(&source.session)?);
    Ok(())
}

fn copy_logins(local: &Local<'_>, source: &Source) -> Result<()> {
    let (here, there) = (local.server()?.connect("postgres")?, source.connection());
    superuser::require(&here)?;
    logins::copy_first_roles(&here, there)?;
    join::copy_logins(local, source)?;
    // The owner needs its rights on the schema "public" in every group.
    let owner = logins::database_owner(there)?;
    let (database, owner) = (quote_identifier(&source.database), quote_identifier(&owner));
    here.execute(&format!("ALTER DATABASE {database} OWNER TO {owner}"), &[])
}

//! `pg_ha init`: the first server of a cluster, new or adopted.

use std::path::PathBuf;

use pg_ha_join::terms::LEVELS;
use pg_ha_model::conninfo::{BINDING, Conninfo, WAIVER};
use pg_ha_model::text::shell_word;

use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::{access, dormancy, roles, superuser};
use crate::host::hba::{self, LINK_ROLE};
use crate::host::server::Server;
use crate::host::settings::{self, Settings};
use crate::host::{container, machine, password};
use crate::setup::destination::{self, Destination};
use crate::setup::local::Local;
use crate::setup::options::{ServerOptions, parse_object_name};
use crate::setup::sharded::coordinator;
use crate::setup::{backups, checksums, member, preflight, roll_call};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Args)]
pub(crate) struct InitOptions {
    #[command(flatten)]
    pub(crate) server: ServerOptions,
    /// The first database that is replicated; it is created if it does not exist
    #[arg(short, long, value_name = "DB", default_value = "postgres", value_parser = parse_object_name)]
    dbname: String,
    /// The application's login role, which owns a new database [default: the database's name]
    #[arg(long, value_name = "ROLE", value_parser = parse_object_name)]
    owner: Option<String>,
    /// Choose yourself which tables and DDL go to groups that join later
    #[arg(long)]
    manual_schema: bool,
    /// The level for groups that join later, if you do not leave it to the first join
    #[arg(long, value_name = "LEVEL", value_parser = LEVELS, conflicts_with = "manual_schema")]
    consistency: Option<String>,
    /// Archive the WAL and take a daily backup into this directory, which all members must share
    #[arg(long, value_name = "DIR")]
    backup_to: Option<PathBuf>,
    /// Make no certificates; nodes then connect in clear text, unless the server has a certificate of its own
    #[arg(long)]
    no_tls: bool,
    /// Do not turn on data checksums for an adopted server
    #[arg(long)]
    no_checksums: bool,
    /// Make the group the coordinator of a sharded cluster; Citus must be installed
    #[arg(long, conflicts_with = "consistency")]
    sharded: bool,
    /// Leave out the settings that only multi-master needs, which slow writes down; the first join restarts the group
    #[arg(long, conflicts_with_all = ["manual_schema", "consistency", "sharded"])]
    failover_only: bool,
    /// Do not listen whether a running group has a member at this address
    #[arg(long)]
    new_cluster: bool,
    /// The superuser's password, in place of PGPASSWORD.
    #[arg(skip)]
    password: Option<String>,
}

pub(crate) fn run(options: &InitOptions) -> Result<()> {
    let common = &options.server;
    let destination = Destination::inspect(common)?;
    if options.sharded && destination.has_node(common)? {
        if let Some(advice) = shard_group(options, &destination)? {
            say!("\n{advice}");
        }
        return Ok(());
    }
    let finished = destination.resume_member(common, |server, connection| {
        // A crash during the last step can leave the identity without the node.
        let is_node = destination::member_has_node(&connection)?;
        if is_node {
            configure(options, server, &connection)?;
            member::show(server, connection)?;
        }
        Ok(is_node)
    })?;
    if finished.unwrap_or(destination.is_member) {
        return Ok(());
    }
    refuse_standby(&destination)?;
    if !options.sharded {
        coordinator::refuse_sharded_data(&destination)?;
        check_database(options, &destination)?;
    }
    let mut local = Local::plan(
        common,
        destination,
        &options.dbname,
        None,
        None,
        Settings::default(),
    )?;
    local.locks = Some(settings::least_locks(local.programs.major));
    local.is_failover_only = options.failover_only;
    let has_workers = options.sharded && coordinator::plan(&mut local, &options.dbname)?;
    if let Some(location) = &options.backup_to {
        backups::check(location, &local.destination.path)?;
        backups::check_archiver(location, &local)?;
        local.choose("archive_mode", "on");
    }
    // Citus's workers have no certificates from the authority until they are adopted, so it could not verify them.
    if !options.no_tls && !has_workers && !local.has_own_tls() {
        use_new_authority(&mut local)?;
    }
    preflight::check(&local, &Settings::default())?;
    let requires_tls = local.has_tls() && !has_workers;
    let networks = hba::first_networks(&local.host, &common.allow)?;
    let listener = (!options.new_cluster).then(|| roll_call::begin(&local));
    let listener = listener.transpose()?.flatten();
    local.prepare(
        "create a server",
        |directory| {
            local.initdb(&directory.staging())?;
            listener.map_or(Ok(()), roll_call::Listener::require_silence)
        },
        |text| {
            let text = match std::env::var_os(container::SETTINGS_VARIABLE) {
                Some(_) => hba::with_founders_lines_marked(text),
                None => text.to_owned(),
            };
            hba::of_first_member(&text, &options.dbname, &networks, requires_tls)
        },
    )?;
    if !options.no_checksums {
        checksums::enable_if_quick(&local)?;
    }
    local.start()?;
    let what = format!(
        "create what is missing of database \"{}\", its owner and the superuser's password",
        options.dbname
    );
    common.step(&what, || create_logins(options, &local))?;
    let what = format!(
        "create node \"{}\", open to {}",
        common.name,
        hba::list(&networks)
    );
    common.step(&what, || create_node(options, &local, requires_tls))?;
    if common.dry_run {
        if options.sharded {
            common.step("make its group the coordinator", || Ok(()))?;
        }
        return options
            .backup_to
            .as_ref()
            .map_or(Ok(()), |_| common.step("schedule daily backups", || Ok(())));
    }
    let server = local.server()?;
    let connection = server.connect(&options.dbname)?;
    let advice = advice(&local, &connection)?;
    if options.sharded {
        coordinator::save_restored_passwords(&local, &connection)?;
        let next = shard_group(options, &Destination::inspect(common)?)?;
        say!("\n{advice}\n{}", next.unwrap_or_default());
        return Ok(());
    }
    configure(options, &server, &connection)?;
    member::show(&server, connection)?;
    say!("\n{advice}");
    Ok(())
}

/// Makes a restored server the first member of a group. Its pages stay as they are, since it goes on with its backups.
pub(crate) fn adopt_restored(server: ServerOptions, database: &str, manual_schema: bool) -> Result<()> {
    run(&InitOptions {
        manual_schema,
        no_checksums: true,
        ..new_cluster(server, database)
    })
}

/// Makes the first member for `pg_ha up`, which has listened for the roll call.
pub(crate) fn found(server: ServerOptions, database: &str, password: Option<String>) -> Result<()> {
    run(&InitOptions {
        password,
        ..new_cluster(server, database)
    })
}

fn new_cluster(server: ServerOptions, database: &str) -> InitOptions {
    InitOptions {
        server,
        dbname: database.to_owned(),
        owner: None,
        manual_schema: false,
        consistency: None,
        backup_to: None,
        no_tls: false,
        no_checksums: false,
        sharded: false,
        failover_only: false,
        new_cluster: true,
        password: None,
    }
}

/// Always a new one: nobody trusts that of an interrupted run yet, and any other is another cluster's.
fn use_new_authority(local: &mut Local<'_>) -> Result<()> {
    let server = local.destination.server.as_ref();
    if let Some(server) = server.filter(|server| server.is_running()) {
        superuser::check_password(&server.connect("postgres")?)?;
    }
    local.use_authority(certificates::new_authority()?.into())
}

fn refuse_standby(destination: &Destination) -> Result<()> {
    if !destination.path.join("standby.signal").exists() {
        return Ok(());
    }
    Err(Error::new(format!(
        "the server in \"{}\" is a standby",
        destination.path.display()
    ))
    .hint("Run \"pg_ha init\" on its primary, and then \"pg_ha standby\" here."))
}

/// Makes the group of a server that is a member the coordinator group. Returns what to run next, except in a dry run.
fn shard_group(options: &InitOptions, destination: &Destination) -> Result<Option<String>> {
    let common = &options.server;
    let Some((_, member)) = destination.open_member(common)? else {
        common.step("start the server, and make its group the coordinator", || Ok(()))?;
        return Ok(None);
    };
    let primary = coordinator::register(common, member, options.backup_to.as_deref())?;
    if common.dry_run {
        return Ok(None);
    }
    member::show_session(&primary)?;
    coordinator::advice(&primary).map(Some)
}

/// What follows the creation of the node. It can be repeated, also when the node has become a standby.
fn configure(options: &InitOptions, server: &Server, connection: &Connection) -> Result<()> {
    if !connection.exists("SELECT WHERE pg_is_in_recovery()", &[])? {
        return configure_primary(options, connection);
    }
    let has_level = "SELECT FROM ha.schema_state WHERE $1::text = ha.consistency() AND has_level";
    let is_missing = options.consistency.is_some()
        && !connection.exists(has_level, &[&options.consistency])?
        || options.backup_to.is_some() && !backups::are_configured(connection)?;
    if !is_missing {
        return Ok(());
    }
    let mut session = destination::local_session(server, connection.again_with(&[])?)?;
    destination::await_primary(&mut session)?;
    configure_primary(options, &session.into_primary()?.connection)
}

fn configure_primary(options: &InitOptions, connection: &Connection) -> Result<()> {
    if let Some(level) = &options.consistency {
        connection.execute("SELECT ha.set_consistency($1)", &[level])?;
    }
    backups::configure(&options.server, options.backup_to.as_deref(), connection)
}

/// Catches a forgotten `--dbname` on a server that is in use, before the restart.
fn check_database(options: &InitOptions, destination: &Destination) -> Result<()> {
    let Some(server) = destination.server.as_ref().filter(|server| server.is_running()) else {
        return Ok(());
    };
    let sql = "SELECT string_agg(quote_ident(datname), ', ' ORDER BY datname) FROM pg_database \
                WHERE NOT datistemplate AND datname <> 'postgres' HAVING NOT bool_or(datname = $1)";
    if let Some(others) = server.connect("postgres")?.value(sql, &[&options.dbname])? {
        output::warn(&format!(
            "the cluster's database will be \"{}\"; standbys get all databases, but other groups will not get {others} \
             unless you run \"pg_ha database add\"",
            options.dbname
        ));
    }
    Ok(())
}

/// Creates the database, its owner and the superuser's password. Each password is saved before it is set, so an
/// interruption cannot leave one that nobody knows.
fn create_logins(options: &InitOptions, local: &Local<'_>) -> Result<()> {
    let connection = local.server()?.connect("postgres")?;
    superuser::require(&connection)?;
    access::admit_md5_passwords(&connection)?;
    let put = |role: &str, password: String| {
        local.save_passwords(&[(role.to_owned(), password.clone())])?;
        roles::put(
            &connection,
            role,
            "",
            Some(&connection.verifier(role, &password)?),
        )
    };
    let superuser = connection.user();
    if let Some(verifier) = roles::verifier(&connection, &superuser)? {
        // A restored server's password may be saved for another name of this host, or for a former member. Commands take
        // the password for all members from the entry of their own.
        let mut saved = password::saved_for_port(&local.port.to_string()).into_iter();
        if let Some(entry) =
            saved.find(|it| it.role == superuser && roles::fits(Some(&verifier), &it.password))
        {
            local.save_passwords(&[(superuser, entry.password)])?;
        }
    } else {
        let given = options.password.clone();
        let given = given
            .or(std::env::var("PGPASSWORD").ok())
            .filter(|password| !password.is_empty());
        if given
            .as_ref()
            .is_some_and(|password| password.contains(['\n', '\r']))
        {
            return Err(Error::new("PGPASSWORD cannot contain a line break"));
        }
        put(&superuser, given.map_or_else(password::generate, Ok)?)?;
    }
    let has_database = roles::has_database(&connection, &options.dbname)?;
    let owner = options
        .owner
        .as_ref()
        .or((!has_database).then_some(&options.dbname));
    let Some(owner) = owner else {
        return Ok(());
    };
    if !roles::exists(&connection, owner)? {
        let password = password::generate()?;
        password::save_for_routers(&local.router_ports()?, owner, &password)?;
        put(owner, password)?;
    }
    if has_database {
        Ok(())
    } else {
        roles::create_database(&connection, &options.dbname, owner, "")
    }
}

fn create_node(options: &InitOptions, local: &Local<'_>, requires_tls: bool) -> Result<()> {
    let connection = local.server()?.connect(&options.dbname)?;
    superuser::require(&connection)?;
    if Destination::has_become_node(&options.server, &connection)? {
        return Ok(());
    }
    // Only the state directories keep this password. The command gets it from a node.
    let password = password::generate()?;
    roles::put_link(
        &connection,
        LINK_ROLE,
        Some(&connection.verifier(LINK_ROLE, &password)?),
    )?;
    let dsn = [
        ("host", local.host.as_str()),
        ("port", &local.port.to_string()),
        ("dbname", &options.dbname),
        ("user", LINK_ROLE),
        ("password", &password),
    ];
    let protection: &[_] = if local.has_authority() {
        &[("sslmode", "verify-full")]
    } else if requires_tls {
        &BINDING
    } else {
        &[]
    };
    let dsn = connection::with(&Conninfo::default(), &[&dsn, protection].concat())?.to_conninfo();
    let (name, region) = (&options.server.name, &options.server.region);
    connection.cancelable(|connection| {
        if options.manual_schema || options.sharded {
            connection.execute(
                "SELECT ha.node_create($1, $2, region => $3)",
                &[name, &dsn, region],
            )
        } else {
            dormancy::create_cluster(connection, name, &dsn, region.as_deref())
        }
    })
}

/// How to connect, and what to run next.
fn advice(local: &Local<'_>, connection: &Connection) -> Result<String> {
    let owner = "SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = current_database()";
    let owner = connection.value(owner, &[])?.unwrap_or_default();
    let dsn = |settings: &[(&str, &str)]| -> Result<String> {
        Ok(shell_word(
            &connection::with(&Conninfo::default(), settings)?.to_conninfo(),
        ))
    };
    let (client_port, port) = (local.client_port()?.to_string(), local.port.to_string());
    let database = connection.database();
    let client = dsn(&[
        ("host", &local.host),
        ("port", &client_port),
        ("dbname", &database),
        ("user", &owner),
    ])?;
    let kind = certificates::kind(connection)?;
    let superuser = connection.user();
    let mut from = vec![
        ("host", local.host.as_str()),
        ("port", &port),
        ("user", &superuser),
    ];
    if kind == CertificateKind::None && !machine::is_loopback(&local.host) {
        from.push(WAIVER);
    }
    let from = dsn(&from)?;
    let place = if machine::is_loopback(&local.host) {
        format!(
            "Only this machine can reach the cluster, because its --host is {}. Add a standby:\n  \
         pg_ha standby -D DIR --name NAME --port {} --from {from}",
            local.host,
            local.port.saturating_add(10)
        )
    } else {
        format!("Add a standby on another host:\n  pg_ha standby -D DIR --name NAME --from {from}")
    };
    let passwords = if password::saved_for(&local.host, &port).is_empty() {
        "The roles keep the passwords that they had.".to_owned()
    } else {
        format!("Generated passwords are in {}.", password::file().display())
    };
    let root = local.tls_files().root_file();
    let tls = match kind {
        CertificateKind::Managed => format!("Clients can verify the members with the root certificate {}.", root.display()),
        CertificateKind::Custom => "The server keeps its certificate, which nodes do not verify. For certificates that they do: pg_ha tls enable --force".to_owned(),
        CertificateKind::None => "Connections are not encrypted. To change that: pg_ha tls enable".to_owned(),
    };
    Ok(format!(
        "Applications connect with:\n  psql {client}\n{passwords}\n{tls}\n{place}"
    ))
}

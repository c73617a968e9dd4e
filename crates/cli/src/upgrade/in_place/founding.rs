//! The founding of the new group, on the upgraded primary and before any client can reach it.
//!
//! The catalog still describes the node, so it recovers its identity as after the loss of its state directory. Its id, its
//! schema mode and its dormancy therefore stay as they were. An interrupted founding begins again.

use std::path::Path;
use std::time::Duration;

use pg_ha_backup_policy::config::Config;
use pg_ha_failover::{start_delay, strictness};
use pg_ha_host::server::LockLine;
use pg_ha_model::Conninfo;
use pg_ha_model::sql::quote_identifier;
use pg_ha_model::text::shell_word;

use super::journal::{Journal, Workspace};
use super::layout::Side;
use super::{configuration, description, files, pg_upgrade};
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::superuser;
use crate::host::programs::{self, Programs};
use crate::host::server::Server;
use crate::setup::destination;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;
use crate::terminal::stall::SILENT_LIMIT;

/// How long the controller and the supervisor may take to act on a change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const STRICT: &str = strictness::SETTING.name;

pub(super) fn run(workspace: &Workspace, journal: &Journal) -> Result<()> {
    let layout = &journal.layout;
    layout.stop(Side::New)?;
    configuration::reset_state(journal)?;
    // With the slots of an earlier attempt, the server would take itself for a member that has lost its state.
    let slots = files::list(&layout.data(Side::New).join("pg_replslot"))?;
    slots.iter().try_for_each(|slot| files::remove(slot))?;
    let first = start_privately(workspace, journal)?;
    for name in connectable(&first)? {
        let database = first.in_database(&name)?;
        superuser::require(&database)?;
        database.execute("SET ha.replicate_ddl = off", &[])?;
        let repaired = database.execute(include_str!("catalog.sql"), &[]);
        repaired.map_err(|error| error.within(&format!("database \"{name}\"")))?;
    }
    first.execute("SELECT ha.rejoin($1)", &[&journal.identity.name])?;
    settle(
        &first,
        "SELECT FROM ha.status WHERE is_local AND epoch IS NOT NULL",
    )?;
    settle(&first, "SELECT FROM ha.status_databases WHERE is_first")?;
    for name in journal.databases.iter().skip(1) {
        let database = first.in_database(name)?;
        superuser::require(&database)?;
        database.execute("SELECT ha.rejoin()", &[])?;
    }
    // The settings about regions decide who votes, so they precede the members.
    set_options(journal, &first)?;
    register_standbys(journal, &first)?;
    let is_strict = journal.description.is_strict();
    analyze(&layout.new.programs(), &first, !is_strict);
    // Last, since no commit would end after "on". With "auto", the standbys count although they have not streamed from here.
    let value = journal.description.settings.get(STRICT);
    let value = value.map_or(strictness::AUTO, String::as_str);
    first.execute("SELECT ha.config_set($1, $2)", &[&STRICT, &value])?;
    drop(first);
    layout.stop(Side::New)
}

/// Starts the new server with rules that admit no client, and connects to its first database.
fn start_privately(workspace: &Workspace, journal: &Journal) -> Result<Connection> {
    let (server, log) = (
        journal.layout.server(Side::New),
        workspace.path.join("server.log"),
    );
    let socket = workspace.path.to_string_lossy();
    let options = format!(
        "{} -c {}",
        pg_upgrade::private_options(workspace, &journal.layout, Side::New),
        shell_word(&format!("unix_socket_directories={}", quote_identifier(&socket)))
    );
    let mut pg_ctl = server.programs.command("pg_ctl");
    pg_ctl.args([
        "start",
        "--silent",
        "--timeout",
        &SILENT_LIMIT.as_secs().to_string(),
    ]);
    pg_ctl.args(["--options", &options]).arg("--log").arg(&log);
    programs::run(pg_ctl.arg("-D").arg(&server.data_directory)).map_err(|_| {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let lines = Vec::from_iter(text.lines());
        Error::new("could not start the upgraded server")
            .detail(lines[lines.len().saturating_sub(8)..].join("\n"))
    })?;
    let parameters = [
        ("host", &*socket),
        ("hostaddr", ""),
        ("port", &server.lock_line(LockLine::Port).unwrap_or_default()),
        ("dbname", &journal.identity.database),
        ("user", &journal.owner),
        ("channel_binding", "disable"),
        ("target_session_attrs", "any"),
    ];
    let connection = Connection::open(&connection::with(&Conninfo::default(), &parameters)?)?;
    superuser::require(&connection).map(|()| connection)
}

/// The databases that accept connections.
pub(super) fn connectable(connection: &Connection) -> Result<Vec<String>> {
    let sql = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";
    let rows = connection.query(sql, &[])?;
    Ok(rows.iter().map(|row| row.text("datname").to_owned()).collect())
}

/// Waits until a query has a row.
fn settle(connection: &Connection, sql: &str) -> Result<()> {
    let has_row = || Ok(connection.exists(sql, &[])?.then_some(()));
    Poll::within(SETTLE_TIMEOUT)
        .showing("the new group")
        .until(has_row)?
        .ok_or_else(|| {
            Error::new("the new group has not come up").detail(format!("This has no result: {sql}"))
        })
}

fn set_options(journal: &Journal, primary: &Connection) -> Result<()> {
    let mut settings = journal.description.settings.clone();
    settings.remove(STRICT);
    // No other region of this group can have taken over before its first start.
    settings.insert(start_delay::SETTING.name.to_owned(), "0".to_owned());
    let set =
        |(name, value): (&String, &String)| primary.execute("SELECT ha.config_set($1, $2)", &[name, value]);
    // The lease and the heartbeat limit each other, so one may have to follow the other.
    let rejected = Vec::from_iter(settings.iter().filter(|setting| set(*setting).is_err()));
    rejected.into_iter().try_for_each(set)?;
    if journal.description.is_paused {
        primary.execute("SELECT ha.pause()", &[])
    } else {
        Ok(())
    }
}

fn register_standbys(journal: &Journal, primary: &Connection) -> Result<()> {
    // The warnings are about members that a forced promotion has left behind.
    primary.execute("SET client_min_messages = error", &[])?;
    primary.execute(include_str!("standbys.sql"), &[])?;
    let count = journal.description.standbys(&journal.identity.name).count() + 1;
    settle(
        primary,
        &format!("SELECT WHERE jsonb_array_length(ha.router_topology() -> 'members') = {count}"),
    )?;
    let sql = "SELECT ha.node_set(node_name, key, value, force => true) \
                 FROM ha.node_catalog, jsonb_each_text(options || jsonb_build_object('priority', priority)) \
                WHERE kind <> 'former'";
    primary.execute(sql, &[])
}

/// Waits until the new server is the primary after its first start, and gives the group the setting that would have
/// delayed that.
pub(super) fn open(journal: &Journal, primary: &Connection) -> Result<()> {
    let states = if journal.description.is_strict() {
        "'running', 'fenced'"
    } else {
        "'running'"
    };
    settle(
        primary,
        &format!("SELECT FROM ha.status WHERE role = 'primary' AND state IN ({states})"),
    )?;
    let setting = start_delay::SETTING;
    let value = journal.description.settings.get(setting.name);
    let value = value.map_or(setting.default, String::as_str);
    primary.execute("SELECT ha.config_set($1, $2)", &[&setting.name, &value])
}

/// Computes the statistics of all databases; `roughly` only those that are missing, from few rows. A failure, as of a
/// user's function in an index, is no reason to keep the clients out.
pub(super) fn analyze(programs: &Programs, server: &Connection, roughly: bool) {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    let mut command = programs.command("vacuumdb");
    command.args([
        "--all",
        "--analyze-only",
        "--no-password",
        "--jobs",
        &jobs.to_string(),
    ]);
    command.args([
        "--host",
        &server.host(),
        "--port",
        &server.port(),
        "--username",
        &server.user(),
    ]);
    command.envs(server.password().map(|password| ("PGPASSWORD", password)));
    let mut options = String::from(
        "-c role=none -c statement_timeout=0 -c idle_session_timeout=0 -c local_preload_libraries= \
         -c default_transaction_read_only=off -c vacuum_cost_delay=0",
    );
    if roughly {
        options.push_str(" -c default_statistics_target=10");
        command.args((programs.major >= 18).then_some("--missing-stats-only"));
    }
    if let Err(error) = programs::run(command.env("PGOPTIONS", options)) {
        output::warn(&format!(
            "could not compute all statistics; run \"vacuumdb --all --analyze-only\" on the primary\n    {}",
            error.detail.unwrap_or(error.message)
        ));
    }
}

/// A connection to the new group's primary, which has been this host's server until a moment ago.
pub(super) fn present_primary(server: &Server, database: &str) -> Result<Connection> {
    let connection = server.connect(database)?;
    let mut session = destination::local_session(server, connection)?;
    destination::await_primary(&mut session)?;
    let connection = session.into_primary()?.connection;
    superuser::require(&connection).map(|()| connection)
}

/// Gives the new group the old one's schedules and retention, in another location.
pub(super) fn configure_backups(old: &Config, location: &str, primary: &Connection) -> Result<()> {
    let mut repository = old.repository.clone();
    location.clone_into(&mut repository.location);
    if description::is_directory(&repository) {
        files::create_directory(Path::new(location), 0o700)?;
    }
    let sql = "SELECT ha.backup_configure($1, $2, schedule => $3, retention => $4::interval, verify_schedule => $5, \
                                          key_file => $6)";
    let (driver, retention) = (
        repository.driver.name(),
        format!("{} microseconds", old.retention),
    );
    primary.execute(
        sql,
        &[
            &driver,
            &location,
            &old.schedule,
            &retention,
            &old.verify_schedule,
            &repository.key_file,
        ],
    )
}

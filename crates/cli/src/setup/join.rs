//! `pg_ha join` and `pg_ha witness`: a server with a data directory of its own, which shares the cluster's logins.

use std::path::Path;
use std::time::{Duration, Instant};

use super::local::{self, Destination, Local};
use super::source::Source;
use super::{MemberOptions, database, roles, standby};
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::output::{self, Progress};
use crate::session::POLL_INTERVAL;
use crate::settings::Settings;
use crate::{debian, hba, shard};

/// How long a failed join may stay so. Its step is tried again every ten seconds, and the cause may have been fixed just
/// now.
const RETRY_TIME: Duration = Duration::from_secs(15);

pub(crate) fn witness(options: &MemberOptions) -> Result<()> {
    let common = &options.server;
    let destination = Destination::inspect(common)?;
    if destination.is_member {
        return standby::resume(&destination, options);
    }
    let mut source = Source::open(&options.from)?;
    // A witness is small, and has no clients. It needs only what pg_hba.conf relies on.
    let mut inherited = source.settings(true)?;
    inherited.retain(|name| {
        name.starts_with("ssl") || ["fsync", "unix_socket_directories", "ha.http"].contains(&name)
    });
    inherited.set("ha.router", "off");
    inherited.set("shared_buffers", "16MB");
    let (local, registered) = create_server(options, destination, &source, inherited)?;
    if registered {
        source.readmit(&local)?;
    } else {
        common.step(
            &format!(
                "add witness \"{}\" to group \"{}\"",
                common.name, source.session.group
            ),
            || {
                let sql = "SELECT ha.witness_create($1, $2, $3)";
                source
                    .connection()
                    .execute(sql, &[&common.name, &source.dsn_of(&local)?, &common.region])
            },
        )?;
    }
    common.step("wait until it votes", || {
        standby::wait_for_member(&mut source.session, &common.name)
    })?;
    if common.dry_run {
        return Ok(());
    }
    standby::show_group(&source.session, &local.server()?)
}

pub(crate) fn join(options: &MemberOptions) -> Result<()> {
    let common = &options.server;
    let destination = Destination::inspect(common)?;
    if destination.is_member {
        destination.resume_member(common, |server, connection| {
            common.step("wait until the join is complete", || wait_for_join(&connection))?;
            match Source::open(&options.from) {
                Ok(source) => {
                    join_further_databases(options, &source, || server.connect(&connection.database()))?
                }
                Err(error) => output::warn(&format!(
                    "could not ask the cluster for further databases: {}",
                    error.message
                )),
            }
            local::show(server, connection)
        })?;
        return Ok(());
    }
    let source = Source::open(&options.from)?;
    let hint = "Add a group with \"pg_ha shard add\", or a member with \"pg_ha standby\".";
    shard::refuse(&source.session, "join a multi-master group", hint)?;
    let inherited = source.settings_of_new_group()?;
    let (local, _) = create_server(options, destination, &source, inherited)?;
    common.step(
        &format!("join through \"{}\" and copy the database", source.node.name),
        || {
            let connection = local.server()?.connect(&source.database)?;
            roles::require_superuser(&connection)?;
            let (existing, own) = (source.link.to_conninfo(), source.dsn_of(&local)?);
            if !roles::is_node(&connection)? {
                let sql = "SELECT ha.node_join($1, $2, $3, $4)";
                connection.cancelable(|connection| {
                    connection.execute(sql, &[&existing, &common.name, &own, &common.region])
                })?;
            }
            wait_for_join(&connection)
        },
    )?;
    join_further_databases(options, &source, || local.server()?.connect(&source.database))?;
    if common.dry_run {
        return Ok(());
    }
    let server = local.server()?;
    local::show(&server, server.connect(&source.database)?)
}

/// Copies the further databases, one after the other: a new slot waits for every running transaction of the server, and
/// a copy is one.
fn join_further_databases(
    options: &MemberOptions,
    source: &Source,
    connect: impl Fn() -> Result<Connection>,
) -> Result<()> {
    for name in source.session.databases().iter().skip(1) {
        let join = || {
            let first = connect()?;
            roles::require_superuser(&first)?;
            database::join(&first, &source.connection().in_database(name)?)
        };
        let step = options.server.step(&format!("copy database \"{name}\""), join);
        step.map_err(|error| error.within(&format!("database \"{name}\"")))?;
    }
    Ok(())
}

/// Creates and starts the server, up to the point where it can be registered. Also returns whether it is already.
fn create_server<'a>(
    options: &'a MemberOptions,
    destination: Destination,
    source: &Source,
    inherited: Settings,
) -> Result<(Local<'a>, bool)> {
    let common = &options.server;
    if let Some(server) = destination
        .server
        .as_ref()
        .filter(|_| !destination.is_prepared(common))
    {
        return Err(standby::other_server(server).detail("It holds another PostgreSQL server."));
    }
    // Another major version works too, but only if the user asks for it.
    let major = (common.bindir.is_none() && debian::DebianCluster::major_in(&destination.path).is_none())
        .then_some(source.major);
    let mut local = Local::plan(
        common,
        destination,
        &source.database,
        Some(source),
        major,
        inherited,
    )?;
    local.locks = Some(crate::settings::LOCKS);
    let registered = source.check_newcomer(&local, false)?;
    let networks = source.admit(&local)?;
    let fill = |staging: &Path| {
        local.initdb(staging)?;
        source.copy_access_files(staging)
    };
    local.prepare("create a server", fill, |text| {
        // The cluster's rules need not admit this host's user.
        hba::with_own_user(&hba::with_networks(text, &source.database, &networks))
    })?;
    source.share_passwords(&local)?;
    local.start()?;
    common.step(
        &format!("create database \"{}\" and the cluster's logins", source.database),
        || copy_logins(&local, source),
    )?;
    Ok((local, registered))
}

/// Creates the superuser, the link role and the database as the cluster has them.
pub(super) fn copy_logins(local: &Local<'_>, source: &Source) -> Result<()> {
    // The last statement of an interrupted run may have committed after this run looked.
    if Destination::inspect(local.options)?.is_member {
        return Ok(());
    }
    let server = local.server()?;
    let (here, there) = (server.connect("postgres")?, source.connection());
    roles::require_superuser(&here)?;
    let verifier = |role: &str| roles::verifier(there, role);
    roles::put(
        &here,
        &there.user(),
        "SUPERUSER",
        verifier(&there.user())?.as_deref(),
    )?;
    roles::create_database_like(&here, there)?;
    let here = server.connect(&source.database)?;
    roles::require_superuser(&here)?;
    let link = source
        .link
        .get("user")
        .map_or_else(|| there.user(), str::to_owned);
    roles::put_link(&here, &link, verifier(&link)?.as_deref())
}

pub(super) fn wait_for_join(connection: &Connection) -> Result<()> {
    // A group joins under the name of the node that created it.
    let sql = "SELECT n.node_name FROM ha.nodes n JOIN ha.node_info() USING (group_name) WHERE kind IN ('data', 'former')";
    let name = connection.value(sql, &[])?;
    let mut progress = Progress::new("joining");
    let (started, mut reported) = (Instant::now(), String::new());
    loop {
        let rows = connection.query("SELECT * FROM ha.status_join WHERE node_name = $1", &[&name])?;
        let Some(row) = rows.iter().next().filter(|row| row.text("state") != "ready") else {
            progress.finish();
            return show_comparison(connection);
        };
        let error = row.text("last_error");
        let retrying = row.text("state") == "failed" && started.elapsed() < RETRY_TIME;
        if !retrying && !["waiting", "joining"].contains(&row.text("state")) {
            return Err(Error::new(format!(
                "could not join the cluster: the state is \"{}\"",
                row.text("state")
            ))
            .detail(error)
            .hint(
                "The server keeps trying. Fix the cause and run this command again, or give up with SELECT ha.node_join_cancel().",
            ));
        }
        if !error.is_empty() && error != reported {
            output::warn(&format!("retrying after: {error}"));
            error.clone_into(&mut reported);
        }
        let mut detail = row.text("step").to_owned();
        if let (Some(done), Some(total)) = (row.get("tables_done"), row.get("tables_total")) {
            detail.push_str(&format!(", {done} of {total} tables"));
        }
        let mut percent = row.get("percent").map(str::to_owned);
        if row.text("step") == "compare" {
            let sql =
                "SELECT tables_done, tables_total, percent FROM ha.status_compare WHERE purpose = 'join'";
            for row in connection.query(sql, &[])?.iter() {
                detail = format!(
                    "compare, {} of {} tables",
                    row.text("tables_done"),
                    row.text("tables_total")
                );
                percent = row.get("percent").map(str::to_owned);
            }
        }
        progress.update(percent.and_then(|percent| percent.parse().ok()), &detail);
        std::thread::sleep((started.elapsed() / 20).clamp(POLL_INTERVAL, Duration::from_secs(1)));
    }
}

/// Says what the join's comparison has found.
fn show_comparison(connection: &Connection) -> Result<()> {
    let sql = "SELECT severity, message FROM ha.events \
                WHERE kind = 'compare' AND coalesce(details ->> 'database' = current_database(), true) \
                ORDER BY at DESC LIMIT 1";
    for row in connection.query(sql, &[])?.iter() {
        let message = output::printable(row.text("message"));
        match row.text("severity") {
            "info" => output::step(&format!("  {message}")),
            _ => output::warn(&format!(
                "{message}\n    See \"pg_ha diff\" and \"pg_ha repair\"."
            )),
        }
    }
    Ok(())
}

//! The steps of a join: a server with a data directory of its own and the cluster's logins, and the copy of a database.

use std::time::{Duration, Instant};

use pg_ha_join::terms::Wish;
use pg_ha_model::marker;

use super::destination::{self, Destination};
use super::local::Local;
use super::options::{MemberOptions, ServerOptions};
use super::preflight;
use super::source::Source;
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::{node, roles, superuser};
use crate::host::directory::NewDirectory;
use crate::host::programs::Programs;
use crate::host::settings::{self, Settings};
use crate::host::{hba, programs};
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};
use crate::terminal::poll::Poll;
use crate::terminal::stall::Stall;

/// How long a failed join may stay so. Its step is tried again every ten seconds, and the cause may have been fixed just
/// now.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// The source's major version. Another works too, but only if the user asks for it.
fn wanted_major(options: &ServerOptions, destination: &Destination, source: &Source) -> Option<u32> {
    (options.bindir.is_none() && programs::major_in(&destination.path).is_none()).then_some(source.major)
}

/// The programs that [`create_server`] will use.
pub(crate) fn programs(
    options: &ServerOptions,
    destination: &Destination,
    source: &Source,
) -> Result<Programs> {
    Local::programs(options, destination, wanted_major(options, destination, source))
}

/// Creates and starts the server, up to the point where it can be registered. Also returns whether it is already.
pub(crate) fn create_server<'a>(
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
        return Err(destination::other_server(server).detail("It holds another PostgreSQL server."));
    }
    let major = wanted_major(common, &destination, source);
    let mut local = Local::plan(
        common,
        destination,
        &source.database,
        Some(&source.defaults()),
        major,
        inherited.clone(),
    )?;
    local.locks = Some(settings::least_locks(local.programs.major));
    let registered = source.check_newcomer(&local, false)?;
    // The dry run of a major upgrade has a rehearsal, which names every setting that the new version rejects.
    if !(common.dry_run && local.programs.major != source.major) {
        preflight::check(&local, &inherited)?;
    }
    let rules = source.admit(&local)?;
    let fill = |directory: &mut NewDirectory| {
        local.initdb(&directory.staging())?;
        source.copy_access_files(&directory.staging())
    };
    local.prepare("create a server", fill, |text| {
        // The cluster's rules need not admit this host's user.
        hba::with_own_user(&hba::of_further_member(text, &rules))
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
    superuser::require(&here)?;
    let verifier = |role: &str| roles::verifier(there, role);
    // The join leaves an existing role as it is.
    let sql = "SELECT concat_ws(' ', 'SUPERUSER', CASE WHEN rolcreatedb THEN 'CREATEDB' END, \
                      CASE WHEN rolcreaterole THEN 'CREATEROLE' END, CASE WHEN rolreplication THEN 'REPLICATION' END, \
                      CASE WHEN rolbypassrls THEN 'BYPASSRLS' END) FROM pg_roles WHERE rolname = session_user";
    roles::put(
        &here,
        &there.user(),
        &there.value(sql, &[])?.unwrap_or_default(),
        verifier(&there.user())?.as_deref(),
    )?;
    roles::create_database_like(&here, there)?;
    let here = server.connect(&source.database)?;
    superuser::require(&here)?;
    let link = source
        .link
        .get("user")
        .map_or_else(|| there.user(), str::to_owned);
    roles::put_link(&here, &link, verifier(&link)?.as_deref())
}

/// Calls `ha.node_join()`. Its first arguments are the source's DSN, and the new node's name and DSN.
pub(crate) fn begin(
    connection: &Connection,
    [existing, name, own]: [&str; 3],
    region: Option<&str>,
    wish: &Wish,
) -> Result<()> {
    connection.cancelable(|connection| {
        connection.execute(
            "SELECT ha.node_join($1, $2, $3, $4, $5, $6)",
            &[&existing, &name, &own, &region, &wish.consistency, &wish.unlogged],
        )
    })
}

pub(crate) fn wait_for_join(connection: &Connection) -> Result<()> {
    // A group joins under the name of the node that created it.
    let sql = "SELECT n.node_name FROM ha.nodes n JOIN ha.node_info() USING (group_name) WHERE kind IN ('data', 'former')";
    let (name, database) = (connection.value(sql, &[])?, connection.database());
    let (mut progress, mut stall) = (Progress::new("joining"), Stall::default());
    let (started, mut reported) = (Instant::now(), String::new());
    let mut poll = Poll::of_long_work();
    loop {
        let rows = connection.query("SELECT * FROM ha.status_join WHERE node_name = $1", &[&name])?;
        let Some(row) = rows.iter().next().filter(|row| row.text("state") != "ready") else {
            progress.finish();
            show_omissions(connection)?;
            return show_comparison(connection);
        };
        if row.text("state") == "parted" {
            return Err(Error::new("cannot join the cluster with a database that was parted from it")
                .hint("Join with a new data directory. To use this one on its own, call ha.node_accept_writes()."));
        }
        let error = row.text("last_error");
        if error.contains(marker::JOIN_ENDED) {
            return Err(Error::new("the cluster has ended the join")
                .detail(error)
                .hint(format!(
                    "Run SELECT ha.node_join_cancel() in database \"{database}\" on this server, and then this command again."
                )));
        }
        let retrying = row.text("state") == "failed" && started.elapsed() < RETRY_TIME;
        if !retrying && !["waiting", "joining"].contains(&row.text("state")) {
            return Err(Error::new(format!(
                "could not join the cluster: the state is \"{}\"",
                row.text("state")
            ))
            .detail(error)
            .hint(format!(
                "The server keeps trying. Fix the cause and run this command again, or give up with SELECT ha.node_join_cancel() \
                 in database \"{database}\" on this server. Once rows are being copied, DDL in the cluster waits for the join, \
                 so cancel first if the fix needs DDL. The cluster ends a failed join after ha.join_timeout."
            )));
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
        if stall.is_too_long(&format!("{detail} {percent:?}"), !error.is_empty()) {
            let state = row.text("state");
            return Err(Error::new(format!(
                "the join does not advance: it is {state}, at step \"{detail}\""
            ))
            .detail(error)
            .hint("The server keeps trying. See \"pg_ha doctor\", and run this command again."));
        }
        progress.update(percent.and_then(|percent| percent.parse().ok()), &detail);
        poll.pause();
    }
}

/// The events of the connected database since its last join began. Those of the first database do not name it.
pub(crate) const EVENTS: &str = "SELECT * FROM ha.events \
     WHERE coalesce(details ->> 'database', $1) = current_database() \
       AND at >= coalesce((SELECT started_at FROM ha.join_state), '-infinity')";

/// The parameter of [`EVENTS`].
pub(crate) fn first_database(connection: &Connection) -> String {
    let first = connection.replicated_databases().into_iter().next();
    first.unwrap_or_else(|| connection.database())
}

/// Says which relations the join could not refresh or analyze.
fn show_omissions(connection: &Connection) -> Result<()> {
    let sql =
        format!("SELECT DISTINCT message FROM ({EVENTS}) e WHERE kind = 'join' AND details ? 'relation'");
    for row in connection.query(&sql, &[&first_database(connection)])?.iter() {
        output::warn(&output::printable(row.text("message")));
    }
    Ok(())
}

/// Says what the join's comparison has found.
fn show_comparison(connection: &Connection) -> Result<()> {
    let sql =
        format!("SELECT severity, message FROM ({EVENTS}) e WHERE kind = 'compare' ORDER BY at DESC LIMIT 1");
    for row in connection.query(&sql, &[&first_database(connection)])?.iter() {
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

/// The name and the DSN of the connected node.
pub(crate) fn own_node(connection: &Connection) -> Result<[String; 2]> {
    let name = connection
        .value("SELECT node_name FROM ha.node_info()", &[])?
        .unwrap_or_default();
    let dsn = node::link(connection, &name)?.to_conninfo();
    Ok([name, dsn])
}

/// Creates the extension in a database of the server that `first` is connected to. Returns the node's name and DSN there.
pub(crate) fn prepare_database(first: &Connection, database: &Connection) -> Result<[String; 2]> {
    superuser::require(database)?;
    let [name, dsn] = own_node(first)?;
    let dsn = connection::with(&connection::parse(&dsn)?, &[("dbname", &database.database())])?;
    roles::admit_link(database, dsn.get("user").unwrap_or(&first.user()))?;
    Ok([name, dsn.to_conninfo()])
}

/// Has the primary that `first` is connected to join the database of `source`, a primary of another group.
pub(crate) fn join_database(first: &Connection, source: &Connection, wish: &Wish) -> Result<()> {
    superuser::require(source)?;
    roles::create_database_like(first, source)?;
    let database = first.in_database(&source.database())?;
    if !roles::is_node(&database)? {
        let ([name, own], [_, existing]) = (prepare_database(first, &database)?, own_node(source)?);
        begin(&database, [&existing, &name, &own], None, wish)?;
    }
    wait_for_join(&database)
}

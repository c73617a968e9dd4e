//! `pg_ha restore`: recovers a backup to a target and starts it as a server of its own. A restore that does not reach
//! its target leaves nothing that could be started.

mod configuration;
mod debian;
pub(crate) mod detach;
mod directory;
pub(crate) mod group;
mod sharded;

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use clap::Args;
use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, TimeZone};
use pg_ha_backup_policy::config::{Driver, NO_WORKERS};
use pg_ha_backup_policy::plan::Target;
use pg_ha_backup_policy::time::{self, SECOND, Written};
use pg_ha_model::text::shell_word;
use pg_ha_model::{Lsn, Release, calendar};

use self::directory::NewDirectory;
use self::group::founder::Founder;
use self::sharded::ShardedCopy;
use crate::choice::Choice;
use crate::error::{Error, Result};
use crate::progress::Progress;
use crate::recovery::server::{self, Server};
use crate::recovery::{Goal, Recovery};
use crate::{choice, config_files, driver, files, locate, process, room};

const DATABASES: &str = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";

#[derive(Args)]
pub(crate) struct Options {
    /// The new data directory; it must be empty or not exist
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data: PathBuf,
    /// The location that was given to ha.backup_configure()
    #[arg(long, value_name = "LOCATION")]
    from: String,
    /// Stop after the last commit up to this time, for example "2026-03-01 14:05:00+01"
    #[arg(long, group = "target", value_name = "TIME", value_parser = parse_time)]
    target_time: Option<i64>,
    /// Stop after the record at this WAL position
    #[arg(long, group = "target", value_name = "LSN")]
    target_lsn: Option<Lsn>,
    /// Stop at this restore point of pg_create_restore_point()
    #[arg(long, group = "target", value_name = "NAME")]
    target_name: Option<String>,
    /// For sharded data: stop at any target, not at a restore point; the copy cannot be attached to other groups
    #[arg(long)]
    this_group_only: bool,
    /// Restore from this very location, although the group has gone on in another after a major upgrade
    #[arg(long)]
    this_location_only: bool,
    /// The timeline to follow [default: the newest]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    target_timeline: Option<u32>,
    /// The label of the backup to start from [default: the last one before the target]
    #[arg(long, value_name = "LABEL")]
    backup: Option<String>,
    /// directory, pgbackrest or command [default: recognized from the location]
    #[arg(long, value_parser = driver::parse)]
    driver: Option<Driver>,
    /// The repository of pgBackRest to restore from [default: the one that suits the target]
    #[arg(long, value_name = "NUMBER", value_parser = driver::parse_repo)]
    repo: Option<u32>,
    /// The file with the secret keys of an encrypted directory
    #[arg(long, value_name = "FILE")]
    key_file: Option<String>,
    /// The new server's port [default: that of the backup, or the next free one]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Makes the server this cluster of Debian's, for example 15/main
    #[arg(long, hide = true, value_parser = debian::parse)]
    debian_cluster: Option<debian::Cluster>,
    /// Leaves the server stopped, for pg_ha run
    #[arg(long, hide = true)]
    no_start: bool,
    /// Prepares the server to go on in the same repository, for pg_ha restore --group
    #[arg(long, hide = true)]
    found_group: bool,
}

/// Parses a target time. A time without an offset is in this host's time zone.
pub(crate) fn parse_time(text: &str) -> std::result::Result<i64, String> {
    match time::parse(text) {
        Some(Written::Absolute(time)) => Ok(time),
        Some(Written::Local(time)) => in_zone(time, &TimeZone::system()).ok_or_else(|| {
            "this time does not exist in the local time zone; add an offset such as +01".to_owned()
        }),
        None => Err("write it as \"2026-03-01 14:05:00+01\", with a numeric offset or none".to_owned()),
    }
}

/// The time at which a zone's clocks show `local`. None if they skip it. If they show it twice, the offset is the one in
/// force when UTC's clocks show it, as for GNU date.
fn in_zone(local: i64, zone: &TimeZone) -> Option<i64> {
    let offset = match zone.to_ambiguous_timestamp(calendar::date_time(local)?).offset() {
        AmbiguousOffset::Unambiguous { offset } => offset,
        AmbiguousOffset::Fold { .. } => zone.to_offset(Timestamp::from_microsecond(local).ok()?),
        AmbiguousOffset::Gap { .. } => return None,
    };
    Some(local - i64::from(offset.seconds()) * SECOND)
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Err(Error::new("cannot be run as root").hint("Run it as the user that will own the server."));
    }
    // A position or a name says nothing of the time, and is never missed without an error.
    let from = if options.this_location_only || options.target_lsn.is_some() || options.target_name.is_some()
    {
        options.from.clone()
    } else {
        locate::run(
            &options.from,
            options.target_time,
            options.backup.as_deref(),
            options.key_file.as_deref(),
        )?
    };
    let repository = driver::recognize(&from, options.driver, options.repo, options.key_file.as_deref())?;
    let data: PathBuf = std::path::absolute(&options.data)?.components().collect();
    // pg_ctl puts the path between double quotes and gives it to a shell.
    if (data.to_string_lossy()).contains(|c: char| c.is_control() || "\"$`\\".contains(c)) {
        return Err(Error::new(format!("cannot use the path \"{}\"", data.display()))
            .hint("PostgreSQL's programs cannot handle \", $, `, \\ or control characters in a path."));
    }
    if let Some(port) = options.port.filter(|port| !is_free(*port)) {
        return Err(Error::new(format!("port {port} is in use")).hint("Pass another one with --port."));
    }
    let goal = match (options.target_time, options.target_lsn, &options.target_name) {
        (Some(time), ..) if time > process::now() => {
            return Err(Error::new(format!(
                "the recovery target {} is in the future, past the end of the archive",
                time::format(time)
            ))
            .hint("Check the time zone. Without a target, everything that is archived is restored."));
        }
        (Some(time), ..) => Goal::Target(Target::Time(time)),
        (_, Some(lsn), _) => Goal::Target(Target::Lsn(lsn.0)),
        (.., Some(name)) => Goal::Name(name.clone()),
        _ => Goal::Target(Target::End),
    };
    let (log, progress) = (files::with_suffix(&data, ".log"), Progress::new(false));
    let target = match goal {
        Goal::Target(target) => target,
        Goal::Name(_) => Target::End,
    };
    let choice = choice::choose(repository, target, options.backup.as_deref())?;
    if matches!(goal, Goal::Target(Target::End)) {
        choice.require_newest()?;
    }
    let Choice {
        repository, others, ..
    } = choice;
    let store = driver::open(&repository)?;
    process::catch_signals()?;
    let founder = options.found_group.then(|| Founder::new(&*store)).transpose()?;
    let mut directory = NewDirectory::claim(&data)?;
    let recovery = Recovery {
        repository: &repository,
        store: &*store,
        destination: &directory.staging,
        log: &log,
        is_trial: false,
        stops_at_points: !options.this_group_only,
        progress: &progress,
        successor: founder.as_ref().map(|founder| &founder.successor),
    };
    let restored = recover(&recovery, &goal, options, &data, founder.as_ref());
    let shortage = room::release().err();
    let restored = restored.map_err(|mut error| {
        if let Some(shortage) = shortage {
            return shortage;
        }
        if let Some(other) = others.first() {
            let advice = format!("If this repository is damaged, pass --repo {other}.");
            error.hint = Some(
                error
                    .hint
                    .map_or(advice.clone(), |hint| format!("{hint} {advice}")),
            );
        }
        error
    })?;
    directory.commit()?;
    println!("Restored to {}.", restored.position);
    if !options.no_start {
        start(&data, &log, &restored, options.debian_cluster.as_ref())?;
    }
    directory.release()
}

/// A data directory that is ready to start.
struct Restored {
    /// Where the recovery stopped, in words.
    position: String,
    superuser: String,
    port: u16,
    /// The options of `pg_ha init` that make it a node as the original was.
    init_options: String,
    sharded: Option<ShardedCopy>,
}

/// `path` is where the data directory will be.
fn recover(
    recovery: &Recovery<'_>,
    goal: &Goal,
    options: &Options,
    path: &Path,
    founder: Option<&Founder>,
) -> Result<Restored> {
    let (data, progress) = (&recovery.destination.data, recovery.progress);
    let recovered = recovery.run(goal, options.target_timeline, options.backup.as_deref())?;
    if recovered.ends_at_upgrade && !options.this_location_only {
        return Err(Error::new("this location ends at an upgrade, and can lack the new version's commits").hint(
            "Pass the new version's location to --from. For the rows at the time of the upgrade, add --this-location-only.",
        ));
    }
    let server = recovered.server;
    let last = server
        .last_transaction()
        .map(|last| format!("; the last transaction is of {last}"));
    check_databases(
        &server,
        recovered.first_xid,
        options.target_time.is_some(),
        progress,
    )?;
    update_catalogs(&server, progress)?;
    let founding = founder.map(|_| Founder::read(recovery, &server)).transpose()?;
    let sharded = ShardedCopy::read(recovery, &server, recovered.point)?;
    let init_options = separate(&server, progress)?;
    let superuser = server.superuser().to_owned();
    server.stop()?;
    files::sync_tree(data)?;
    if let Some((founder, founding)) = founder.zip(founding) {
        founder.write(recovery, founding)?;
    }
    if let Some(cluster) = &options.debian_cluster {
        cluster.lend_files(data, progress)?;
    }
    let original = server::configured(data, "port")
        .and_then(|port| port.parse().ok())
        .unwrap_or(5432);
    let port = options
        .port
        .or_else(|| (original..=u16::MAX).find(|port| is_free(*port)))
        .unwrap_or(original);
    configuration::rewrite(data, port, progress)?;
    if let Some(cluster) = &options.debian_cluster {
        cluster.register(data, path, port, progress)?;
    }
    files::remove(&data.join(config_files::SAVED))?;
    Ok(Restored {
        position: format!("LSN {}{}", Lsn(recovered.lsn), last.unwrap_or_default()),
        superuser,
        port,
        init_options,
        sharded,
    })
}

fn rows(text: &str) -> Vec<String> {
    text.split_terminator('\0').map(str::to_owned).collect()
}

/// `DROP DATABASE` makes a database invalid long before it commits, so a target can be in the middle of it. One that an
/// interrupted drop has left before the backup must not prevent every restore.
fn check_databases(server: &Server, first_xid: u32, is_time: bool, progress: &Progress) -> Result<()> {
    let invalid = format!(
        "SELECT (xmax <> '0'::xid AND age(xmax) <= age('{first_xid}'::xid))::text || ' ' || datname \
           FROM pg_database WHERE datconnlimit = -2"
    );
    for row in rows(&server.query("template1", &invalid)?) {
        let (is_recent, name) = row.split_once(' ').unwrap_or_default();
        let message =
            format!("database \"{name}\" is invalid: DROP DATABASE had begun before the recovery target");
        if is_time && is_recent == "true" {
            return Err(Error::new(message).hint(
                "Choose a time before that statement began. With --target-lsn or no target, the other databases are \
                 restored regardless.",
            ));
        }
        progress.step(&format!("warning: {message}"));
    }
    Ok(())
}

/// Updates each outdated catalog, as a primary would. The copy is no node, so its server will not.
fn update_catalogs(server: &Server, progress: &Progress) -> Result<()> {
    // A prepared transaction would keep its locks for ever.
    let update = format!(
        "SET lock_timeout = '1s'; ALTER EXTENSION pg_ha UPDATE TO '{}'",
        Release::PREVIOUS
    );
    for database in rows(&server.query("template1", DATABASES)?) {
        let version = server.query(
            &database,
            "SELECT extversion FROM pg_extension WHERE extname = 'pg_ha'",
        );
        if version.is_ok_and(|version| Release::PREVIOUS.is_newer_than(&version))
            && let Err(Error { message, .. }) = server.query(&database, &update)
        {
            progress.step(&format!(
                "warning: run ALTER EXTENSION pg_ha UPDATE in database \"{database}\", which has failed: {message}"
            ));
        }
    }
    Ok(())
}

/// Makes the copy forget the nodes and subscriptions of the original, which may still be running. Nothing here contacts
/// another server. Returns [`Restored::init_options`].
fn separate(server: &Server, progress: &Progress) -> Result<String> {
    const IS_AUTOMATIC: &str = "SELECT automatic FROM ha.schema_state";
    const DISABLE: &str = "UPDATE pg_subscription SET subenabled = false WHERE subenabled RETURNING subname";
    // What ha.node_drop() does on a node. Foreign keys cascade only in the role origin.
    const FORGET: &str = "SET session_replication_role = origin; \
        SELECT ha.sub_drop(subscription_name) FROM ha.subscriptions; DELETE FROM ha.node_catalog; \
        SELECT ha.ddl_start_at(0, 'manual'); DELETE FROM ha.joins";
    let mut init_options = String::new();
    for name in rows(&server.query("template1", DISABLE)?) {
        progress.step(&format!(
            "disabled subscription \"{name}\", whose slot belongs to the original server"
        ));
    }
    for database in rows(&server.query("template1", DATABASES)?) {
        let query = |sql| server.query(&database, sql);
        let mut forget = || {
            if query("SELECT oid FROM pg_extension WHERE extname = 'pg_ha'")?.is_empty() {
                return Ok(());
            }
            // Only the members of a further database have this option.
            let is_first = query(
                "SELECT bool_or(NOT options ? 'first_address' AND system_identifier = \
                                  (SELECT system_identifier::text FROM pg_control_system())) FROM ha.node_catalog",
            )?;
            if is_first == "f" {
                progress.step(&format!(
                    "database \"{database}\" was replicated too; see \"pg_ha database add\""
                ));
            } else if is_first == "t" {
                let is_automatic = query(IS_AUTOMATIC).is_ok_and(|value| value == "t");
                let mode = if is_automatic { "" } else { " --manual-schema" };
                init_options = format!(" --dbname {}{mode}", shell_word(&database));
            }
            query(FORGET).map(drop)
        };
        // The data are restored, and without a state directory the server is no node in any case.
        if let Err(Error { message, .. }) = forget() {
            progress.step(&format!(
                "warning: could not remove the former nodes from database \"{database}\": {message}"
            ));
        }
    }
    process::check_interrupt().map(|()| init_options)
}

fn start(data: &Path, log: &Path, restored: &Restored, cluster: Option<&debian::Cluster>) -> Result<()> {
    let Restored {
        superuser,
        port,
        init_options,
        sharded,
        ..
    } = restored;
    let pg_ctl = || {
        let mut command = process::command(process::bindir().join("pg_ctl"));
        command.args(["start", "--wait", "--silent", "--timeout=3600", "--pgdata"]);
        command.arg(data).arg("--log").arg(log);
        command
    };
    let (mut command, offset) = (
        cluster.map_or_else(pg_ctl, debian::Cluster::start_command),
        files::size(log),
    );
    if let Err(error) = process::run(server::clear_environment(&mut command)) {
        let (reason, configuration) = match cluster {
            Some(cluster) => (error.message, cluster.directory()),
            None => (server::last_errors(log, offset), data.to_owned()),
        };
        let message = format!("the data are restored, but the server did not start: {reason}");
        return Err(Error::new(message).hint(format!(
            "Correct the configuration in \"{}\", and start the server with \"pg_ha start\". Until then, another \
             restore replaces it.",
            configuration.display()
        )));
    }
    println!("The server runs on port {port} of localhost, as a server of its own and with archiving off.");
    let files = match cluster {
        Some(cluster) => format!("its configuration is in \"{}\"", cluster.directory().display()),
        None => format!("its log is \"{}\"", log.display()),
    };
    println!("Its superuser is \"{superuser}\", and {files}.");
    println!(
        "Replication slots, group settings such as sync_strict, and parameters set after the base backup are not restored."
    );
    println!(
        "It runs no background workers, since jobs such as pg_cron's may reach the original. They start with \"pg_ha init\", \
         or with ALTER SYSTEM RESET {} and a restart.",
        NO_WORKERS.0
    );
    if let Some(copy) = sharded {
        println!("{}", copy.advice(data).join("\n"));
        return Ok(());
    }
    println!(
        "To make it the first member of a new group: pg_ha init -D {} --name NAME{init_options}",
        shell_word(&data.to_string_lossy())
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_time_has_the_offset_of_its_day() {
        let berlin = "CET-1CEST,M3.5.0,M10.5.0/3";
        let new_york = "EST5EDT,M3.2.0,M11.1.0";
        for (zone, text, offset) in [
            (berlin, "2025-01-10 12:00:00.25", Some("+01")),
            (berlin, "2025-07-10 12:00", Some("+02")),
            (berlin, "2025-03-30 02:30", None),
            (berlin, "2025-10-26 02:30", Some("+01")),
            (new_york, "2025-11-02 01:30", Some("-04")),
        ] {
            let local = parse_time(&format!("{text}Z")).unwrap();
            let expected = offset.map(|offset| parse_time(&format!("{text}{offset}")).unwrap());
            assert_eq!(
                in_zone(local, &TimeZone::posix(zone).unwrap()),
                expected,
                "{text}"
            );
        }
    }
}

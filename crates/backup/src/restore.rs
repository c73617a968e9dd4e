//! `pg_ha restore`: recovers a backup to a target and starts it as a server of its own. A restore that does not reach
//! its target leaves nothing that could be started.

mod configuration;

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use fs_err as fs;
use pg_ha_backup_policy::config::Driver;
use pg_ha_backup_policy::plan::Target;
use pg_ha_backup_policy::time::{self, SECOND, Written};
use pg_ha_model::Lsn;

use crate::driver::{self, Destination};
use crate::error::{Error, Result};
use crate::progress::Progress;
use crate::recovery::server::{self, Server};
use crate::recovery::{Goal, Recovery};
use crate::{files, process};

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
    /// The timeline to follow [default: the newest]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    target_timeline: Option<u32>,
    /// The label of the backup to start from [default: the last one before the target]
    #[arg(long, value_name = "LABEL")]
    backup: Option<String>,
    /// directory, pgbackrest or command [default: recognized from the location]
    #[arg(long, value_parser = driver::parse)]
    driver: Option<Driver>,
    /// The new server's port [default: that of the backup, or the next free one]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
}

/// A time without an offset is in this host's time zone.
fn parse_time(text: &str) -> std::result::Result<i64, String> {
    match time::parse(text) {
        Some(Written::Absolute(time)) => Ok(time),
        Some(Written::Local(time)) => {
            let local = time::format(time);
            let output =
                process::run(Command::new("date").args(["+%s", "-d", local.get(..19).unwrap_or_default()]));
            let seconds = output.ok().and_then(|seconds| seconds.trim().parse::<i64>().ok());
            let seconds = seconds
                .ok_or("this time does not exist in the local time zone; add an offset such as +01")?;
            Ok(seconds * SECOND + time.rem_euclid(SECOND))
        }
        None => Err("write it as \"2026-03-01 14:05:00+01\", with a numeric offset or none".to_owned()),
    }
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

fn require_empty(directory: &Path, hint: &str) -> Result<()> {
    match files::names(directory)?.iter().all(|name| name == "lost+found") {
        true => Ok(()),
        false => Err(Error::new(format!("directory \"{}\" is not empty", directory.display())).hint(hint)),
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Err(Error::new("cannot be run as root").hint("Run it as the user that will own the server."));
    }
    let repository = driver::recognize(&options.from, options.driver)?;
    let data: PathBuf = std::path::absolute(&options.data)?.components().collect();
    // pg_ctl puts the path between double quotes and gives it to a shell.
    if (data.to_string_lossy()).contains(|c: char| c.is_control() || "\"$`\\".contains(c)) {
        return Err(Error::new(format!("cannot use the path \"{}\"", data.display()))
            .hint("PostgreSQL's programs cannot handle \", $, `, \\ or control characters in a path."));
    }
    let destination = Destination {
        tablespaces: files::with_suffix(&data, ".tablespaces"),
        data: data.clone(),
    };
    require_empty(&data, "Restore into a new directory, or move the old data away.")?;
    require_empty(
        &destination.tablespaces,
        "The tablespaces are restored there. Move its contents away.",
    )?;
    require_empty(
        &files::with_suffix(&data, ".ha"),
        "It is the state directory of a former member, which the restored server is not. Move it away.",
    )?;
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
    let recovery = Recovery {
        repository: &repository,
        store: &*driver::open(&repository)?,
        destination: &destination,
        log: &log,
        is_trial: false,
        progress: &progress,
    };
    process::catch_signals()?;
    let existed = data.exists();
    fs::create_dir_all(&data)?;
    // Another restore into the same directory would remove this one's files.
    let lock = fs::File::open(&data)?.into_parts().0;
    if matches!(lock.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
        return Err(Error::new(format!(
            "another restore is writing to \"{}\"",
            data.display()
        )));
    }
    match recover(&recovery, &goal, options) {
        Ok(restored) => start(&data, &log, &restored),
        Err(error) => {
            let _best_effort = (
                files::remove(&destination.tablespaces),
                if existed {
                    files::empty(&data)
                } else {
                    files::remove(&data)
                },
            );
            Err(error)
        }
    }
}

/// A data directory that is ready to start.
struct Restored {
    /// Where the recovery stopped, in words.
    position: String,
    superuser: String,
    port: u16,
}

fn recover(recovery: &Recovery<'_>, goal: &Goal, options: &Options) -> Result<Restored> {
    let data = &recovery.destination.data;
    let recovered = recovery.run(goal, options.target_timeline, options.backup.as_deref())?;
    let server = recovered.server;
    let last = server.query(
        "template1",
        "SET datestyle = ISO; SELECT pg_last_xact_replay_timestamp()",
    )?;
    let last = Some(last).filter(|last| !last.is_empty());
    let last = last.map(|last| format!("; the last transaction is of {last}"));
    separate(&server, recovery.progress)?;
    let superuser = server.superuser().to_owned();
    server.stop()?;
    let original = server::configured(data, "port")
        .and_then(|port| port.parse().ok())
        .unwrap_or(5432);
    let port = options
        .port
        .or_else(|| (original..=u16::MAX).find(|port| is_free(*port)))
        .unwrap_or(original);
    configuration::rewrite(data, port, recovery.progress)?;
    Ok(Restored {
        position: format!("LSN {}{}", Lsn(recovered.lsn), last.unwrap_or_default()),
        superuser,
        port,
    })
}

/// Makes the copy forget the nodes and subscriptions of the original, which may still be running. Nothing here contacts
/// another server.
fn separate(server: &Server, progress: &Progress) -> Result<()> {
    const DISABLE: &str = "UPDATE pg_subscription SET subenabled = false WHERE subenabled RETURNING subname";
    // What ha.node_drop() does on a node. Foreign keys cascade only in the role origin, and the catalog of 0.1.0 has
    // neither a schema mode nor joins.
    const FORGET: &str = "SET session_replication_role = origin; \
        SELECT ha.sub_drop(subscription_name) FROM ha.subscriptions; DELETE FROM ha.node_catalog; \
        DO $$ BEGIN IF to_regclass('ha.schema_state') IS NOT NULL THEN \
            PERFORM ha.ddl_start_at(0, 'manual'); DELETE FROM ha.joins; \
        END IF; END $$";
    let rows = |text: &str| text.split_terminator('\0').map(str::to_owned).collect::<Vec<_>>();
    for name in rows(&server.query("template1", DISABLE)?) {
        progress.step(&format!(
            "disabled subscription \"{name}\", whose slot belongs to the original server"
        ));
    }
    let databases = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
    for database in rows(&server.query("template1", databases)?) {
        let forget =
            || match server.query(&database, "SELECT oid FROM pg_extension WHERE extname = 'pg_ha'")? {
                found if found.is_empty() => Ok(found),
                _ => server.query(&database, FORGET),
            };
        // The data are restored, and without a state directory the server is no node in any case.
        if let Err(Error { message, .. }) = forget() {
            progress.step(&format!(
                "warning: could not remove the former nodes from database \"{database}\": {message}"
            ));
        }
    }
    process::check_interrupt()
}

fn start(data: &Path, log: &Path, restored: &Restored) -> Result<()> {
    let Restored {
        position,
        superuser,
        port,
    } = restored;
    println!("Restored to {position}.");
    let mut command = Command::new(process::bindir().join("pg_ctl"));
    server::clear_environment(&mut command).args([
        "start",
        "--wait",
        "--silent",
        "--timeout=3600",
        "--pgdata",
    ]);
    if process::run(command.arg(data).arg("--log").arg(log)).is_err() {
        let message = format!(
            "the data are restored, but the server did not start: {}",
            server::last_errors(log)
        );
        return Err(Error::new(message).hint(format!(
            "Correct the configuration in \"{}\", and start the server with pg_ctl.",
            data.display()
        )));
    }
    println!("The server runs on port {port} of localhost, as a server of its own and with archiving off.");
    println!(
        "Its superuser is \"{superuser}\", and its log is \"{}\".",
        log.display()
    );
    println!(
        "To make it the first member of a new group: pg_ha init -D {} --name NAME",
        data.display()
    );
    Ok(())
}

//! The preflight of a set-up: whether this host can run the planned server. It precedes every change and every copy, and a
//! dry run has it too.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use pg_ha_model::preload;

use super::local::Local;
use super::scratch::Scratch;
use crate::cluster::connection::Connection;
use crate::host::programs::{self, Programs};
use crate::host::settings::{self, Settings, is_off};
use crate::host::{directory, machine, service};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

const LIBRARIES: &str = "shared_preload_libraries";
/// The other settings that name libraries. A server starts without those, but then admits nobody or archives nothing.
const FURTHER_LIBRARIES: [&str; 2] = ["session_preload_libraries", "archive_library"];
const TLS_FILES: [&str; 5] = [
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_dh_params_file",
];
/// A standby does not start with less of these than its primary has.
pub(crate) const LIMITS: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];

/// Fails unless the server would start here. A new one gets the `inherited` settings.
pub(crate) fn check(local: &Local<'_>, inherited: &Settings) -> Result<()> {
    let destination = &local.destination;
    service::check_unit(
        destination.server.as_ref(),
        &destination.path,
        local.programs.major,
    )?;
    let mut planned = Settings::default();
    if destination.server.is_none() {
        planned = inherited.clone();
        let unknown = settings::unknown_to(&local.programs);
        planned.retain(|name| !unknown.contains(&name));
    }
    for (name, value) in &local.options.parameters {
        match value {
            Some(value) => planned.set(name, value),
            None => planned.retain(|other| other != name),
        }
    }
    for (name, value) in &local.options.settings {
        planned.set(name, value);
    }
    planned.retain(|name| !settings::NOT_INHERITED.contains(&name));
    try_settings(&local.programs, &planned).map_err(|error| {
        Error::new("the configuration is invalid")
            .detail(error.detail.unwrap_or(error.message))
            .hint("Check the values of --set, and that this host has the locales of the other members.")
    })?;
    require_files(local, &planned)?;
    require_libraries(&local.programs, planned)
}

/// Has the server read these settings. That needs no data directory.
pub(crate) fn try_settings(programs: &Programs, settings: &Settings) -> Result<()> {
    let temporary = tempfile::tempdir().context(|| "could not create a temporary directory".to_owned())?;
    directory::write_file(&temporary.path().join("postgresql.conf"), settings.text())?;
    let mut postgres = programs.command("postgres");
    programs::run(postgres.args(["-C", "port", "-D"]).arg(temporary.path())).map(drop)
}

/// A relative path leads into the data directory, which does not exist yet.
fn require_files(local: &Local<'_>, planned: &Settings) -> Result<()> {
    let is_on = |name| planned.get(name).is_some_and(|value| !is_off(value));
    let absolute = |name| planned.get(name).map(Path::new).filter(|path| path.is_absolute());
    for name in TLS_FILES.into_iter().filter(|_| local.has_tls() || is_on("ssl")) {
        // The command gives the server a certificate and a key in place of the inherited ones.
        let is_replaced = local.configured(name).as_deref() == Some(pg_ha_tls::SERVER_FILE);
        if let Some(file) = absolute(name).filter(|_| !is_replaced)
            && let Err(error) = fs::File::open(file)
        {
            return Err(
                Error::new(format!("could not read \"{}\": {error}", file.display()))
                    .detail(format!("The server needs it as its {name}."))
                    .hint(format!("Copy the file to this host, or add --set {name}=FILE.")),
            );
        }
    }
    // The server creates that directory, but not its parent.
    let log = absolute("log_directory").filter(|_| is_on("logging_collector"));
    let is_usable = |log: &Path| {
        let existing = if log.exists() { Some(log) } else { log.parent() };
        existing.is_some_and(machine::is_writable)
    };
    match log.filter(|log| !is_usable(log)) {
        None => Ok(()),
        Some(log) => Err(Error::new(format!("cannot write to \"{}\"", log.display()))
            .detail("The server needs it as its log_directory.")
            .hint("Create it for the server's user, or add --set log_directory=DIR.")),
    }
}

/// Only a server can tell whether it can load a library. One is created for that if there is any besides pg_ha.
fn require_libraries(programs: &Programs, mut planned: Settings) -> Result<()> {
    let lists = [LIBRARIES].into_iter().chain(FURTHER_LIBRARIES);
    let entries = lists
        .filter_map(|name| planned.get(name))
        .flat_map(|list| list.split(','));
    let others = Vec::from_iter(entries.filter(|entry| preload::names(entry).any(|name| name != "pg_ha")));
    if others.is_empty() {
        return Ok(());
    }
    let list = others.join(",");
    planned.set(LIBRARIES, &list);
    planned.set("ssl", "off");
    let scratch = Scratch::create(programs, "postgres".to_owned())?;
    scratch.load_libraries(&planned).map_err(|error| {
        Error::new("this host cannot load a library that the server needs")
            .detail(error.detail.unwrap_or(error.message))
            .hint("Install its package on this host, as on the other members.")
    })
}

/// Fails unless a standby of this primary could run with the planned limits, and open its databases.
pub(crate) fn check_standby(local: &Local<'_>, primary: &Connection) -> Result<()> {
    for name in LIMITS.into_iter().filter(|name| local.options.sets(name)) {
        let least = primary
            .value("SELECT current_setting($1)", &[&name])?
            .unwrap_or_default();
        let own = local.configured(name).unwrap_or_default();
        if own
            .parse::<u32>()
            .is_ok_and(|own| own < least.parse().unwrap_or(0))
        {
            return Err(
                Error::new(format!("a standby cannot have a lower {name} than its primary"))
                    .detail(format!("The primary has {least}."))
                    .hint("Check the values of --set."),
            );
        }
    }
    let locales = "SELECT DISTINCT locale FROM pg_database, unnest(ARRAY[datcollate, datctype]) locale \
                    WHERE datallowconn AND locale NOT IN ('C', 'POSIX')";
    for locale in primary.column(locales, &[])? {
        let mut setting = Settings::default();
        setting.set("lc_time", &locale);
        if try_settings(&local.programs, &setting).is_err() {
            return Err(Error::new(format!("this host lacks locale \"{locale}\""))
                .detail("A database has it, and would admit no session here.")
                .hint("Install it on this host; on Debian with \"dpkg-reconfigure locales\"."));
        }
    }
    Ok(())
}

/// Fails unless there is room for a copy of the primary. With `keeps_locations`, its tablespaces go where they are there.
pub(crate) fn check_space(data_directory: &Path, primary: &Connection, keeps_locations: bool) -> Result<()> {
    let sql =
        "SELECT pg_tablespace_location(oid) AS location, pg_tablespace_size(oid) AS size FROM pg_tablespace";
    let mut places = Vec::new();
    for row in primary.query(sql, &[])?.iter() {
        let location =
            Some(Path::new(row.text("location"))).filter(|path| keeps_locations && path.is_absolute());
        location.map_or(Ok(()), require_free_location)?;
        let place = location.unwrap_or(data_directory);
        places.push((place.to_owned(), row.text("size").parse().unwrap_or(0)));
    }
    let volume = |path: &Path| {
        machine::existing_ancestor(path)
            .metadata()
            .map(|it| it.dev())
            .ok()
    };
    for (place, _) in &places {
        let neighbours = places.iter().filter(|(other, _)| volume(other) == volume(place));
        let needed: i64 = neighbours.map(|(_, size)| size).sum();
        if let Some(free) = machine::free_space(place).filter(|free| *free < needed) {
            return Err(Error::new(format!(
                "not enough space for a base backup in \"{}\"",
                place.display()
            ))
            .detail(format!(
                "The databases take {}, and {} are free.",
                output::bytes(needed),
                output::bytes(free)
            )));
        }
    }
    Ok(())
}

fn require_free_location(location: &Path) -> Result<()> {
    if directory::inspect(location)? != directory::Contents::Nothing {
        return Err(directory::not_empty(location));
    }
    let ancestor = machine::existing_ancestor(location);
    if machine::is_writable(ancestor) {
        return Ok(());
    }
    Err(Error::new(format!(
        "cannot create tablespace directory \"{}\"",
        location.display()
    ))
    .detail(format!("This user may not write to \"{}\".", ancestor.display()))
    .hint("Create the directory for the server's user."))
}

/// Fails unless this host has the extensions of a database.
pub(crate) fn require_extensions(programs: &Programs, database: &Connection) -> Result<()> {
    let mut missing = database.column("SELECT extname FROM pg_extension ORDER BY 1", &[])?;
    missing.retain(|name| programs.control_file(name).is_some_and(|file| !file.is_file()));
    if missing.is_empty() {
        return Ok(());
    }
    let name = database.database();
    Err(Error::new(format!(
        "this host lacks extensions that database \"{name}\" uses"
    ))
    .detail(format!("This concerns {}.", missing.join(", ")))
    .hint("Install their packages on this host."))
}

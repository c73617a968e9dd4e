//! The obstacles to an upgrade in place. They are looked for while the old server runs, and nothing is changed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pg_ha_backup_policy::config::{Driver, Repository};
use pg_ha_model::group::GroupState;
use pg_ha_model::{auto_conf, require_release};

use super::journal::{Journal, Workspace};
use super::layout::{self, DATA_ENTRIES, Layout, MAIN_FILE, Place, Side};
use super::{files, founding};
use crate::cluster::connection::{self, Connection};
use crate::cluster::release;
use crate::cluster::session::Session;
use crate::cluster::shard;
use crate::host::directory::with_suffix;
use crate::host::programs::Programs;
use crate::host::server::Server;
use crate::host::{container, machine, programs};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

const ONLINE: &str = "\"pg_ha upgrade\" without --in-place moves the clients to a second set of servers.";

fn refuse(detail: String, hint: &str) -> Result<()> {
    Err(Error::new("cannot upgrade in place").detail(detail).hint(hint))
}

/// Refuses if a query has a value, which completes the sentence `what`.
fn refuse_any(connection: &Connection, sql: &str, what: &str, hint: &str) -> Result<()> {
    let found = connection.value(
        &format!("SELECT string_agg(item::text, ', ') FROM ({sql}) q (item)"),
        &[],
    )?;
    found.map_or(Ok(()), |found| {
        refuse(format!("{what}: {}.", output::printable(&found)), hint)
    })
}

/// Refuses a server whose files or start belong to something else.
pub(super) fn of_server(server: &Server) -> Result<()> {
    let file = server.configuration_file();
    if with_suffix(&server.data_directory, ".run").exists()
        || file.with_file_name(container::SETTINGS_FILE).exists()
    {
        let detail =
            "The server belongs to \"pg_ha run\", as in a container, which has the programs of one version.";
        return refuse(detail.to_owned(), ONLINE);
    }
    if server.named_file.is_some() || file.is_symlink() {
        return refuse(
            format!(
                "Both versions would share the configuration file \"{}\".",
                file.display()
            ),
            "Move the configuration into the data directory, or into one of Debian's clusters.",
        );
    }
    Ok(())
}

/// Refuses programs and directories that the upgrade could not use, or would overwrite.
pub(super) fn of_layout(layout: &Layout, old: &Connection) -> Result<()> {
    of_programs(layout)?;
    let sql = "SELECT name FROM pg_settings WHERE source = 'command line'";
    let hint = "Put them into a configuration file, and restart the server without them.";
    refuse_any(old, sql, "These settings are on the server's command line", hint)?;
    let (old, new) = (&layout.old, &layout.new);
    for path in [&old.data, &old.state].into_iter().chain(&old.wal) {
        require_movable(path)?;
    }
    require_same_volume(&old.data, &new.data)?;
    let inner = layout.tablespaces.values().chain([&old.state]).chain(&old.wal);
    let mut linked = DATA_ENTRIES
        .split(' ')
        .filter(|name| *name != "pg_wal")
        .map(|name| old.data.join(name));
    let mut tied = inner.filter(|path| path.starts_with(&old.data)).cloned();
    if let Some(path) = tied.next().or_else(|| linked.find(|path| path.is_symlink())) {
        let detail = format!(
            "The new data directory could not have its own \"{}\".",
            path.display()
        );
        return refuse(
            detail,
            "Only tablespaces and pg_wal may be links, and they must lead out of the data directory.",
        );
    }
    let mut needed: Vec<PathBuf> = new.wal.iter().cloned().collect();
    for (side, place) in [(Side::Old, old), (Side::New, new)] {
        needed.extend([&place.data, &place.state].map(|path| side.kept(path)));
    }
    for location in layout.tablespaces.values() {
        needed.extend(layout::version_directories(location, new.major)?);
    }
    let moved = [(&old.data, &new.data), (&old.state, &new.state)].into_iter();
    let places = moved.filter(|(old, new)| old != new).map(|(_, new)| new.clone());
    let places = places.chain(new.cluster().map(|cluster| cluster.configuration_directory()));
    for place in places {
        if !machine::is_writable(machine::existing_ancestor(place.parent().unwrap_or(&place))) {
            let detail = format!("This user may not create \"{}\".", place.display());
            return refuse(detail, "Give its parent to the user that owns the server.");
        }
        needed.extend(files::list(&place)?.first().map(|_| place));
    }
    let Some(taken) = needed.iter().find(|path| files::exists(path)) else {
        return Ok(());
    };
    let hint = match new
        .cluster()
        .filter(|cluster| cluster.configuration_directory().join(MAIN_FILE).exists())
    {
        Some(cluster) => format!(
            "If that is the empty cluster of Debian's package: sudo pg_dropcluster --stop {} {}",
            cluster.major, cluster.name
        ),
        None => "Move it away, or remove it if it is not needed.".to_owned(),
    };
    refuse(format!("\"{}\" exists already.", taken.display()), &hint)
}

fn of_programs(
    Layout {
        old,
        new,
        tablespaces,
    }: &Layout,
) -> Result<()> {
    // Another installation of the same version is good enough for pg_upgrade, unless both need the same names.
    let is_same = new.bindir == old.bindir || old.debian.is_some() || !tablespaces.is_empty();
    if new.major < old.major || new.major == old.major && is_same {
        let detail = format!(
            "The server runs PostgreSQL {}, and --bindir has {}.",
            old.major, new.major
        );
        return refuse(detail, "--bindir names the programs of the new version.");
    }
    let debian = pg_ha_host::debian::bindir(new.major);
    if old.debian.is_some()
        && debian.join("postgres").canonicalize().ok() != Some(new.bindir.join("postgres"))
    {
        let detail = format!(
            "Debian's clusters of that version run the programs in \"{}\".",
            debian.display()
        );
        return refuse(
            detail,
            "Install the packages of the new version, and name that directory.",
        );
    }
    let control = new
        .programs()
        .control_file("pg_ha")
        .and_then(|file| fs::read_to_string(file).ok());
    let release = control.and_then(|text| auto_conf::value(&text, "default_version"));
    let who = format!("PostgreSQL {}", new.major);
    require_release(&who, &release.unwrap_or_default()).or_else(|error| {
        refuse(
            format!("{error}."),
            "Install the same release of pg_ha for both versions.",
        )
    })
}

/// Refuses a new server that lacks the versions of columns, which recent minor releases keep in `pg_attribute` and in
/// each composite value. `pg_upgrade` would fail in the pause, and its `--check` does not notice.
pub(super) fn of_releases(workspace: &Workspace, new: &Place, old: &Connection) -> Result<()> {
    // A server that checks those versions has this setting.
    if new
        .default_of("composite_type_mismatch", &workspace.path)
        .is_some()
    {
        return Ok(());
    }
    let has_versions = "SELECT FROM pg_attribute, unnest(attoptions) o WHERE attrelid >= 16384 AND o ^@ 'pg_attver=' LIMIT 1";
    for name in founding::connectable(old)? {
        if old.in_database(&name)?.exists(has_versions, &[])? {
            let release = programs::run(new.programs().command("postgres").arg("--version"))?;
            let detail = format!(
                "Database \"{name}\" keeps a version for each column (pg_attver), and {release} cannot take those over."
            );
            let hint = format!(
                "Install a minor release of the new version that is at least as recent as the running server's. {ONLINE}"
            );
            return refuse(detail, &hint);
        }
    }
    Ok(())
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|found| found.dev())
}

/// A volume on a directory such as /var/lib/postgresql/15 does not hold the path of another version.
fn require_same_volume(old: &Path, new: &Path) -> Result<()> {
    let outer = old
        .ancestors()
        .find(|path| new.starts_with(path))
        .and_then(device);
    if device(old) == outer || device(machine::existing_ancestor(new)) != outer {
        return Ok(());
    }
    let detail = format!(
        "\"{}\" is on a volume of its own, and \"{}\" would not be.",
        old.display(),
        new.display()
    );
    let hint = format!(
        "On each such host, mount a volume on \"{}\", or make that a link to a new directory on the present one.",
        new.parent().unwrap_or(new).display()
    );
    refuse(detail, &hint)
}

/// The upgrade renames a directory, or makes one beside it on the same file system.
fn require_movable(path: &Path) -> Result<()> {
    let parent = path.parent().unwrap_or(path);
    let why = if path.is_symlink() {
        "is a link"
    } else if device(path) != device(parent) {
        "is a mount point"
    } else if !machine::is_writable(parent) {
        "is in a directory that this user may not write to"
    } else {
        return Ok(());
    };
    refuse(
        format!(
            "\"{}\" {why}, so the new version's cannot be beside it.",
            path.display()
        ),
        &format!("Use a subdirectory of one that the server's user owns. {ONLINE}"),
    )
}

/// Refuses a copy of the data that would not fit.
pub(super) fn of_space(layout: &Layout, old: &Connection) -> Result<()> {
    let sql = "SELECT oid, pg_tablespace_size(oid) AS size FROM pg_tablespace";
    let mut devices: BTreeMap<u64, (&Path, i64)> = BTreeMap::new();
    for row in old.query(sql, &[])?.iter() {
        let path = layout
            .tablespaces
            .get(row.text("oid"))
            .unwrap_or(&layout.new.data);
        let device = fs::metadata(machine::existing_ancestor(path)).map_or(0, |found| found.dev());
        devices.entry(device).or_insert((path, 0)).1 += row.text("size").parse::<i64>().unwrap_or(0);
    }
    for (path, needed) in devices.into_values() {
        if let Some(free) = machine::free_space(path).filter(|free| *free < needed) {
            let [needed, free] = [needed, free].map(output::bytes);
            let detail = format!(
                "The copy in \"{}\" takes {needed}, and {free} are free.",
                path.display()
            );
            return refuse(detail, "Make room. On the primary, --link needs no copy.");
        }
    }
    Ok(())
}

/// Refuses a location to which some cluster has written, such as the old stanza under another name.
pub(super) fn of_backup_location(repository: &Repository, programs: &Programs) -> Result<()> {
    let location = &repository.location;
    let mut command = programs.command("pg_ha_backup");
    let detail = match programs::run(command.args(["is-used", repository.driver.name(), location])) {
        Ok(answer) if answer == "false" => return Ok(()),
        Ok(_) => format!("\"{location}\" has the backups or the WAL of a cluster already."),
        Err(error) => format!(
            "\"{location}\" cannot be read:\n{}",
            error.detail.unwrap_or(error.message)
        ),
    };
    refuse(
        detail,
        "Give --backup-to an empty location, or one with a new stanza.",
    )
}

/// Refuses a pgBackRest that cannot read the new server's empty cluster. It uses none of the group's repositories.
pub(super) fn of_backup_tool(workspace: &Workspace, journal: &Journal) -> Result<()> {
    let driver = journal
        .description
        .backups
        .as_ref()
        .map(|config| config.repository.driver);
    if journal.backup_to.is_none() || driver != Some(Driver::Pgbackrest) {
        return Ok(());
    }
    let (scratch, data) = (workspace.path.join("pgbackrest"), journal.layout.data(Side::New));
    let mut command = programs::command(Path::new("pgbackrest"));
    command.args([
        "stanza-create",
        "--no-config",
        "--no-online",
        "--stanza=trial",
        "--log-level-file=off",
    ]);
    command.args(["--log-level-console=off", "--log-level-stderr=warn"]);
    for (option, path) in [
        ("pg1-path", &data),
        ("repo1-path", &scratch),
        ("lock-path", &scratch),
    ] {
        command.arg(format!("--{option}={}", path.display()));
    }
    let outcome = programs::run(&mut command);
    files::remove(&scratch)?;
    outcome.map(drop).or_else(|error| {
        let (major, reason) = (journal.layout.new.major, error.detail.unwrap_or(error.message));
        refuse(
            format!("pgBackRest cannot back up PostgreSQL {major}:\n{reason}"),
            "Install a release of pgBackRest that supports it, on each member.",
        )
    })
}

/// Refuses a group that is not alone, not complete, or in the middle of something.
pub(super) fn of_group(primary: &Session, state: &GroupState) -> Result<()> {
    let hint =
        "Set up a new cluster with the new version, distribute its tables, and copy the rows with pg_dump.";
    shard::refuse(primary, "upgrade in place", hint)?;
    let connection = &primary.connection;
    release::require_no_split(connection, None)?;
    release::require_catalog(connection)?;
    of_replication(primary)?;
    let sql = "SELECT format('%s (%s)', node_name, state) FROM ha.status \
                WHERE state NOT IN ('running', 'streaming', 'delayed') OR state = 'running' AND role = 'standby'";
    let hint = "Start or repair them, or remove them with \"pg_ha part\".";
    refuse_any(connection, sql, "These members do not work", hint)?;
    let is_restarting = state.restart_plan().is_some_and(|plan| plan.current().is_some());
    if state.switchover.is_some() || state.schedule.is_some() || is_restarting {
        let detail = "A switchover or a restart is under way, or scheduled.".to_owned();
        return refuse(detail, "Wait for it, or cancel it.");
    }
    let sql = "SELECT dsn FROM ha.node_catalog WHERE node_name = $1";
    let dsn = connection::parse(&connection.value(sql, &[&primary.name])?.unwrap_or_default())?;
    if dsn
        .get("hostaddr")
        .or(dsn.get("host"))
        .is_none_or(|host| host.starts_with(['/', '@']))
    {
        let detail = "The primary's connection string names a Unix socket.".to_owned();
        return refuse(detail, "Give it an address with ha.node_set().");
    }
    Ok(())
}

/// Refuses what would lose its position in the WAL.
pub(super) fn of_replication(primary: &Session) -> Result<()> {
    let connection = &primary.connection;
    let peers = "SELECT DISTINCT group_name FROM ha.nodes WHERE group_name <> (SELECT group_name FROM ha.node_info())";
    let hint = format!("{ONLINE} For pg_upgrade with peers, see \"Major upgrades in place\" in the manual.");
    for name in primary.databases() {
        let database = connection.in_database(&name)?;
        let what = format!("Database \"{name}\" replicates with other groups");
        refuse_any(&database, peers, &what, &hint)?;
        let what = format!("Database \"{name}\" has subscriptions");
        refuse_any(
            &database,
            "SELECT subscription_name FROM ha.subscription_catalog",
            &what,
            &hint,
        )?;
    }
    let what = "These subscriptions would lose their positions";
    refuse_any(connection, "SELECT subname FROM pg_subscription", what, &hint)?;
    let sql = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'";
    let hint = "Let their consumers catch up, drop the slots, and create them again after the upgrade.";
    refuse_any(connection, sql, "These logical slots would be lost", hint)
}

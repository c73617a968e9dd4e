//! Additional `ha.doctor` checks for a group with several members.

mod settings;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::guc;
use crate::node::catalog::Node;
use crate::node::peer::connection::{Peer, Purpose, parse_dsn};
use crate::node::prerequisites::Check;
use crate::node::{session_limits, state_dir};
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::server;

/// All member checks.
pub(crate) fn all(local: &Node, members: usize) -> SqlResult<Vec<Check>> {
    let mut checks = crate::node::prerequisites::member_checks();
    checks.push(state_directory_check());
    checks.extend(super::rejoin::checks());
    checks.extend(settings::checks());
    checks.push(super::takeover::hba_file(local)?);
    if guc::lacks_restart_command() {
        checks.push(Check::new(
            "ha.restart_command",
            false,
            "empty",
            "a command, since ha.restart_method is command",
            "Set it in postgresql.conf and reload the configuration. Until then the server restarts itself \
             without a command.",
        ));
    }
    checks.extend(sessions(local, members)?);
    Ok(checks)
}

/// Checks that the state directory is as durable as the data. A member that loses it has to be admitted again. This
/// happens when only the data directory is on a volume.
fn state_directory_check() -> Check {
    let (data, state) = (server::data_directory(), state_dir::directory());
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    let kind = file_system(&state).unwrap_or_default();
    let ephemeral = ["overlay", "aufs", "tmpfs", "ramfs"].contains(&kind.as_str());
    let together = device(&data).is_some() && device(&data) == device(&state);
    // An explicitly configured directory on another persistent disk is taken as intended.
    let chosen = guc::state_directory().is_some() && !ephemeral;
    Check::new(
        "state directory: survives",
        together || chosen,
        if together {
            "on the data directory's file system".to_owned()
        } else {
            format!(
                "\"{}\" is on another file system ({kind}) than the data",
                state.display()
            )
        },
        "storage as durable as the data directory",
        "Set ha.state_directory to a directory on the data volume, next to the data directory, and move the \
         files there while the server is stopped. In a container, mount the volume one level above the data \
         directory.",
    )
}

/// The kind of file system that a path is on.
fn file_system(path: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    mounts
        .lines()
        .filter_map(|line| {
            let (mount, kind) = line.split_once(" - ")?;
            let point = Path::new(mount.split(' ').nth(4)?);
            let kind = kind.split(' ').next()?;
            path.starts_with(point)
                .then(|| (point.as_os_str().len(), kind.to_owned()))
        })
        .max_by_key(|(length, _)| *length)
        .map(|(_, kind)| kind)
}

/// Settings that limit replication on whichever member is primary.
const CAPACITY_SETTINGS: [&str; 4] = [
    "max_replication_slots",
    "max_wal_senders",
    "max_worker_processes",
    "max_active_replication_origins",
];

/// Checks that another member has the same replication limits as this one.
pub(super) fn same_capacity(node: &Node) -> Check {
    const WANTED: &str = "the same replication limits as this member";
    let name = format!("member \"{}\": settings", node.node_name);
    let names = format!("{{{}}}", CAPACITY_SETTINGS.join(","));
    let found = Peer::connect(&node.dsn, Purpose::Sql, InterruptMode::Interruptible).and_then(|mut peer| {
        peer.query(
            "SELECT name, setting FROM pg_catalog.pg_settings WHERE name = ANY ($1::text[]) ORDER BY name",
            &[&names],
        )
    });
    let rows = match found {
        Ok(rows) => rows,
        Err(error) => return Check::failed(name, WANTED, &error.into()),
    };
    let mut others = Vec::new();
    for row in rows {
        if let [Some(name), Some(there)] = row.as_slice()
            && let Some(here) = server::setting(name).filter(|here| here != there)
        {
            others.push(format!("{name} is {there} there, {here} here"));
        }
    }
    Check::new(
        name,
        others.is_empty(),
        if others.is_empty() {
            "equal".to_owned()
        } else {
            others.join("; ")
        },
        WANTED,
        "Either member can become primary. Set the larger value in postgresql.conf on both, and restart them, \
         standbys first.",
    )
}

/// Checks that the other members can always connect. A primary that they cannot reach loses its lease.
fn sessions(local: &Node, members: usize) -> SqlResult<Vec<Check>> {
    // Per other member: one control connection, and two for streaming and rewinds.
    let wanted = 3 * members.saturating_sub(1).max(1);
    let conninfo = parse_dsn(&local.dsn)?;
    let role = conninfo.get("user").unwrap_or_default().to_owned();
    let Some(found) = session_limits::of(&role)? else {
        return Ok(Vec::new());
    };
    let enough = |limit: i32| usize::try_from(limit).map_or(true, |limit| limit >= wanted);
    // Connection limits do not apply to superusers.
    let limits = found.is_superuser || enough(found.of_role) && enough(found.of_database);
    let has_capacity = found.is_superuser || usize::try_from(found.free).is_ok_and(|free| free >= wanted);
    let shown = |limit: i32| match limit {
        ..0 => "none".to_owned(),
        limit => limit.to_string(),
    };
    Ok(vec![
        Check::new(
            "members: connection limits",
            limits,
            format!(
                "role \"{role}\": {}, database: {}",
                shown(found.of_role),
                shown(found.of_database)
            ),
            format!("none, or at least {wanted}"),
            "If the other members cannot connect, they cannot renew this primary's lease, and it stops \
             accepting commits. Raise CONNECTION LIMIT with ALTER ROLE and ALTER DATABASE.",
        ),
        Check::new(
            "members: free connections",
            has_capacity,
            format!("{} for non-superusers", found.free.max(0)),
            format!("at least {wanted}"),
            "A member whose connection breaks could not reconnect. Raise max_connections on each member, \
             standbys first, or set connection limits on client roles.",
        ),
        Check::new(
            "members: transaction_timeout",
            !is_short(&found.transaction_timeout),
            found.transaction_timeout,
            "0, or at least 5s",
            format!(
                "It cancels the other members' requests. Run: ALTER ROLE {} SET transaction_timeout = 0",
                pgrx::spi::quote_identifier(&role)
            ),
        ),
    ])
}

/// Whether a time setting is nonzero and below five seconds.
fn is_short(time: &str) -> bool {
    let digits = time.trim_end_matches(|letter: char| !letter.is_ascii_digit());
    let unit = time.get(digits.len()..).unwrap_or_default();
    let number: u64 = digits.parse().unwrap_or(0);
    number > 0 && (matches!(unit, "" | "ms") && number < 5000 || unit == "s" && number < 5)
}

//! A running group that is to be part of a sharded cluster: what rules it out, and the settings that it needs.

use std::time::{Duration, Instant};

use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{citus, operations, superuser};
use crate::host::container;
use crate::host::settings::{self, Settings};
use crate::setup::options::ServerOptions;
use crate::setup::source::Source;
use crate::terminal::error::{Error, Result};
use crate::terminal::poll::Poll;

/// How long members get to take a parameter. One that has rejected it tries again after 30 seconds.
const PARAMETER_TIMEOUT: Duration = Duration::from_secs(40);

/// The reasons to refuse a group: a query that finds it, the end of the message, and the way out.
const REFUSALS: [(&str, &str, &str); 4] = [
    (
        "SELECT FROM ha.nodes WHERE kind <> 'former' HAVING count(DISTINCT group_name) > 1",
        "it is part of a multi-master cluster",
        "Remove the other groups with \"pg_ha part --group\" first.",
    ),
    (
        "SELECT FROM ha.schema_state WHERE automatic AND NOT dormant",
        "its schema mode is automatic",
        "Citus spreads DDL itself. Run first: SELECT ha.cluster_dissolve()",
    ),
    (
        "SELECT FROM ha.config WHERE option = 'sync_policy' AND value = 'async'",
        "its sync_policy is async",
        "A failover could lose one group's half of a transaction. Run first: SELECT ha.config_set('sync_policy', 'quorum')",
    ),
    (
        "SELECT FROM ha.status_databases WHERE replicated AND NOT is_first",
        "it replicates further databases",
        "A sharded cluster has one database. Run \"pg_ha database remove\" for the others first.",
    ),
];

/// A superuser's session with the primary of the member's group, if that group can be sharded.
pub(crate) fn open(member: Session) -> Result<Session> {
    // On a witness this fails, with the reason.
    member.node(&member.name)?;
    let primary = member.into_primary()?;
    let connection = &primary.connection;
    superuser::require(connection)?;
    // A missing view gives the error that asks for an update of the extension.
    connection.execute("SELECT FROM ha.status_shard_groups", &[])?;
    for (sql, reason, hint) in REFUSALS {
        if connection.exists(sql, &[])? {
            return Err(Error::new(format!("cannot shard group \"{}\": {reason}", primary.group)).hint(hint));
        }
    }
    if !primary.is_sharded {
        on_data_members(&primary, citus::require_available)?;
    }
    Ok(primary)
}

fn on_data_members(primary: &Session, mut work: impl FnMut(&Connection) -> Result<()>) -> Result<()> {
    for node in primary.members().filter(|node| !node.is_witness) {
        let done = if node.name == primary.name {
            work(&primary.connection)
        } else {
            primary
                .login
                .connect(node)
                .and_then(|connection| work(&connection))
        };
        done.map_err(|error| error.within(&format!("node \"{}\"", node.name)))?;
    }
    Ok(())
}

/// Gives all members the settings of a sharded group, and restarts them if need be. Returns a new session.
pub(crate) fn configure(
    options: &ServerOptions,
    primary: Session,
    connections: u32,
    archives: bool,
) -> Result<Session> {
    let missing = missing_settings(options, &primary.connection, connections, archives)?;
    let names: Vec<&str> = missing.names().collect();
    let mut primary = primary;
    if !names.is_empty() {
        let what = format!("set {} for group \"{}\"", names.join(", "), primary.group);
        options.step(&what, || set_parameters(&primary, &missing))?;
        // The primary is the last to restart, so its settings tell a later run whether this one has finished.
        options.step("restart its members, one at a time", || {
            operations::restart_own_group(primary.reopen()?)
        })?;
        primary = primary.reopen()?.into_primary()?;
        superuser::require(&primary.connection)?;
    }
    let (name, value) = citus::WITHOUT_TLS;
    let sql =
        "SELECT WHERE NOT current_setting('ssl')::boolean AND current_setting($1, true) = 'sslmode=require'";
    if citus::owner(&primary.connection)?.is_none() && primary.connection.exists(sql, &[&name])? {
        let mut without_tls = Settings::default();
        without_tls.set(name, value);
        options.step("let Citus connect without TLS", || {
            set_parameters(&primary, &without_tls)
        })?;
    }
    Ok(primary)
}

fn missing_settings(
    options: &ServerOptions,
    primary: &Connection,
    connections: u32,
    archives: bool,
) -> Result<Settings> {
    let mut current = Settings::default();
    // A limit that the user has chosen stays. A group's parameter would override a container's for good.
    let mut chosen = Vec::new();
    let rows = primary.query("SELECT name, setting, sourcefile FROM pg_settings", &[])?;
    for row in rows.iter() {
        let name = row.text("name");
        current.set(name, row.text("setting"));
        if options.sets(name) || row.text("sourcefile").ends_with(container::SETTINGS_FILE) {
            chosen.push(name);
        }
    }
    let mut missing = citus::missing_settings(|name| current.get(name).map(str::to_owned), connections);
    let (workers, minimum) = settings::WORKERS;
    if current.get(workers).and_then(|value| value.parse().ok()) < Some(minimum) {
        missing.set(workers, &minimum.to_string());
    }
    if archives && current.get("archive_mode") == Some("off") {
        missing.set("archive_mode", "on");
    }
    missing.retain(|name| !name.starts_with("max_") || !chosen.contains(&name));
    Ok(missing)
}

/// Sets the group's parameters. Returns when every member uses the values, or would after a restart.
fn set_parameters(primary: &Session, parameters: &Settings) -> Result<()> {
    let value = |name| parameters.get(name).unwrap_or_default();
    for name in parameters.names() {
        let sql = "SELECT ha.parameter_set($1, $2)";
        primary.connection.execute(sql, &[&name, &value(name)])?;
    }
    let began = Instant::now();
    on_data_members(primary, |connection| {
        let mut poll = Poll::within(PARAMETER_TIMEOUT.saturating_sub(began.elapsed()));
        for name in parameters.names() {
            let sql = "SELECT FROM pg_settings WHERE name = $1 AND (pending_restart OR setting = $2)";
            while !connection.exists(sql, &[&name, &value(name)])? {
                if !poll.goes_on() {
                    return Err(
                        Error::new(format!("the member has not taken the new value of \"{name}\""))
                            .hint("\"pg_ha doctor\" shows why. Then run this command again."),
                    );
                }
            }
        }
        Ok(())
    })
}

/// How many connections a shard needs: Citus opens up to the coordinator's `max_connections` to each.
pub(crate) fn connections(source: &Source) -> Result<u32> {
    let limit = source.connection().value("SHOW max_connections", &[])?;
    let limit: u32 = limit.and_then(|limit| limit.parse().ok()).unwrap_or_default();
    Ok(limit.saturating_add(citus::CONNECTION_RESERVE))
}

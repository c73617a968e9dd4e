//! Sync events. `ha.sync_event` writes a marker into the local stream, and `ha.wait_for_sync_event` waits on a
//! subscriber until everything before the marker is applied.
//!
//! Markers are not forwarded. For a forwarded origin, the subscriber asks the forwarding node to wait for the marker
//! and then write its own, which follows the forwarded changes in its stream.

use std::time::{Duration, Instant};

use pg_ha_model::Lsn;
use pg_ha_replication::origin::forwarding;

use super::position;
use crate::guc;
use crate::logical::catalog::worker_config::{self, PlannedSubscription};
use crate::node::catalog;
use crate::node::local::{reject_in_recovery, require_local_node};
use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::{FirstValue, InterruptMode};

/// The longest time that another node is asked to wait in one call.
const MAX_REMOTE_WAIT: Duration = Duration::from_secs(1);

/// Writes the marker and returns its end LSN.
pub(crate) fn sync_event() -> SqlResult<i64> {
    reject_in_recovery("write a sync event")?;
    let node = require_local_node()?;
    Ok(position::write_named_marker(&node.node_name).cast_signed())
}

/// Waits until everything that the origin committed before `lsn` is applied here.
pub(crate) fn wait_for_sync_event(origin: &str, lsn: u64, timeout: Option<Duration>) -> SqlResult<bool> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    match wait(origin, lsn, deadline, &[])? {
        WaitResult::Applied => Ok(true),
        WaitResult::TimedOut => Ok(false),
        WaitResult::NotSubscribed => Err(unknown(origin)?),
    }
}

/// Waits on behalf of a node to which this one forwards the origin's changes, then returns a local marker that follows
/// them. Returns 0 if this node does not receive them, and `None` on timeout. `asked` lists the nodes already visited.
pub(crate) fn pass_sync_event(
    origin: &str,
    lsn: u64,
    timeout: Duration,
    asked: &[i32],
) -> SqlResult<Option<i64>> {
    match wait(origin, lsn, Some(Instant::now() + timeout), asked)? {
        WaitResult::Applied => sync_event().map(Some),
        WaitResult::TimedOut => Ok(None),
        WaitResult::NotSubscribed => Ok(Some(0)),
    }
}

/// The result of waiting for an origin's changes.
enum WaitResult {
    Applied,
    TimedOut,
    /// No subscription delivers them.
    NotSubscribed,
}

fn wait(origin: &str, lsn: u64, deadline: Option<Instant>, asked: &[i32]) -> SqlResult<WaitResult> {
    let subscriptions = worker_config::subscriptions(None)?;
    let nodes = worker_config::nodes()?;
    // Any member's name identifies its group, because the marker was written by the member that was primary then.
    let group_of = |name: &str| {
        let node = nodes.iter().find(|node| node.node_name == name)?;
        Some(node.group_name.as_str())
    };
    let group = group_of(origin);
    let delivers = |from: &&PlannedSubscription| group.is_some() && group_of(&from.provider_name) == group;
    if let Some(from) = subscriptions.iter().find(delivers) {
        return wait_applied(from, lsn, deadline);
    }
    let mut result = WaitResult::NotSubscribed;
    let forwards = |path: &&PlannedSubscription| {
        !asked.contains(&path.provider_node)
            && path
                .forward_origins
                .iter()
                .any(|name| name == origin || name == forwarding::ALL)
    };
    // Wait for every path, because each may deliver different tables.
    for path in subscriptions.iter().filter(forwards) {
        let Some(marker) = wait_on_provider(path, origin, lsn, deadline, asked)? else {
            return Ok(WaitResult::TimedOut);
        };
        if marker == 0 {
            continue;
        }
        result = wait_applied(path, marker, deadline)?;
        if !matches!(result, WaitResult::Applied) {
            return Ok(result);
        }
    }
    Ok(result)
}

/// Waits until a subscription has applied its provider's changes up to `lsn`.
fn wait_applied(from: &PlannedSubscription, lsn: u64, deadline: Option<Instant>) -> SqlResult<WaitResult> {
    let is_applied = || Ok(position::is_applied(from.id, lsn));
    Ok(if position::wait(left(deadline), is_applied)? {
        WaitResult::Applied
    } else {
        WaitResult::TimedOut
    })
}

fn left(deadline: Option<Instant>) -> Option<Duration> {
    deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
}

/// Polls a forwarding provider until it has the origin's changes, and returns its marker that follows them.
fn wait_on_provider(
    path: &PlannedSubscription,
    origin: &str,
    lsn: u64,
    deadline: Option<Instant>,
    asked: &[i32],
) -> SqlResult<Option<u64>> {
    let local = require_local_node()?.node_id;
    let asked: Vec<String> = asked.iter().chain([&local]).map(i32::to_string).collect();
    let asked = format!("{{{}}}", asked.join(","));
    // Leave it time to ask other nodes in turn.
    let max_wait = MAX_REMOTE_WAIT.min(guc::connect_timeout() / 4);
    let mut peer = Peer::connect(&path.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    loop {
        let left = left(deadline);
        let time = format!(
            "{} ms",
            left.map_or(max_wait, |left| left.min(max_wait)).as_millis()
        );
        let rows = peer.query(
            "SELECT ha.pass_sync_event($1, $2::pg_lsn, $3::interval, $4::integer[])::text",
            &[origin, &Lsn(lsn).to_string(), &time, &asked],
        )?;
        if let Some(marker) = rows.value() {
            return marker
                .parse::<Lsn>()
                .map(|marker| Some(marker.0))
                .map_err(|error| {
                    report!(
                        ERRCODE_PROTOCOL_VIOLATION,
                        "{} returned an invalid LSN: {error}",
                        peer.name()
                    )
                });
        }
        if left.is_some_and(|left| left.is_zero()) {
            return Ok(None);
        }
    }
}

fn unknown(origin: &str) -> SqlResult<Report> {
    let subscriptions = worker_config::subscriptions(None)?;
    let providers: Vec<String> = subscriptions
        .iter()
        .map(|subscription| format!("\"{}\"", subscription.provider_name))
        .collect();
    let report = report!(
        ERRCODE_UNDEFINED_OBJECT,
        "no subscription on this node receives changes of origin \"{origin}\""
    );
    if providers.is_empty() {
        return Ok(report
            .detail("This node has no subscriptions.")
            .hint("Pass the name of a node that this node subscribes to. See ha.subscriptions."));
    }
    let known = catalog::all()?.iter().any(|node| node.node_name == origin);
    Ok(report
        .detail(format!(
            "Its subscriptions receive changes of {}.",
            providers.join(", ")
        ))
        .hint(if !known {
            "Pass the name of a node that this node subscribes to. See ha.subscriptions."
        } else {
            "Subscribe to that node, or have its changes forwarded by setting forward_origins with \
         ha.sub_alter_options()."
        }))
}

//! A client of a group that behaves like an application: a connection string with all members and
//! `target_session_attrs=read-write`, a row every few milliseconds, and a timeout after which it reconnects. It records
//! each acknowledged row with the node, the time and the epoch.
//!
//! Each member also has a single-host client, so that a primary that is cut off only from the other members still gets
//! writes that it could wrongly acknowledge.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use postgres::{Config, NoTls};
pub(crate) use testkit::group::ACKNOWLEDGED_TABLE as TABLE;
use testkit::slowed;

use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};

/// With each row the server returns its name, its epoch and its WAL position.
pub(crate) const INSERT: &str = "INSERT INTO acknowledged (id) VALUES ($1) RETURNING
    (SELECT node_name::text FROM ha.node_states() WHERE is_local),
    (SELECT epoch FROM ha.node_states() WHERE is_local),
    (pg_current_wal_insert_lsn() - '0/0')::bigint";

/// How long a member may take to accept a connection, or a row.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(700);
const PAUSE: Duration = Duration::from_millis(5);
/// The pause before reconnecting after no member accepted writes.
const RECONNECT_PAUSE: Duration = Duration::from_millis(25);
/// The pause of a single-host client, whose member usually rejects writes.
const SINGLE_HOST_PAUSE: Duration = Duration::from_millis(50);

/// A row that a server said was committed.
#[derive(Debug, Clone)]
pub(crate) struct Acknowledgement {
    pub(crate) id: i64,
    pub(crate) node: String,
    pub(crate) epoch: i64,
    /// The end of the WAL as the row was written.
    pub(crate) position: i64,
    /// When the row was sent, and when the reply arrived.
    pub(crate) sent: Instant,
    pub(crate) at: Instant,
}

#[derive(Debug, Default)]
struct WriteLog {
    acknowledged: Vec<Acknowledgement>,
    /// How many of them belong to the multi-host client.
    count: usize,
    /// The longest time between two of those, and the time of the last one.
    longest_gap: Duration,
    last: Option<Instant>,
}

#[derive(Debug)]
struct Shared {
    stop: AtomicBool,
    next: AtomicU64,
    seen: Mutex<WriteLog>,
}

/// The clients. A server that does not respond in time is abandoned, but its late acknowledgements are recorded too.
#[derive(Debug)]
pub(crate) struct Writer {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Writer {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            next: AtomicU64::new(1),
            seen: Mutex::default(),
        });
        let all = Client {
            connection_strings: all_members(cluster),
            knows_all: true,
            pause: PAUSE,
        };
        let of_one = cluster.nodes.iter().map(|node| Client {
            connection_strings: vec![one_member(cluster, node)],
            knows_all: false,
            pause: SINGLE_HOST_PAUSE,
        });
        let threads = std::iter::once(all).chain(of_one).map(|client| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || run(&shared, &client))
        });
        Self {
            threads: threads.collect(),
            shared,
        }
    }

    fn with<R>(&self, inspect: impl FnOnce(&mut WriteLog) -> R) -> R {
        inspect(&mut self.shared.seen.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The number of rows acknowledged to the multi-host client.
    pub(crate) fn acknowledged(&self) -> usize {
        self.with(|seen| seen.count)
    }

    /// Waits until `count` more rows were acknowledged.
    pub(crate) fn wait_for_more(&self, count: usize) -> Result<()> {
        let before = self.acknowledged();
        wait::until(&format!("{count} more rows are acknowledged"), TIMEOUT, || {
            let now = self.acknowledged();
            Ok(Probe::when(
                now >= before + count,
                format!("{} more", now - before),
            ))
        })
    }

    /// The longest time without an acknowledgement since the last call, up to now.
    pub(crate) fn take_longest_gap(&self) -> Duration {
        self.with(|seen| {
            let running = seen.last.map_or(Duration::ZERO, |last| last.elapsed());
            std::mem::take(&mut seen.longest_gap).max(running)
        })
    }

    /// Ends the client, and checks that no two members acknowledged in the same period and that no acknowledged row is
    /// missing on any member; but for those in the last `bytes` of an epoch's WAL.
    pub(crate) fn check(self, cluster: &Cluster, bytes: i64) -> Result<usize> {
        self.check_on(cluster, &cluster.nodes.iter().collect::<Vec<_>>(), bytes)
    }

    /// Like [`Self::check`], but looks for the rows on these members only.
    pub(crate) fn check_on(mut self, cluster: &Cluster, members: &[&Node], bytes: i64) -> Result<usize> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("the writer panicked"))?;
        }
        let acknowledged = self.with(|seen| seen.acknowledged.clone());
        ensure!(
            !acknowledged.is_empty(),
            "the writer was never acknowledged anything"
        );
        check_epoch_order(&acknowledged)?;
        let primary = group::primary(cluster)?;
        let position = primary.text("SELECT pg_current_wal_flush_lsn()")?;
        for node in members {
            if node.number != primary.number {
                let reached = format!("SELECT coalesce(pg_last_wal_replay_lsn() >= '{position}', false)");
                wait::until(
                    &format!("{} has replayed up to {position}", node.name),
                    TIMEOUT,
                    || {
                        let answer = node.text(&reached)?;
                        Ok(Probe::when(answer == "t", "behind"))
                    },
                )?;
            }
            let there: BTreeSet<i64> = node
                .rows("SELECT id FROM acknowledged")?
                .iter()
                .filter_map(|row| row.first()?.as_deref()?.parse().ok())
                .collect();
            nothing_missing(&acknowledged, &there, bytes).with_context(|| format!("on {}", node.name))?;
        }
        Ok(acknowledged.len())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// Checks that each epoch has one node, and that no row is acknowledged in an epoch if it was sent after an
/// acknowledgement in a later epoch. (A row sent earlier may be acknowledged late, by a server that was frozen just
/// before its reply.)
pub(crate) fn check_epoch_order(acknowledged: &[Acknowledgement]) -> Result<()> {
    let mut first: BTreeMap<i64, &Acknowledgement> = BTreeMap::new();
    for row in acknowledged {
        let earlier = first.entry(row.epoch).or_insert(row);
        ensure_rows!(
            earlier.node == row.node,
            "both {} and {} acknowledged rows in epoch {}",
            earlier.node,
            row.node,
            row.epoch
        );
        if row.at < earlier.at {
            *earlier = row;
        }
    }
    for row in acknowledged {
        let later = first.range(row.epoch + 1..).map(|(_, later)| later);
        if let Some(later) = later
            .filter(|later| later.at < row.sent)
            .min_by_key(|later| later.at)
        {
            bail_rows!(
                "{} acknowledged row {} in epoch {}, which was sent {} ms after {} had acknowledged row {} in epoch {}",
                row.node,
                row.id,
                row.epoch,
                (row.sent - later.at).as_millis(),
                later.node,
                later.id,
                later.epoch
            );
        }
    }
    Ok(())
}

/// `bytes`: how much of the end of an epoch's WAL may be lost.
pub(crate) fn nothing_missing(
    acknowledged: &[Acknowledgement],
    there: &BTreeSet<i64>,
    bytes: i64,
) -> Result<()> {
    let missing: Vec<&Acknowledgement> = acknowledged
        .iter()
        .filter(|row| !there.contains(&row.id))
        .collect();
    let mut epochs: BTreeMap<i64, (i64, i64)> = BTreeMap::new();
    for row in &missing {
        let (from, to) = epochs.entry(row.epoch).or_insert((row.position, row.position));
        (*from, *to) = ((*from).min(row.position), (*to).max(row.position));
    }
    let most = epochs.values().map(|(from, to)| to - from).max().unwrap_or(0);
    let allowed = missing.is_empty() || (bytes > 0 && most <= bytes);
    if let (false, Some(first), Some(last)) = (allowed, missing.first(), missing.last()) {
        bail_rows!(
            "{} of {} acknowledged rows are missing, from {} of {} in epoch {} to {} of {} in epoch {}, over {most} bytes of WAL",
            missing.len(),
            acknowledged.len(),
            first.id,
            first.node,
            first.epoch,
            last.id,
            last.node,
            last.epoch,
        );
    }
    Ok(())
}

/// The configuration of one client.
#[derive(Debug, Clone)]
struct Client {
    /// They are tried in turn.
    connection_strings: Vec<String>,
    knows_all: bool,
    pause: Duration,
}

fn one_member(cluster: &Cluster, node: &Node) -> String {
    format!(
        "host={} port={} dbname={} user=postgres application_name=writer_of_one",
        node.directory.display(),
        node.port,
        cluster.database
    )
}

/// Connection strings that name all members, each with another one first.
fn all_members(cluster: &Cluster) -> Vec<String> {
    let count = cluster.nodes.len();
    let rotated = |first: usize| {
        let members = || cluster.nodes.iter().cycle().skip(first).take(count);
        let hosts: Vec<String> = members()
            .map(|node| node.directory.display().to_string())
            .collect();
        let ports: Vec<String> = members().map(|node| node.port.to_string()).collect();
        format!(
            "host={} port={} dbname={} user=postgres application_name=writer target_session_attrs=read-write",
            hosts.join(","),
            ports.join(","),
            cluster.database
        )
    };
    (0..count).map(rotated).collect()
}

/// Connects and writes, again and again. A session that does not answer in time is left to itself; the next one begins
/// with another member, since the first may be one that accepts connections and says nothing.
fn run(shared: &Arc<Shared>, client: &Client) {
    let mut last_session = Instant::now();
    for connection_string in client.connection_strings.iter().cycle() {
        if shared.stop.load(Ordering::Relaxed) {
            return;
        }
        let (alive, signs) = mpsc::channel();
        let (writer, connection_string) = (Arc::clone(shared), connection_string.clone());
        let of = client.clone();
        thread::spawn(move || {
            // The server rejected the write or is gone. The waiting thread sees the progress signals end.
            let _ended = write_through(&writer, &of, &connection_string, &alive);
        });
        let connected = signs.recv_timeout(slowed(CLIENT_TIMEOUT)).is_ok();
        while connected && signs.recv_timeout(slowed(CLIENT_TIMEOUT)).is_ok() {}
        wait::pause(slowed(if connected {
            last_session = Instant::now();
            client.pause
        } else if client.knows_all {
            // Each attempt costs every member a process. A member that accepts writes meanwhile has its own client.
            RECONNECT_PAUSE.max(last_session.elapsed() / 10)
        } else {
            SINGLE_HOST_PAUSE
        }));
    }
}

/// Writes until the session fails, or no thread waits for its progress signals any more.
fn write_through(
    shared: &Shared,
    client: &Client,
    connection_string: &str,
    alive: &Sender<()>,
) -> Result<()> {
    let mut session = connection_string.parse::<Config>()?.connect(NoTls)?;
    alive.send(())?;
    let statement = session.prepare(INSERT)?;
    while !shared.stop.load(Ordering::Relaxed) {
        let acknowledgement = match write(shared, &mut session, &statement) {
            // A single-host client retries in the same session. A new session per attempt would cost the member more
            // than the statement.
            Err(error) if !client.knows_all && is_read_only(&error) => {
                alive.send(())?;
                wait::pause(slowed(client.pause));
                continue;
            }
            written => written?,
        };
        {
            let mut seen = shared.seen.lock().unwrap_or_else(PoisonError::into_inner);
            let now = acknowledgement.at;
            if client.knows_all {
                if let Some(last) = seen.last {
                    seen.longest_gap = seen.longest_gap.max(now.saturating_duration_since(last));
                }
                seen.last = seen.last.max(Some(now));
                seen.count += 1;
            }
            seen.acknowledged.push(acknowledgement);
        }
        alive.send(())?;
        wait::pause(slowed(client.pause));
    }
    Ok(())
}

fn is_read_only(error: &anyhow::Error) -> bool {
    sql::server_error(error).is_some_and(|server_error| server_error.sqlstate == "25006")
}

fn write(
    shared: &Shared,
    session: &mut postgres::Client,
    statement: &postgres::Statement,
) -> Result<Acknowledgement> {
    let id = shared.next.fetch_add(1, Ordering::Relaxed).cast_signed();
    let sent = Instant::now();
    let row = session.query_one(statement, &[&id])?;
    let at = Instant::now();
    Ok(Acknowledgement {
        id,
        node: row.get(0),
        epoch: row.get(1),
        position: row.get(2),
        sent,
        at,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(id: i64, node: &str, epoch: i64) -> Acknowledgement {
        Acknowledgement {
            id,
            node: node.to_owned(),
            epoch,
            position: id * 100,
            sent: Instant::now(),
            at: Instant::now(),
        }
    }

    #[test]
    fn two_primaries_at_once_are_detected() {
        let check = |rows: &[Acknowledgement]| check_epoch_order(rows).is_ok();
        assert!(check(&[row(1, "a", 1), row(2, "b", 2), row(3, "a", 3)]));
        assert!(!check(&[row(1, "a", 1), row(2, "b", 2), row(3, "a", 1)]));
        assert!(!check(&[row(1, "a", 1), row(2, "b", 1)]));
    }

    #[test]
    fn lost_rows_are_detected_unless_few_and_allowed() {
        let rows = [row(1, "a", 1), row(2, "a", 1), row(3, "a", 1), row(4, "b", 2)];
        let check =
            |there: &[i64], bytes| nothing_missing(&rows, &there.iter().copied().collect(), bytes).is_ok();
        assert!(check(&[1, 2, 3, 4], 0));
        assert!(!check(&[1, 2, 4], 0));
        assert!(check(&[1, 4], 100));
        assert!(!check(&[4], 100));
    }
}

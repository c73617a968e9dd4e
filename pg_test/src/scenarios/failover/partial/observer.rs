//! The observer of a member with data: how far its WAL has really come, and what its `ha.status` and doctor say.
//!
//! It asks through the Unix socket, in threads of its own, since any question to a faulty member may hang.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::harness::node::Node;
use crate::harness::sql::{Row, Session};
use crate::harness::wait;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);
const DOCTOR_INTERVAL: Duration = Duration::from_secs(3);

const PROGRESS: &str = "SELECT
    CASE WHEN pg_is_in_recovery() THEN coalesce(pg_last_wal_receive_lsn(), '0/0') ELSE pg_current_wal_flush_lsn() END - '0/0',
    CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0',
    CASE WHEN NOT pg_is_in_recovery() THEN (SELECT string_agg(node_name, ' ') FROM ha.status WHERE state = 'streaming') END";

/// The check of automatic failover lists all standbys, whatever is wrong with them.
const FINDINGS: &str =
    "SELECT check_name, found FROM ha.doctor() WHERE NOT ok AND check_name <> 'automatic failover'";

/// A WAL position, and when it last changed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    pub(super) lsn: u64,
    pub(super) since: Instant,
}

impl Position {
    fn set(&mut self, lsn: u64) {
        if lsn != self.lsn {
            (self.lsn, self.since) = (lsn, Instant::now());
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Observation {
    /// On a primary, both are the flush position.
    pub(super) received: Position,
    pub(super) replayed: Position,
    /// On a primary: the members that its `ha.status` calls `streaming`.
    pub(super) streaming: String,
    /// When it last answered, and when it last refused a session because it was starting or being rebuilt.
    pub(super) answered: Instant,
    pub(super) refused: Option<Instant>,
    /// The doctor's latest findings.
    pub(super) findings: Vec<String>,
    /// When the call of the doctor began that has not returned yet.
    pub(super) doctor_since: Option<Instant>,
    is_doctor_wanted: bool,
    has_ended: bool,
}

#[derive(Debug)]
pub(super) struct Observer {
    pub(super) name: String,
    shared: Arc<Mutex<Observation>>,
}

fn lock(shared: &Mutex<Observation>) -> MutexGuard<'_, Observation> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Observer {
    /// Call it before the fault, which may keep new sessions from starting.
    pub(super) fn start(node: &Node) -> Result<Self> {
        let now = Instant::now();
        let position = Position { lsn: 0, since: now };
        let shared = Arc::new(Mutex::new(Observation {
            received: position,
            replayed: position,
            streaming: String::new(),
            answered: now,
            refused: None,
            findings: Vec::new(),
            doctor_since: None,
            is_doctor_wanted: false,
            has_ended: false,
        }));
        repeat(node, node.session()?, &shared, PROGRESS_INTERVAL, read_progress);
        let ask_doctor = |session: &mut Session, shared: &Mutex<Observation>| {
            if !lock(shared).is_doctor_wanted {
                return Ok(());
            }
            lock(shared).doctor_since = Some(Instant::now());
            let found = findings(session);
            let mut seen = lock(shared);
            seen.doctor_since = None;
            seen.findings.clear();
            seen.findings.extend(found?);
            Ok(())
        };
        repeat(node, node.session()?, &shared, DOCTOR_INTERVAL, ask_doctor);
        Ok(Self {
            name: node.name.clone(),
            shared,
        })
    }

    pub(super) fn observation(&self) -> Observation {
        lock(&self.shared).clone()
    }

    /// The doctor is costly, so it runs only while a check waits for it.
    pub(super) fn want_doctor(&self, is_wanted: bool) {
        let mut seen = lock(&self.shared);
        seen.is_doctor_wanted = is_wanted;
        if !is_wanted {
            seen.findings.clear();
        }
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        lock(&self.shared).has_ended = true;
    }
}

/// Asks again and again in one session, and opens another after an error.
fn repeat(
    node: &Node,
    first: Session,
    shared: &Arc<Mutex<Observation>>,
    interval: Duration,
    ask: impl Fn(&mut Session, &Mutex<Observation>) -> Result<()> + Send + 'static,
) {
    let (directory, port) = (node.directory.clone(), node.port);
    let (database, name) = (node.database.clone(), node.name.clone());
    let shared = Arc::clone(shared);
    thread::spawn(move || {
        let mut kept = Some(first);
        while !lock(&shared).has_ended {
            let session = kept
                .take()
                .map_or_else(|| Session::connect(&directory, port, &database, &name), Ok);
            match session {
                Ok(mut session) => kept = ask(&mut session, &shared).is_ok().then_some(session),
                // A shutdown that hangs is no progress.
                Err(error) if format!("{error:#}").contains("shutting down") => {}
                Err(_) => lock(&shared).refused = Some(Instant::now()),
            }
            wait::pause(interval);
        }
    });
}

fn read_progress(session: &mut Session, shared: &Mutex<Observation>) -> Result<()> {
    for row in session.rows(PROGRESS)? {
        if let [Some(received), Some(replayed), streaming] = row.as_slice() {
            let mut seen = lock(shared);
            seen.received.set(received.parse()?);
            seen.replayed.set(replayed.parse()?);
            seen.streaming = streaming.clone().unwrap_or_default();
            seen.answered = Instant::now();
        }
    }
    Ok(())
}

fn findings(session: &mut Session) -> Result<Vec<String>> {
    let line = |row: Row| {
        row.into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(": ")
            .replace('\n', " ")
    };
    Ok(session.rows(FINDINGS)?.into_iter().map(line).collect())
}

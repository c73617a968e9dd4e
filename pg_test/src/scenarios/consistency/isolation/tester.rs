//! The tester: runs a schedule with its sessions spread over servers, and records what each step gave.
//!
//! PostgreSQL's own cannot do that. It watches one server, and stops at a step whose session still waits. This one puts such a
//! step off.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postgres::{Client, NoTls, SimpleQueryMessage};

use super::spec::{Spec, Step};
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// No view shows every wait for another group, so a slower step counts as waiting if that group has locks. A wrong guess only
/// makes more steps overlap.
const QUIET_TIME: Duration = Duration::from_millis(200);

const TABLES: &str = "SELECT c.oid::regclass::text, xpath('//s/text()', query_to_xml(format(
        'SELECT count(*) || '' '' || sum(hashtext(ROW(t.*)::text)) AS s FROM ONLY %s t', c.oid::regclass), false, false, ''))
    FROM pg_class c WHERE relkind = 'r' AND relpersistence = 'p'
     AND relnamespace::regnamespace::text NOT IN ('pg_catalog', 'information_schema', 'ha') ORDER BY 1";

/// Some teardowns leave objects behind.
const SWEEP: &str = "DO $$BEGIN
    IF EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass AND refobjid = 'public'::regnamespace) THEN
        DROP SCHEMA public CASCADE; CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC;
    END IF; END$$";

/// What became of a step. Times count the starts and ends of steps, from 1.
#[derive(Clone, Default)]
pub(super) struct Record {
    pub(super) server: usize,
    pub(super) start: usize,
    pub(super) end: usize,
    /// The SQLSTATE, or each statement's count and sorted rows.
    pub(super) result: String,
    pub(super) error: Option<String>,
    /// Afterwards, its session had a snapshot or a lock.
    pub(super) holds: bool,
    /// Afterwards, its session was in a transaction block.
    pub(super) in_block: bool,
}

pub(super) struct Run {
    /// In the order of the schedule.
    pub(super) records: Vec<Record>,
    /// Each server's tables, read right after the last step.
    pub(super) tables: Vec<String>,
}

struct Seat {
    server: usize,
    pid: i32,
    /// None while a step runs.
    client: Option<Client>,
    holds: bool,
}

pub(super) struct Tester<'a> {
    spec: &'a Spec,
    /// One for each server.
    observers: Vec<Session>,
    seats: Vec<Seat>,
}

/// Returns [`Record::result`] and [`Record::error`].
fn execute(client: &mut Client, sql: &str) -> (String, Option<String>) {
    let messages = match client.simple_query(sql) {
        Ok(messages) => messages,
        Err(error) => {
            let text = error.as_db_error().map_or(error.to_string(), ToString::to_string);
            return (
                error.code().map_or("closed", |code| code.code()).to_owned(),
                Some(text),
            );
        }
    };
    let (mut results, mut rows) = (Vec::new(), Vec::new());
    for message in messages {
        match message {
            SimpleQueryMessage::Row(row) => {
                let cells = (0..row.len()).map(|column| row.get(column).unwrap_or("NULL"));
                rows.push(cells.collect::<Vec<_>>().join("|"));
            }
            SimpleQueryMessage::CommandComplete(count) => {
                rows.sort();
                results.push(format!("{count} {:?}", std::mem::take(&mut rows)));
            }
            _ => {}
        }
    }
    (results.join("; "), None)
}

impl<'a> Tester<'a> {
    /// `place` gives the server of each session. The spec's setup and teardown run on the first.
    pub(super) fn connect(spec: &'a Spec, servers: &[&Node], place: impl Fn(usize) -> usize) -> Result<Self> {
        let seat = |session| -> Result<Seat> {
            let server = place(session);
            let dsn = format!("{} options='-c statement_timeout=60s'", servers[server].dsn());
            let mut client = Client::connect(&dsn, NoTls)?;
            let pid = client.query_one("SELECT pg_backend_pid()", &[])?.try_get(0)?;
            Ok(Seat {
                server,
                pid,
                client: Some(client),
                holds: false,
            })
        };
        Ok(Tester {
            spec,
            observers: servers.iter().map(|node| node.session()).collect::<Result<_>>()?,
            seats: (0..spec.sessions).map(seat).collect::<Result<_>>()?,
        })
    }

    pub(super) fn run(&mut self, steps: &[Step]) -> Result<Run> {
        self.observers[0].exec(SWEEP)?;
        self.spec
            .setup
            .iter()
            .try_for_each(|sql| self.observers[0].exec(sql))?;
        let records = self.play(steps)?;
        let tables = self
            .observers
            .iter_mut()
            .map(|observer| Ok(sql::show(&observer.rows(TABLES)?)));
        let tables = tables.collect::<Result<_>>()?;
        for client in self.seats.iter_mut().filter_map(|seat| seat.client.as_mut()) {
            client.batch_execute("DISCARD ALL")?;
        }
        // It may name an object that this order of the steps has not created.
        let _ = self.observers[0].exec(&self.spec.teardown);
        self.observers[0].exec("DISCARD ALL")?;
        Ok(Run { records, tables })
    }

    fn play(&mut self, steps: &[Step]) -> Result<Vec<Record>> {
        let mut records = vec![Record::default(); steps.len()];
        let (sender, ended) = mpsc::channel();
        let (mut time, mut last_event) = (0, Instant::now());
        while time < 2 * steps.len() {
            let can_start = |index: &usize| {
                records[*index].start == 0 && self.seats[steps[*index].session].client.is_some()
            };
            let next = (0..steps.len()).find(can_start);
            if let Some(index) = next
                && self.all_wait(last_event.elapsed())?
            {
                let (step, sender) = (steps[index].clone(), sender.clone());
                let seat = &mut self.seats[step.session];
                let mut client = seat.client.take().context("the session is busy")?;
                thread::spawn(move || _ = sender.send((index, execute(&mut client, &step.sql), client)));
                (time, last_event) = (time + 1, Instant::now());
                (records[index].start, records[index].server) = (time, seat.server);
            }
            if let Ok((index, outcome, client)) = ended.recv_timeout(POLL_INTERVAL) {
                let (seat, record) = (&mut self.seats[steps[index].session], &mut records[index]);
                let state = self.observers[seat.server].text(&format!(
                    "SELECT concat(state <> 'idle', backend_xmin IS NOT NULL
                            OR a.pid IN (SELECT pid FROM pg_locks WHERE locktype <> 'virtualxid' AND mode <> 'SIReadLock'))
                       FROM pg_stat_get_activity({}) a",
                    seat.pid
                )).with_context(|| format!("after {outcome:?}"))?;
                (time, last_event) = (time + 1, Instant::now());
                (record.result, record.error) = outcome;
                (record.end, record.in_block, record.holds) =
                    (time, state.starts_with('t'), state.get(1..) == Some("t"));
                (seat.client, seat.holds) = (Some(client), record.holds);
            }
        }
        Ok(records)
    }

    /// Whether each running step waits for another session.
    fn all_wait(&mut self, quiet: Duration) -> Result<bool> {
        let pids: Vec<i32> = self.seats.iter().map(|seat| seat.pid).collect();
        for seat in self.seats.iter().filter(|seat| seat.client.is_none()) {
            let is_remote_rival =
                |other: &Seat| other.server != seat.server && (other.holds || other.client.is_none());
            // A session of the same group can be in the way too, by delaying an applier.
            let is_overdue = self.observers.len() > 1
                && quiet > 10 * QUIET_TIME
                && self
                    .seats
                    .iter()
                    .any(|other| other.holds && other.pid != seat.pid);
            let is_blocked = format!(
                "SELECT pg_isolation_test_session_is_blocked({}, ARRAY{pids:?})",
                seat.pid
            );
            let waits = is_overdue
                || quiet > QUIET_TIME && self.seats.iter().any(is_remote_rival)
                || self.observers[seat.server].text(&is_blocked)? == "t";
            if !waits {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

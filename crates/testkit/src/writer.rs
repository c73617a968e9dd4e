//! A client that writes one row every few milliseconds to the current primary, through libpq with several hosts and
//! `target_session_attrs=read-write`. It records which rows were acknowledged, and when.
//!
//! Like an application's pool, it abandons a connection that does not respond for half a second and opens others
//! meanwhile, since libpq itself waits two seconds for a silent host. An abandoned connection stays open, and its late
//! acknowledgements count. A client of the router waits instead, since the router finds the primary.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;

pub use crate::group::ACKNOWLEDGED_TABLE as TABLE;
use crate::process;

/// Between two rows.
const PAUSE: Duration = Duration::from_millis(5);
/// The same, for a writer that only accompanies a long procedure.
const SLOW_PAUSE: Duration = Duration::from_millis(50);
/// A connection that has not answered for so long is given up.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Between two attempts to connect, when the last one has ended, and when it hangs.
const RETRY: Duration = Duration::from_millis(30);
const PARALLEL_RETRY: Duration = Duration::from_millis(200);
const MAX_ATTEMPTS: usize = 16;

#[derive(Debug, Default)]
struct WriteLog {
    acknowledged: Vec<i64>,
    last: Option<Instant>,
    longest_gap: Duration,
}

#[derive(Debug, Default)]
struct Shared {
    /// It keeps one connection, however long that takes to respond.
    patient: bool,
    /// Statements that failed, and connections that were lost.
    errors: AtomicUsize,
    is_slow: AtomicBool,
    stop: AtomicBool,
    next: AtomicI64,
    /// The connection that writes; 0: none does.
    active: AtomicUsize,
    /// Connections that are being made.
    attempts: AtomicUsize,
    seen: Mutex<WriteLog>,
    /// The clients that run.
    clients: Mutex<BTreeSet<u32>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
pub struct Writer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

/// Host and port of each server, as one connection string.
pub fn conninfo(hosts: &[(String, u16)], database: &str) -> String {
    let list = |part: &dyn Fn(&(String, u16)) -> String| hosts.iter().map(part).collect::<Vec<_>>().join(",");
    format!(
        "host={} port={} dbname={database} user=postgres target_session_attrs=read-write connect_timeout=2 \
         application_name=writer",
        list(&|(host, _)| host.clone()),
        list(&|(_, port)| port.to_string())
    )
}

/// The question how many of these rows a server has.
pub fn count(acknowledged: &[i64]) -> String {
    let mut sorted = acknowledged.to_vec();
    sorted.sort_unstable();
    let mut ranges: Vec<(i64, i64)> = Vec::new();
    for id in sorted {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == id => *last = id,
            _ => ranges.push((id, id)),
        }
    }
    let ranges: Vec<String> = ranges
        .iter()
        .map(|(first, last)| format!("[{first},{last}]"))
        .collect();
    format!(
        "SELECT count(*) FROM acknowledged WHERE id <@ '{{{}}}'::int8multirange",
        ranges.join(",")
    )
}

impl Writer {
    /// `psql` makes a psql without arguments, as the user and in the network of the client. Rows are numbered from
    /// `first` on.
    pub fn start(psql: impl Fn() -> Command + Send + 'static, conninfo: String, first: i64) -> Self {
        Self::start_with(psql, conninfo, first, false)
    }

    /// Starts a client of the router, which waits for its connection instead of opening others.
    pub fn start_patient(psql: impl Fn() -> Command + Send + 'static, conninfo: String) -> Self {
        Self::start_with(psql, conninfo, 1, true)
    }

    fn start_with(
        psql: impl Fn() -> Command + Send + 'static,
        conninfo: String,
        first: i64,
        patient: bool,
    ) -> Self {
        let shared = Arc::new(Shared {
            patient,
            next: AtomicI64::new(first),
            ..Shared::default()
        });
        let thread = thread::spawn({
            let shared = Arc::clone(&shared);
            move || keep_connected(&shared, &psql, &conninfo)
        });
        Self {
            shared,
            thread: Some(thread),
        }
    }

    /// Writes a tenth of the rows from now on, which leaves the processors to the servers.
    #[must_use]
    pub fn slowed(self) -> Self {
        self.shared.is_slow.store(true, Ordering::SeqCst);
        self
    }

    pub fn acknowledged(&self) -> usize {
        locked(&self.shared.seen).acknowledged.len()
    }

    /// The failed statements and lost connections since the last call.
    pub fn take_errors(&self) -> usize {
        self.shared.errors.swap(0, Ordering::SeqCst)
    }

    /// For how long nothing has been acknowledged.
    pub fn silent_for(&self) -> Duration {
        locked(&self.shared.seen)
            .last
            .map_or(Duration::ZERO, |last| last.elapsed())
    }

    /// The longest time between two acknowledgements since the last call, up to now.
    pub fn take_longest_gap(&self) -> Duration {
        let mut seen = locked(&self.shared.seen);
        let running = seen.last.map_or(Duration::ZERO, |last| last.elapsed());
        std::mem::take(&mut seen.longest_gap).max(running)
    }

    pub fn longest_gap(&self) -> Duration {
        locked(&self.shared.seen).longest_gap
    }

    /// Ends the client. Answers the rows that were acknowledged.
    pub fn stop(mut self) -> Vec<i64> {
        self.end();
        std::mem::take(&mut locked(&self.shared.seen).acknowledged)
    }

    fn end(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        for client in locked(&self.shared.clients).iter() {
            process::signal(*client, Signal::SIGKILL);
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.end();
    }
}

/// The pause before the next poll, given the time already waited. Each poll opens a session, and a group that needs a
/// minute should not get thirty of them a second. The measurement is late by at most 2%.
pub fn pause_after(waited: Duration, least: Duration) -> Duration {
    least.max(waited / 50)
}

/// Opens connections as long as none writes.
fn keep_connected(shared: &Arc<Shared>, psql: &dyn Fn() -> Command, conninfo: &str) {
    let mut number = 0;
    let mut threads: Vec<JoinHandle<()>> = Vec::new();
    let mut last_attempt: Option<Instant> = None;
    while !shared.stop.load(Ordering::SeqCst) {
        sleep(Duration::from_millis(2));
        let silent = locked(&shared.seen).last.map(|last| last.elapsed());
        let writes =
            shared.active.load(Ordering::SeqCst) != 0 && silent.is_some_and(|time| time < RESPONSE_TIMEOUT);
        let attempts = shared.attempts.load(Ordering::SeqCst);
        let least = if attempts == 0 { RETRY } else { PARALLEL_RETRY };
        let pause = pause_after(silent.unwrap_or_default(), least);
        let waits = shared.patient && !locked(&shared.clients).is_empty();
        if writes || waits || attempts >= MAX_ATTEMPTS || last_attempt.is_some_and(|at| at.elapsed() < pause)
        {
            continue;
        }
        last_attempt = Some(Instant::now());
        let mut command = psql();
        command
            .args(["-X", "-q", "-A", "-t", "-d", conninfo])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        // Registered under the lock, so that the thread that stops the client sees it.
        let mut clients = locked(&shared.clients);
        if shared.stop.load(Ordering::SeqCst) {
            break;
        }
        let Ok(child) = command.spawn() else { continue };
        clients.insert(child.id());
        drop(clients);
        number += 1;
        shared.attempts.fetch_add(1, Ordering::SeqCst);
        threads.retain(|thread| !thread.is_finished());
        let shared = Arc::clone(shared);
        threads.push(thread::spawn(move || session(&shared, child, number)));
    }
    for thread in threads {
        let _ = thread.join();
    }
}

fn session(shared: &Shared, mut child: Child, number: usize) {
    let mut connecting = true;
    // Any end is fine: the server rejected the write, the connection was lost, or the writer was stopped.
    let _ = write_rows(shared, &mut child, number, &mut connecting);
    if shared.patient && !shared.stop.load(Ordering::SeqCst) {
        shared.errors.fetch_add(1, Ordering::SeqCst);
    }
    if connecting {
        shared.attempts.fetch_sub(1, Ordering::SeqCst);
    }
    let _ = shared
        .active
        .compare_exchange(number, 0, Ordering::SeqCst, Ordering::SeqCst);
    let _ = child.kill();
    // Not killed by number any more once it is waited for.
    locked(&shared.clients).remove(&child.id());
    let _ = child.wait();
}

fn write_rows(shared: &Shared, child: &mut Child, number: usize, connecting: &mut bool) -> Result<()> {
    let mut input = child.stdin.take().context("psql takes no input")?;
    let mut answers = BufReader::new(child.stdout.take().context("psql has no output")?).lines();
    writeln!(input, "\\echo connected")?;
    answers.next().context("not connected")??;
    *connecting = false;
    shared.attempts.fetch_sub(1, Ordering::SeqCst);
    if locked(&shared.seen)
        .last
        .is_some_and(|last| last.elapsed() < RESPONSE_TIMEOUT)
        && shared.active.load(Ordering::SeqCst) != 0
    {
        // Another attempt was faster.
        return Ok(());
    }
    shared.active.store(number, Ordering::SeqCst);
    let mut next = Instant::now();
    while !shared.stop.load(Ordering::SeqCst) {
        let id = shared.next.fetch_add(1, Ordering::SeqCst);
        writeln!(
            input,
            "INSERT INTO acknowledged (id) VALUES ({id});\n\\echo :ERROR"
        )?;
        if answers.next().context("the connection was lost")?? != "false" {
            return Ok(());
        }
        let mut seen = locked(&shared.seen);
        let now = Instant::now();
        if let Some(last) = seen.last {
            seen.longest_gap = seen.longest_gap.max(now - last);
        }
        seen.last = Some(now);
        seen.acknowledged.push(id);
        drop(seen);
        let is_slow = shared.is_slow.load(Ordering::SeqCst);
        next = (next + if is_slow { SLOW_PAUSE } else { PAUSE }).max(now);
        sleep(next.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_hosts_stand_in_one_string() {
        let hosts = [("a".to_owned(), 1), ("b".to_owned(), 2)];
        assert!(conninfo(&hosts, "d").starts_with("host=a,b port=1,2 dbname=d "));
    }

    #[test]
    fn rows_are_asked_for_by_their_ranges() {
        assert!(count(&[3, 1, 2, 7]).contains("'{[1,3],[7,7]}'"));
    }
}

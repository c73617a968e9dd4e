//! The controller's checks for faults that keep this member from serving or from taking over: directories that cannot be
//! written, sessions that cannot start, a blocked port, stalled processes, and paused replay. The result travels with
//! every packet.

use std::time::{Duration, Instant};

use pg_ha_failover::progress::Standstill;
use pg_ha_failover::{BLOCKED_PORT, ServerRole};

use pg_ha_model::Millis;
use pg_ha_model::group::MemberKind;
use pgrx::prelude::*;

use super::log_throttle::log_once;
use super::observe::Observer;
use super::session_probe::SessionProbe;
use super::stalled_processes::StalledProcesses;
use super::{View, now};
use crate::group::{recovery_settings, wal_reserve};
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::thread::Job;
use crate::pg::{disk, server, wal};
use crate::shmem::mailbox::request::MemberFault;

/// A paused replay counts as standing still once it has left WAL waiting for this long.
const PAUSE_LIMIT: Millis = Millis(10_000);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A probe that takes this long means that the disk hangs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const HANGS: &str = "the disk does not respond";
/// A query's temporary files can fill the disk for a moment, so one failed probe is no reason to hand over.
const FAILED_PROBES: u32 = 3;
/// Standbys restart this far apart, so that the primary keeps its majority.
const RESTART_STAGGER: Duration = Duration::from_secs(2);
/// The time after which a restart that did not happen is tried again.
const RESTART_RETRY: Duration = Duration::from_secs(10);

/// The state of the checks.
#[derive(Default)]
pub(super) struct Monitor {
    state_directory: DiskProbe,
    data_directory: DiskProbe,
    pub(super) sessions: SessionProbe,

    processes: StalledProcesses,
    replay: Standstill,
    pause: Standstill,
    /// Since when replay has been waiting for higher settings.
    shortfall_since: Option<Instant>,
    restarted_at: Option<Instant>,
}

/// A repeated probe of a directory. It runs in a thread, because the disk may hang.
#[derive(Default)]
struct DiskProbe {
    running: Option<Job<Result<(), String>>>,
    started_at: Option<Instant>,
    error: Option<String>,
    /// How many probes in a row have failed.
    failures: u32,
}

impl DiskProbe {
    /// Takes the last probe's result, and starts the one that `next` returns if that is due.
    fn poll<P>(&mut self, next: impl FnOnce() -> P)
    where
        P: FnOnce() -> Result<(), String> + Send + 'static,
    {
        if let Some(probe) = self.running.take_if(|probe| probe.is_finished()) {
            self.error = probe.result().and_then(Result::err);
            self.failures = self.error.as_ref().map_or(0, |_| self.failures.saturating_add(1));
        }
        let age = self.started_at.map_or(Duration::MAX, |at| at.elapsed());
        if self.running.is_some() {
            if age >= PROBE_TIMEOUT {
                (self.error, self.failures) = (Some(HANGS.to_owned()), FAILED_PROBES);
            }
        } else if age >= PROBE_INTERVAL {
            self.started_at = Some(Instant::now());
            self.running = Job::start(next()).ok();
        }
    }
}

impl Monitor {
    /// What does not advance on this server.
    fn check_progress(&mut self, view: &View, is_paused: bool) -> Option<String> {
        let status = &view.status;
        // A promotion cancels the queries that replay waits for. Without a stream, the last record may be incomplete.
        let has_work = status.role == ServerRole::Standby
            && status.replayed < status.end.lsn
            && !(is_paused || wal::recovery_waits_for_delay() || wal::recovery_waits_for_reads())
            && (status.streams || !wal::recovery_waits_for_wal());
        self.replay.observe(now(), status.replayed, has_work);
        // A delayed standby gets no reads anyway, and is paused to rescue rows.
        let is_held_up = is_paused && status.replayed < status.end.lsn && !wal::has_apply_delay();
        self.pause.observe(now(), status.replayed, is_held_up);
        if self.pause.stall() >= Some(PAUSE_LIMIT) {
            return Some(MemberFault::paused_replay().reason);
        }
        let processes = self.processes.check().map(str::to_owned);
        let replay = || format!("its WAL replay stands still at {}", status.replayed);
        match (self.replay.stall(), processes) {
            (Some(_), Some(processes)) => Some(format!("{}, and {processes}", replay())),
            (stall, processes) => processes.or(stall.map(|_| replay())),
        }
    }

    /// Why the server cannot serve.
    fn check_server(&mut self, view: &View) -> Option<String> {
        let data = &mut self.data_directory;
        data.poll(|| {
            let directory = server::data_directory();
            move || disk::probe(&directory)
        });
        // A successor would fill its own disk, and may lack WAL that the archive needs.
        let is_full_for_archiver = view.status.role == ServerRole::Primary && wal_reserve::is_refusing();
        if is_full_for_archiver && data.error.as_ref().is_some_and(|error| error != HANGS) {
            data.failures = 0;
        }
        match data.error.as_ref().filter(|_| data.failures >= FAILED_PROBES) {
            Some(error) => Some(format!("its data directory is not writable: {error}")),
            None if view.rules()?.is_port_blocked() => Some(BLOCKED_PORT.to_owned()),
            None => Some(format!("it cannot start sessions: {}", self.sessions.error()?)),
        }
    }

    /// Checks this member, and returns whether its server must restart.
    pub(super) fn step(&mut self, view: &View, observer: &mut Observer) -> bool {
        if !view.local.as_ref().is_some_and(|local| local.has_others()) {
            observer.fault = None;
            return false;
        }
        self.state_directory.poll(|| {
            let directory = state_dir::directory();
            move || state_dir::probe_at(&directory).map_err(|error| error.to_string())
        });
        let paused = recovery_settings::is_replay_paused();
        let must_restart = self.must_restart_for_settings(view, paused);
        let mut fault = match &self.state_directory.error {
            Some(error) => Some(MemberFault::state_directory(error)),
            None => paused.then(MemberFault::paused_replay),
        };
        if !observer.witness {
            if let Some(reason) = self.check_progress(view, paused) {
                fault = Some(MemberFault::stall(reason, fault.as_ref()));
            }
            if let Some(reason) = self.check_server(view) {
                fault = Some(MemberFault::not_serving(reason, fault.as_ref()));
            }
        }
        if let Some(fault) = fault.as_ref().filter(|_| fault != observer.fault) {
            log_once(match fault.cannot_serve {
                true => format!("this member cannot serve: {}", fault.reason),
                false if fault.stalled => format!("this member is stalled: {}", fault.reason),
                false => format!("this member may be unable to take over: {}", fault.reason),
            });
        }
        observer.fault = fault;
        must_restart
    }

    /// A standby whose replay waits for higher settings gets them as it starts.
    fn must_restart_for_settings(&mut self, view: &View, paused: bool) -> bool {
        let shortfalls = if paused {
            recovery_settings::shortfalls()
        } else {
            Vec::new()
        };
        if shortfalls.is_empty() {
            self.shortfall_since = None;
            return false;
        }
        let since = *self.shortfall_since.get_or_insert_with(Instant::now);
        let just_tried = self.restarted_at.is_some_and(|at| at.elapsed() < RESTART_RETRY);
        if view.is_stopping() || just_tried || since.elapsed() < self.restart_delay(view) {
            return false;
        }
        self.restarted_at = Some(Instant::now());
        let shortfalls: Vec<String> = shortfalls.iter().map(ToString::to_string).collect();
        let message = format!("restarting to resume recovery: {}", shortfalls.join("; "));
        log!("pg_ha controller: {message}");
        events::record(
            "settings_raised",
            Severity::Warning,
            &message,
            serde_json::json!({}),
        );
        true
    }

    /// Standbys restart in the order of their ids. Without a working primary there is no majority to protect.
    fn restart_delay(&self, view: &View) -> Duration {
        let me = view.local.as_ref().map(|local| local.me.node);
        let Some(state) = view.state() else {
            return Duration::ZERO;
        };
        let Some(primary) = state.confirmed().filter(|primary| view.is_responsive(*primary)) else {
            return Duration::ZERO;
        };
        let earlier = state.members.iter().filter(|(node, member)| {
            member.kind == MemberKind::Data && **node != primary && Some(**node) < me
        });
        RESTART_STAGGER * earlier.count() as u32
    }
}

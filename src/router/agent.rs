//! The agent: the worker that starts the program `pg_ha_router`, or finds it running, and is its link to the server. It
//! sends settings and status, answers login questions, and writes the router's log lines. It reads only shared catalogs.

use std::io;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_replication::consistency::lease::LEASE_DURATION;
use pg_ha_router_api::message::{FromRouter, PROTOCOL, PortStatus, SOCKET_FILE, Service, ToRouter};
use pg_ha_router_api::status::{GroupStatus, Monitor, Sections, ServerStatus, Status};
use pgrx::prelude::*;

use super::link::{self, Link};
use super::monitor::Monitors;
use super::{config, login};
use crate::group::{recovery_settings, sharded};
use crate::guc;
use crate::node::state_dir;
use crate::pg::wait_event_set::SocketWait;
use crate::pg::{self, bgworker, latch, server, wal};
use crate::shmem::databases;
use crate::shmem::layout::Area;
use crate::shmem::mailbox::request::{self, Request};
use crate::shmem::{self, fence};

/// The program's name, in the directory of the server's executable.
pub(crate) const PROGRAM: &str = "pg_ha_router";

/// Between two status messages while something changes, and otherwise. The controller wakes the agent at once for changes
/// that clients wait for.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Between two while only WAL positions change. The router asks a standby itself if it needs a newer one.
const POSITION_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two reports of the group's history and settings.
const RECORDS_INTERVAL: Duration = Duration::from_secs(2);
/// Logins wait while the agent waits for the controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_millis(200);
/// Between two attempts to connect to the router, and between two starts of it.
const CONNECT_INTERVAL: Duration = Duration::from_millis(20);
const SPAWN_INTERVAL: Duration = Duration::from_secs(1);

struct Agent {
    area: &'static Area,
    /// The router's keeper, if this process started it.
    keeper: Option<Child>,
    spawned_at: Option<Instant>,
    last_problem: String,
    /// The group as the controller last described it, and when.
    group: Option<(GroupStatus, i64)>,
    /// It has not answered the last request.
    is_controller_late: bool,
    monitors: Monitors,
}

/// The worker's main function.
pub(crate) fn run() {
    let Some(area) = shmem::area().filter(|area| area.router.claim(bgworker::process_id())) else {
        bgworker::exit(0)
    };
    bgworker::at_exit(release, 0);
    bgworker::connect(0);
    let mut agent = Agent {
        area,
        keeper: None,
        spawned_at: None,
        last_problem: String::new(),
        group: None,
        is_controller_late: false,
        monitors: Monitors::default(),
    };
    loop {
        bgworker::handle_interrupts(0);
        agent.reap_keeper();
        let outcome = match Link::connect() {
            Ok(link) => agent.serve(link),
            Err(_) if !is_wanted() => {
                let _absent = std::fs::remove_file(state_dir::directory().join(SOCKET_FILE));
                Ok(())
            }
            Err(error) if link::is_absent(&error) => agent.spawn(),
            Err(error) => Err(error),
        };
        area.router.set_ports([None; 2]);
        if !is_wanted() {
            bgworker::exit(0)
        }
        if let Err(error) = outcome {
            agent.log_once(error.to_string());
        }
        latch::wait(CONNECT_INTERVAL);
    }
}

/// Whether the router must run. That of a retired group closes its ports, so that clients go on to another host.
pub(crate) fn is_wanted() -> bool {
    guc::router_is_wanted() && shmem::area().is_none_or(|area| !area.router.is_retired())
}

fn release(_: usize) {
    if let Some(area) = shmem::area() {
        area.router.release();
    }
}

impl Agent {
    fn log_once(&mut self, problem: String) {
        if self.last_problem != problem {
            log!("pg_ha router agent: {problem}");
            self.last_problem = problem;
        }
    }

    fn spawn(&mut self) -> io::Result<()> {
        if self.keeper.is_some() || self.spawned_at.is_some_and(|at| at.elapsed() < SPAWN_INTERVAL) {
            return Ok(());
        }
        self.spawned_at = Some(Instant::now());
        let program = server::program(PROGRAM);
        let keeper = Command::new(&program)
            .arg("keeper")
            .arg(state_dir::ensure_directory().map_err(io::Error::other)?)
            .arg(server::postmaster_id().to_string())
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            // The log collector exits only when its last writer has.
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| {
                io::Error::other(format!("could not start \"{}\": {error}", program.display()))
            })?;
        self.keeper = Some(keeper);
        Ok(())
    }

    /// Logs why a keeper has given up.
    fn reap_keeper(&mut self) {
        let ended = self
            .keeper
            .take_if(|keeper| !matches!(keeper.try_wait(), Ok(None)));
        if let Some(output) = ended.and_then(|keeper| keeper.wait_with_output().ok()) {
            let reason = String::from_utf8_lossy(&output.stderr);
            if !output.status.success() || !reason.is_empty() {
                self.log_once(format!(
                    "{PROGRAM} has ended ({}): {}",
                    output.status,
                    reason.trim()
                ));
            }
        }
    }

    /// Serves a router until it is gone or no longer wanted.
    fn serve(&mut self, mut link: Link) -> io::Result<()> {
        link.send(&ToRouter::Hello {
            protocol: PROTOCOL,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            postmaster: server::postmaster_id(),
        })?;
        let wait = SocketWait::new(link.descriptor());
        let (mut configured, mut has_http) = (None, false);
        let (mut status_due, mut records_due) = (Instant::now(), Instant::now());
        let (mut sent_at, mut are_records_stale) = (Instant::now(), true);
        loop {
            bgworker::handle_interrupts(0);
            if !is_wanted() {
                return link.send(&ToRouter::Stop);
            }
            let version = (bgworker::reloads(), self.area.late_rules.load(Relaxed));
            if configured.replace(version) != Some(version) {
                login::reload();
                let config = config::current();
                (has_http, are_records_stale, status_due) = (config.http.is_some(), true, Instant::now());
                link.send(&ToRouter::Config(Box::new(config)))?;
            }
            // The limit keeps the status flowing during a flood of logins.
            let (limit, mut has_more) = (status_due.min(Instant::now() + BUSY_INTERVAL), false);
            while !has_more && let Some(message) = link.receive()? {
                self.handle(message, &mut link)?;
                has_more = Instant::now() >= limit;
            }
            if self.area.router.take_progress() {
                (status_due, are_records_stale) = (status_due.min(sent_at + BUSY_INTERVAL), true);
            }
            if self.area.router.has_new_positions() {
                status_due = status_due.min(sent_at + POSITION_INTERVAL);
            }
            if self.area.router.take_news() || has_more || Instant::now() >= status_due {
                self.area.router.clear_new_positions();
                let status = self.status();
                sent_at = Instant::now();
                status_due = sent_at
                    + status
                        .as_ref()
                        .map_or(BUSY_INTERVAL, |status| self.interval(status));
                if let Some(status) = status {
                    link.send(&ToRouter::Status(Box::new(status)))?;
                }
                if has_http && are_records_stale && Instant::now() >= records_due {
                    let mut report = Sections::new();
                    are_records_stale = !read_records(&mut report);
                    link.send(&ToRouter::Report(report))?;
                    records_due = Instant::now() + RECORDS_INTERVAL;
                }
                // A monitor may have been exiting when it was woken.
                self.monitors.run_wanted(&self.area.router, &mut link)?;
                // More messages may be buffered, and the waits above may have consumed a wake-up.
                continue;
            }
            wait.wait(status_due.saturating_duration_since(Instant::now()) + Duration::from_millis(1));
        }
    }

    fn handle(&mut self, message: FromRouter, link: &mut Link) -> io::Result<()> {
        match message {
            FromRouter::Login(number, question) => {
                return link.send(&ToRouter::Verdict(number, Box::new(login::decide(&question))));
            }
            FromRouter::Refresh(monitor) => {
                if monitor == Monitor::Doctor {
                    shmem::survey::note_reader();
                }
                self.area.router.wanted_reports[monitor as usize].store(true, Release);
                return self.monitors.run_wanted(&self.area.router, link);
            }
            // A zero byte would end the worker.
            FromRouter::Log(line) => log!("pg_ha router: {}", line.replace('\0', " ")),
            FromRouter::Drained(request) => {
                self.area.router.record_drained(request);
                latch::wake(self.area.controller_pid.load(Acquire));
            }
            FromRouter::Ports(ports) => {
                let open = |service: Service| {
                    let port: Option<&PortStatus> = ports.iter().find(|port| port.service == service);
                    port.and_then(|port| port.open)
                };
                self.area
                    .router
                    .set_ports([open(Service::ReadWrite), open(Service::Http)]);
                latch::wake(self.area.controller_pid.load(Acquire));
                self.last_problem.clear();
            }
            FromRouter::Statistics(_) | FromRouter::Clients(_) | FromRouter::LoginProblems(_) => {}
        }
        Ok(())
    }

    /// A further database that joins or is moved does not take the whole server out of service.
    fn is_first_database_closed(&self) -> bool {
        let router = &self.area.router;
        databases::first().is_some_and(|first| first.is_closed.load(Acquire))
            || databases::first_oid().map_or_else(
                || router.moved_databases().next().is_some(),
                |oid| router.has_closed(oid),
            )
    }

    /// How long the router can do with this status if the controller reports no change.
    fn interval(&self, Status { group, server }: &Status) -> Duration {
        let topology = &group.topology;
        let is_unsettled = self.is_controller_late
            || topology.primary.is_none()
            || topology.members.iter().any(|member| member.drain.is_some())
            // A read lease can be cut short.
            || server.read_lease_ms.is_some_and(|left| left < LEASE_DURATION.0)
            // Without other members, the controller would look at the shard groups only once a second.
            || topology.members.len() == 1 && sharded::is_member();
        if is_unsettled {
            return BUSY_INTERVAL;
        }
        // The router counts the lease down, and must hear of its renewal well before the end.
        let renewal = server
            .lease_ms
            .map_or(IDLE_INTERVAL, |left| Duration::from_millis(left / 4));
        renewal.clamp(BUSY_INTERVAL, IDLE_INTERVAL)
    }

    /// None until the controller has answered once.
    fn status(&mut self) -> Option<Status> {
        let answer = request::call_controller(&Request::GroupStatus, CONTROLLER_TIMEOUT);
        self.is_controller_late = answer.is_err();
        if let Some(group) = answer.ok().and_then(|value| serde_json::from_value(value).ok()) {
            self.group = Some((group, pg::now()));
        }
        let (group, seen_at) = self.group.clone()?;
        let in_recovery = server::in_recovery();
        let replayed_at = wal::last_replayed_commit();
        let server = ServerStatus {
            in_recovery,
            writable: !in_recovery
                && fence::closed(&self.area.fence).is_none()
                && !self.is_first_database_closed(),
            lease_ms: fence::lease_remaining_ms(&self.area.fence),
            read_lease_ms: shmem::leases::left_in_all(),
            stopping: server::is_stopping(),
            replay_paused: in_recovery && recovery_settings::is_replay_paused(),
            started_at: pg::unix_time(server::started_at()),
            replayed_at: (in_recovery && replayed_at != 0).then(|| pg::unix_time(replayed_at)),
            controller_seen_at: pg::unix_time(seen_at),
            version: server::running_version(),
            system_identifier: server::system_identifier().to_string(),
            transactions: databases::all()
                .all(|database| database.subscription_count() == 0)
                .then(server::next_transaction_id),
        };
        Some(Status { group, server })
    }
}

/// Adds the group's history and settings, and returns whether it got both. A server without a group has neither.
fn read_records(report: &mut Sections) -> bool {
    let requests = [("history", Request::History), ("settings", Request::Settings)];
    for (section, request) in &requests {
        if let Ok(rows) = request::call_controller(request, CONTROLLER_TIMEOUT) {
            report.insert((*section).to_owned(), rows);
        }
    }
    report.len() == requests.len()
}

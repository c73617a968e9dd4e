//! The shard worker: it keeps Citus's addresses on the primaries of all groups.
//!
//! On a primary it polls the other groups and stores what it learns. On a standby it only sees those changes arrive. On
//! both it frees the sessions that wait for a former primary, and keeps Citus's settings. It never waits for another
//! server, except for its own standbys at a commit.

mod links;
mod stale;
mod survey;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::{Duration, Instant};

use pg_ha_model::Millis;
use pg_ha_router_api::topology::Guest;
use pg_ha_sharding::directory::{Directory, Location, Tenure};
use pg_ha_sharding::follower::{Follower, Target};

use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::json;

use self::links::Links;
use self::stale::StaleAddresses;
use self::survey::Survey;
use super::citus::{self, Login};
use super::request::{self, Poll, WorkerReport};
use super::rows::{in_transaction, one};
use super::status::{self, Observed};
use super::{catalog, logins, restore_points};
use crate::group::sharded;
use crate::node::events::{self, Severity};
use crate::node::identity;
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::standby_worker::StandbyWorker;
use crate::pg::{self, bgworker, boottime, latch, random, server, wait_event_set};
use crate::shmem::shard::ShardState;
use crate::shmem::{self, fence};

/// The time between two surveys.
const SURVEY_INTERVAL: Millis = Millis(500);
/// The longest wait while a change is under way.
const BUSY_INTERVAL: Millis = Millis(10);
/// How long a new coordinator looks for the other primaries before it takes clients.
const DISCOVERY: Millis = Millis(1000);
/// For how long after a change of primary the worker looks for the sessions of the former one.
const ABANDONED_PERIOD: Millis = Millis(300_000);
/// When locks have kept the worker from storing an address for this long, it ends the sessions that hold them.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// What the worker of a primary has in addition.
#[derive(Default)]
struct PrimaryState {
    since: u64,
    follower: Follower,
    /// The coordinator's newer directory, and its logins.
    update: Option<(Directory, Vec<Login>)>,
    /// Since when every attempt to store an address has timed out on a lock.
    blocked_since: Option<Instant>,
    /// The end of the commit that last stored a location, until the standbys have replayed it.
    unreplayed: Option<u64>,
    /// The tenures that are in use on all members of this group.
    settled: BTreeMap<String, Tenure>,
    recovery_asked_at: u64,
}

struct Worker {
    state: &'static ShardState,
    database: u32,
    survey: Option<Survey>,
    surveyed_at: Option<u64>,
    leading: Option<PrimaryState>,
    links: Links,
    stale: StaleAddresses,
    task_worker: Option<(StandbyWorker, Instant)>,
    /// How many reloads this worker had handled when it asked for one that it has not seen yet.
    awaits_reload: Option<u64>,
    error: Option<String>,
}

pub(crate) fn run(database: u32) -> ! {
    let Some(state) = shmem::shard::state() else {
        bgworker::exit(0)
    };
    bgworker::connect(database);
    bgworker::set(c"lock_timeout", c"100ms");
    state.own.set(&None::<WorkerReport>);
    state.groups.set(&json!({}));
    state.worker_pid.store(server::process_id(), Release);
    bgworker::at_exit(|_| shmem::shard::state().map_or((), leave), 0);
    let mut worker = Worker {
        state,
        database,
        survey: None,
        surveyed_at: None,
        leading: None,
        links: Links::default(),
        stale: StaleAddresses::default(),
        task_worker: None,
        awaits_reload: None,
        error: None,
    };
    let (mut logged, mut ready) = (LastLogged::default(), Vec::new());
    loop {
        bgworker::handle_interrupts(0);
        match worker.step(&ready, boottime::now_ms()) {
            Ok(()) => worker.error = None,
            Err(error) => {
                worker.error = Some(status::shortened(&error));
                logged.log("pg_ha shard worker", error);
            }
        }
        worker.publish(boottime::now_ms());
        let sockets = worker.links.sockets();
        let woken = wait_event_set::wait(&sockets, Duration::from_millis(worker.pause(boottime::now_ms())));
        if woken.postmaster_gone {
            bgworker::exit(0);
        }
        ready = woken
            .sockets
            .iter()
            .filter_map(|index| Some(sockets.get(*index)?.0))
            .collect();
    }
}

fn leave(state: &ShardState) {
    state.hold.store(0, Release);
    state.worker_pid.store(0, Release);
    // The next worker starts one of its own.
    latch::terminate(state.task_worker_pid.load(Acquire));
}

fn wake_controller() {
    shmem::area().inspect(|area| latch::wake(area.controller_pid.load(Acquire)));
}

impl Worker {
    fn step(&mut self, ready: &[i32], now: u64) -> SqlResult<()> {
        let is_open = shmem::area().is_some_and(|area| fence::closed(&area.fence).is_none());
        let is_primary = is_open && !server::in_recovery();
        let is_due = self.surveyed_at.is_none_or(|at| now >= at + SURVEY_INTERVAL.0);
        let has_changed = self.state.has_changed.swap(false, AcqRel) || is_primary != self.leading.is_some();
        if !is_primary {
            self.stop_leading()?;
        } else if self.leading.is_none() {
            let _earlier = self.state.primary_since.compare_exchange(0, now, AcqRel, Acquire);
            self.leading = Some(PrimaryState {
                since: now,
                ..PrimaryState::default()
            });
        }
        // A failure must not keep the worker from reading its sockets.
        let surveyed = if is_due || has_changed {
            self.take_survey(now)
        } else {
            Ok(())
        };
        self.poll(ready, now);
        self.note_moves();
        self.stale
            .disconnect_sessions(self.state, &mut self.links.resolver)?;
        let stored = self.store(now);
        self.hold_clients(now);
        self.keep_task_worker(now);
        let ended = if is_due {
            self.end_abandoned_sessions()
        } else {
            Ok(())
        };
        surveyed.and(stored).and(ended)
    }

    /// Frees the locks that the former primaries of other groups hold here.
    fn end_abandoned_sessions(&self) -> SqlResult<()> {
        let (Some(survey), Some(leading)) = (&self.survey, &self.leading) else {
            return Ok(());
        };
        for group in &survey.cluster.directory.groups {
            let watch = leading.follower.watches().get(&group.uid);
            let since =
                watch.and_then(|watch| Some(watch.heard_at?.saturating_sub(watch.facts.primary_for_ms?)));
            let Some(since) = since.filter(|since| boottime::now_ms() < since + ABANDONED_PERIOD.0) else {
                continue;
            };
            let age = || boottime::now_ms().saturating_sub(since);
            let count = in_transaction(|| citus::terminate_abandoned_sessions(group.citus_node_id, age()))?;
            if count > 0 {
                let name = &group.group_name;
                pgrx::log!(
                    "pg_ha shard worker: terminated {count} sessions of a former primary of group \"{name}\""
                );
            }
        }
        Ok(())
    }

    /// Stops the work that only a primary does. A fenced primary must not act on other groups.
    fn stop_leading(&mut self) -> SqlResult<()> {
        latch::terminate(self.state.task_worker_pid.load(Acquire));
        self.links.retain(&[]);
        self.state.hold.store(0, Release);
        match self.leading.take() {
            Some(_) if self.survey.is_some() => in_transaction(citus::terminate_background_tasks),
            _ => Ok(()),
        }
    }

    /// Reads the stored directory, and acts on what has changed in it.
    fn take_survey(&mut self, now: u64) -> SqlResult<()> {
        self.surveyed_at = Some(now);
        if identity::on_disk()?.is_none_or(|identity| identity.database_oid != self.database) {
            bgworker::exit(0);
        }
        let before = std::mem::replace(&mut self.survey, in_transaction(Survey::take)?);
        let Some(survey) = &self.survey else { return Ok(()) };
        let cluster = &survey.cluster;
        if before
            .as_ref()
            .is_some_and(|before| before.own_dsn != survey.own_dsn)
        {
            self.links.retain(&[]);
        }
        let mut has_moved = false;
        for group in cluster.directory.groups.iter().filter(|_| cluster.is_open()) {
            let old = before
                .as_ref()
                .and_then(|before| before.cluster.directory.group(&group.uid));
            let Some(old) = old.map(|old| &old.location) else {
                continue;
            };
            has_moved |= old.tenure != group.location.tenure;
            if let (Some(old), Some(new)) = (old.address(), group.location.address())
                && old != new
            {
                self.stale.replace(old, new);
            }
        }
        let resets = sharded::membership().map_or(0, |stored| stored.resets);
        let membership = survey.membership(resets.wrapping_add(has_moved.into()))?;
        if sharded::store(membership.as_ref())? {
            self.awaits_reload = Some(bgworker::reloads());
        }
        if cluster.is_coordinator() || !cluster.is_open() {
            restore_points::store_keep_from(survey.keep_from)?;
        }
        let Some(leading) = self.leading.as_mut().filter(|_| !cluster.is_copy) else {
            return Ok(());
        };
        if has_moved {
            self.state.wants_recovery.store(true, Release);
            latch::wake(self.state.task_worker_pid.load(Acquire));
        }
        leading.follower.load(&cluster.directory, &cluster.local_uid, now);
        let mut own = request::report(survey.own(), None)?;
        // The controller calls this server the primary only when this worker is ready.
        own.is_primary = shmem::area().is_some_and(|area| fence::closed(&area.fence).is_none());
        leading.follower.observe(own, now);
        Ok(())
    }

    fn poll(&mut self, ready: &[i32], now: u64) {
        let (Some(survey), Some(leading)) = (&self.survey, &mut self.leading) else {
            return self.links.retain(&[]);
        };
        let cluster = &survey.cluster;
        let targets = leading.follower.targets(now);
        self.links.retain(&targets);
        let hold = self.state.hold.load(Acquire);
        let is_held = hold != 0 && self.state.held.load(Acquire) == hold;
        for target in &targets {
            let drained = leading
                .follower
                .watches()
                .get(&target.uid)
                .and_then(|watch| watch.held_for());
            let poll = || poll_for(target, survey, drained.filter(|_| is_held));
            let Target { uid, address, .. } = target;
            match self.links.step(target, &survey.own_dsn, ready, now, poll) {
                Some(Ok(reply)) if reply.report.uid == *uid => {
                    let is_current = leading.follower.observe(reply.report, now);
                    let is_newer =
                        |(directory, _): &(Directory, _)| directory.revision > cluster.directory.revision;
                    if let Some(update) = reply.update.filter(|update| is_current && is_newer(update)) {
                        leading.update = Some(update);
                    }
                }
                Some(Ok(_)) => {
                    leading
                        .follower
                        .fail(uid, address, format!("{address} is of another group"), now)
                }
                Some(Err(error)) => leading
                    .follower
                    .fail(uid, address, status::shortened(&error), now),
                None => {}
            }
        }
    }

    /// The locations that differ from the stored ones or from Citus's addresses, with their group's uid.
    fn unstored(&self) -> Vec<(String, Location)> {
        let (Some(survey), Some(leading)) = (&self.survey, &self.leading) else {
            return Vec::new();
        };
        let watches = leading.follower.watches().iter();
        let differing = watches.filter(|(uid, watch)| {
            let stored = survey.cluster.directory.group(uid);
            stored.is_some_and(|group| group.location != watch.location)
                || survey.is_misplaced(uid, &watch.location)
        });
        differing
            .map(|(uid, watch)| (uid.clone(), watch.location.clone()))
            .collect()
    }

    /// Sessions that wait for a former primary may hold the lock that storing its successor's address needs.
    fn note_moves(&mut self) {
        for (uid, location) in self.unstored() {
            let stored = self
                .survey
                .as_ref()
                .and_then(|survey| survey.cluster.directory.group(&uid));
            if let (Some(old), Some(new)) = (
                stored.and_then(|group| group.location.address()),
                location.address(),
            ) && old != new
            {
                self.stale.replace(old, new);
            }
        }
    }

    /// Stores new locations and the coordinator's directory, and gives Citus the addresses.
    fn store(&mut self, now: u64) -> SqlResult<()> {
        let locations = self.unstored();
        let (Some(survey), Some(leading)) = (&self.survey, &mut self.leading) else {
            return Ok(());
        };
        let update = leading.update.take();
        let mut since = leading.blocked_since.take().unwrap_or_else(Instant::now);
        if locations.is_empty() && update.is_none() {
            return Ok(());
        }
        let is_misplaced = |(uid, location): &(String, Location)| survey.is_misplaced(uid, location);
        let moves_nodes = locations.iter().any(is_misplaced);
        if moves_nodes && since.elapsed() >= LOCK_TIMEOUT {
            in_transaction(citus::terminate_node_lockers)?;
            since = Instant::now();
        }
        in_transaction(|| {
            if let Some((directory, logins)) = &update {
                catalog::lock()?;
                // The coordinator may have sent a later one meanwhile.
                if catalog::load()?.is_some_and(|stored| stored.directory.revision < directory.revision) {
                    catalog::store(&survey.cluster.local_uid, directory)?;
                    logins::replace(logins)?;
                }
            }
            locations
                .iter()
                .try_for_each(|(uid, location)| catalog::store_location(uid, location))?;
            catalog::align_citus()
        })
        .inspect_err(|error| {
            // After any other error, a session that locks the table may be the one that repairs it.
            let is_blocked = moves_nodes && error.code() == Code::ERRCODE_LOCK_NOT_AVAILABLE;
            leading.blocked_since = is_blocked.then_some(since);
        })?;
        leading.unreplayed = Some(pg::xact::last_commit_end());
        locations
            .iter()
            .for_each(|(uid, location)| record_change(survey, uid, location));
        self.take_survey(now)
    }

    /// Asks the controller to hold this group's clients while another group's primary stops, and to let them in once
    /// this server is ready as a new primary.
    fn hold_clients(&mut self, now: u64) {
        self.awaits_reload
            .take_if(|before| *before != bgworker::reloads());
        let is_stored = self.unstored().is_empty() && self.awaits_reload.is_none();
        let (Some(survey), Some(leading)) = (&self.survey, &mut self.leading) else {
            return;
        };
        let watches = leading.follower.watches();
        let is_holding = self.state.hold.load(Acquire) != 0;
        // The standbys' sessions read from the shards too.
        leading.unreplayed.take_if(|end| !is_holding || is_replayed(*end));
        if is_stored && leading.unreplayed.is_none() {
            let tenures = watches
                .iter()
                .map(|(uid, watch)| (uid.clone(), watch.location.tenure));
            leading.settled = tenures.collect();
        }
        let own = watches.get(&survey.cluster.local_uid);
        let has_looked = !survey.cluster.is_coordinator()
            || now >= leading.since + DISCOVERY.0
            || watches.values().all(|watch| watch.heard_at.is_some());
        let is_ready = is_stored && has_looked && own.is_none_or(|own| own.heard_at.is_some());
        if is_ready && !self.state.is_ready.swap(true, AcqRel) {
            wake_controller();
        }
        if leading.follower.holds_clients(&leading.settled, now) != is_holding {
            let number = if is_holding { 0 } else { random::number().max(1) };
            self.state.hold.store(number, Release);
            wake_controller();
        }
    }

    fn keep_task_worker(&mut self, now: u64) {
        let (Some(survey), Some(leading)) = (&self.survey, &mut self.leading) else {
            return;
        };
        if !survey.cluster.is_open() || !sharded::is_member() || !self.state.is_ready.load(Acquire) {
            return;
        }
        let own_id = survey.cluster.local().map(|group| group.citus_group_id);
        let is_awaited = leading.follower.watches().values().any(|watch| {
            watch.is_reachable(now) && own_id.is_some_and(|id| watch.facts.awaited_groups.contains(&id))
        });
        if is_awaited && now >= leading.recovery_asked_at + 2 * SURVEY_INTERVAL.0 {
            leading.recovery_asked_at = now;
            self.state.wants_recovery.store(true, Release);
            latch::wake(self.state.task_worker_pid.load(Acquire));
        }
        let is_missing = |(worker, started): &(StandbyWorker, Instant)| {
            !worker.is_alive() && started.elapsed() >= Duration::from_secs(1)
        };
        if self.task_worker.as_ref().is_none_or(is_missing) && self.state.task_worker_pid.load(Acquire) == 0 {
            let (kind, function) = ("pg_ha shard task worker", "pg_ha_shard_task_worker_main");
            let worker = StandbyWorker::start(kind, function, self.database as usize);
            self.task_worker = worker.map(|worker| (worker, Instant::now()));
        }
    }

    /// Publishes what polls and the status view show.
    fn publish(&self, now: u64) {
        let Some(survey) = self.survey.as_ref().filter(|survey| !survey.cluster.is_copy) else {
            self.state.own.set(&None::<WorkerReport>);
            return self.state.groups.set(&json!({}));
        };
        let size_bytes = Some(self.state.size_bytes.load(Acquire)).filter(|size| *size > 0);
        let mut own = survey.own();
        own.facts.size_bytes = size_bytes;
        own.facts
            .follows
            .extend(self.leading.iter().flat_map(|leading| leading.settled.clone()));
        self.state.own.set(&own);
        let mut groups = BTreeMap::new();
        if let Some(leading) = &self.leading {
            for (uid, watch) in leading.follower.watches() {
                let (is_own, is_reachable) = (*uid == own.uid, watch.is_reachable(now));
                let facts = is_reachable.then_some(&watch.facts);
                let age = |at: u64| now.saturating_sub(at).cast_signed() * 1000;
                let observed = Observed {
                    is_reachable: is_reachable || watch.heard_at.is_none() && watch.error.is_none(),
                    size_bytes: if is_own {
                        size_bytes
                    } else {
                        watch.facts.size_bytes
                    },
                    prepared_transactions: facts.map(|facts| facts.prepared),
                    oldest_prepared_ms: facts.and_then(|facts| facts.oldest_prepared_ms),
                    last_seen: watch.heard_at.map(|at| pg::unix_time(pg::now()) - age(at)),
                    last_error: if is_own {
                        self.error.clone().or_else(|| self.lacks_slot())
                    } else {
                        watch.error.clone()
                    },
                };
                groups.insert(uid, observed);
            }
        }
        self.state.groups.set(&groups);
    }

    fn lacks_slot(&self) -> Option<String> {
        let should_run = self
            .survey
            .as_ref()
            .is_some_and(|survey| survey.cluster.is_open())
            && sharded::is_member()
            && self.state.is_ready.load(Acquire);
        (should_run && self.task_worker.is_none())
            .then(|| "could not start the task worker: raise \"max_worker_processes\"".to_owned())
    }

    /// Milliseconds until there is something to do.
    fn pause(&self, now: u64) -> u64 {
        let survey = self
            .surveyed_at
            .map_or(0, |at| (at + SURVEY_INTERVAL.0).saturating_sub(now));
        let leading = self.leading.as_ref().filter(|_| self.survey.is_some());
        let poll = leading.and_then(|leading| self.links.next_due(&leading.follower.targets(now), now));
        let is_busy =
            leading.is_some() && (self.state.hold.load(Acquire) != 0 || !self.state.is_ready.load(Acquire));
        // A primary notices soon that its lease has run out.
        let is_watchful = leading.is_some() || !self.stale.is_empty();
        let limits = [
            poll,
            is_busy.then_some(BUSY_INTERVAL.0),
            is_watchful.then_some(100),
        ];
        limits.into_iter().flatten().fold(survey, u64::min).max(1)
    }
}

/// `drained` is the target's drain request, if this group's clients are held for it.
fn poll_for(target: &Target, survey: &Survey, drained: Option<u64>) -> Poll {
    let cluster = &survey.cluster;
    match cluster.local().filter(|own| own.is_coordinator()) {
        Some(own) => Poll {
            guest: target.is_primary.then(|| Guest {
                group: own.group_name.clone(),
                name: own.group_name.clone(),
                drained: drained.into_iter().collect(),
            }),
            keep_from: survey.keep_from,
            directory: None,
        },
        None => {
            let is_coordinator = cluster
                .directory
                .coordinator()
                .is_some_and(|group| group.uid == target.uid);
            Poll {
                directory: is_coordinator.then(|| (cluster.local_uid.clone(), cluster.directory.revision)),
                ..Poll::default()
            }
        }
    }
}

/// Whether all standbys that stream have replayed the WAL up to this position.
fn is_replayed(end: u64) -> bool {
    let query = "SELECT NOT EXISTS (SELECT FROM pg_stat_replication r JOIN pg_replication_slots ON active_pid = pid \
                  WHERE slot_type = 'physical' AND state = 'streaming' AND replay_lsn - '0/0' < $1)";
    in_transaction(|| one(query, &[end.cast_signed().into()])).unwrap_or(true)
}

/// Records an event if the stored group had another primary.
fn record_change(survey: &Survey, uid: &str, location: &Location) {
    let stored = survey.cluster.directory.group(uid);
    if let Some(group) = stored.filter(|group| group.location.address() != location.address()) {
        let (name, primary) = (&group.group_name, &location.primary_name);
        let message = format!("Citus now reaches group \"{name}\" at its primary \"{primary}\"");
        pgrx::log!("pg_ha shard worker: {message}");
        let details = json!({ "group": name, "primary": primary, "epoch": location.tenure.epoch });
        events::record("shard_primary_changed", Severity::Info, &message, details);
    }
}

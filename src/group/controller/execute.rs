//! Execution of the actions that the failover rules return.

use std::os::unix::process::CommandExt;
use std::time::{Duration, Instant};

use pg_ha_failover::force_promote::is_in_every_majority;
use pg_ha_failover::member::Output;
use pg_ha_failover::progress::STALL_TIME;
use pg_ha_failover::rejoin::RejoinMethod;
use pg_ha_failover::rejoin::nearby::nearby_source;
use pg_ha_failover::sync_set::governs_commits;
use pg_ha_failover::{FenceReason, Order, ServerRole, shutdown_timeout};
use pg_ha_model::group::{GroupState, PrimaryState, SyncRule};
use pg_ha_model::{Lsn, Millis, NodeId, Timeline};
use pgrx::prelude::*;
use serde_json::json;

use super::listeners::Listeners;
use super::log_throttle::log_once;
use super::streams::followers;
use super::{Controller, application_name, restore};
use crate::group::rejoin::journal::{self, Incomplete, Rejoin, RejoinStep, Source};
use crate::group::rejoin::{self};
use crate::group::restart::{self, systemd};
use crate::group::{recovery_settings, settings};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::pg::error::SqlResult;
use crate::pg::{server, wal};
use crate::shmem::fence::{self, ClosedReason};
use crate::shmem::{self};

/// The fence state last reported in `ha.events` and the log. Nothing is reported until the fence first opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum FenceReported {
    #[default]
    Nothing,
    Open,
    Closed,
}

/// A promotion in progress.
pub(super) struct Promotion {
    ticket: u64,
    /// The new timeline.
    timeline: Timeline,
    /// When it was ordered, or replay last advanced.
    last_progress: Instant,
    /// The replay position at that time.
    replayed: Lsn,
}

/// The longest wait for the postmaster to stop notifying its service manager.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long `ha.restart_command` may take to end the server.
const RESTART_COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

fn is_lasting_learner(state: &GroupState, node: NodeId) -> bool {
    (state.is_remote(node) || state.is_reporting(node)) && state.voters().all(|member| member.id.node != node)
}

impl Controller {
    /// Performs an output of the member loop.
    pub(super) fn perform(&mut self, output: Output) {
        match output {
            Output::Applied(applied) => self.process_applied(&applied),
            Output::Proposed(_) => {}
            Output::Checkpoint => {
                wal::request_checkpoint();
                self.observer.await_checkpoint();
            }
            Output::Order { ticket, order } => {
                if let Err(report) = self.execute_order(ticket, &order) {
                    let detail = report.detail_text().unwrap_or_default().to_owned();
                    log_once(format!("{} ({detail})", report.message()));
                    self.observer.done = self.observer.done.max(ticket);
                }
            }
            Output::Open { until, .. } => self.open_fence(until),
            Output::Fence { ticket, reason } => {
                self.close_fence(reason);
                self.observer.done = self.observer.done.max(ticket);
            }
            Output::Event(text) => {
                log!("pg_ha controller: {text}");
                events::record("failover", Severity::Warning, &text, json!({}));
            }
            Output::Warning(text) => log_once(text),
            Output::Stale(stale) => {
                if let Some(local) = &mut self.view.local {
                    local.store_stale(stale);
                }
            }
            Output::Dropped(_) => self.leave_group(),
            Output::Damaged(error) => self.handle_raft_error(&error.into()),
        }
    }

    /// Whether the fence applies. A stand-alone server needs no lease, and a witness has no data to protect.
    fn is_fenced_group(&self) -> bool {
        self.view
            .local
            .as_ref()
            .is_some_and(|local| local.state().is_none_or(governs_commits) && !local.is_witness())
    }

    /// Tells the backends whether reads can be stale while the fence is closed.
    pub(super) fn publish_majority(&self) {
        let local = self.view.local.as_ref();
        let is_needed = local.is_some_and(|local| {
            local
                .state()
                .is_some_and(|state| is_in_every_majority(state, local.me.node))
        });
        if let Some(area) = shmem::area() {
            area.fence
                .is_in_every_majority
                .store(u32::from(is_needed), std::sync::atomic::Ordering::Release);
        }
    }

    pub(super) fn open_fence(&mut self, until: Millis) {
        let Some(area) = shmem::area() else { return };
        let epoch = self.view.state().map(|state| state.epoch);
        if !self.routers.listeners.allow_opening(epoch, until) {
            return self.poll_fast();
        }
        // Shared memory may have been reinitialized since the sync rule was published, which is not repeated.
        let waits = self
            .view
            .state()
            .is_some_and(|state| state.coverage.iter().any(|rule| rule.required > 0));
        area.fence
            .commits_wait
            .store(u32::from(waits), std::sync::atomic::Ordering::Release);
        if until.0 == u64::MAX || !self.is_fenced_group() {
            fence::open(&area.fence);
        } else {
            fence::open_until(&area.fence, until.0);
        }
        if self.fence_reported == FenceReported::Closed {
            events::record(
                "unfenced",
                Severity::Info,
                "commits are accepted again",
                json!({}),
            );
        }
        self.fence_reported = FenceReported::Open;
    }

    fn close_fence(&mut self, reason: FenceReason) {
        self.routers.listeners.withdraw_opening();
        self.publish_majority();
        let Some(area) = shmem::area() else { return };
        if !self.is_fenced_group() {
            fence::open(&area.fence);
            return;
        }

        let reason = match reason {
            FenceReason::Starting => ClosedReason::Starting,
            FenceReason::LeaseLapsed => ClosedReason::LeaseLapsed,
            FenceReason::NotPrimary | FenceReason::Deposed => ClosedReason::Deposed,
            FenceReason::Switchover => ClosedReason::Switchover,
            FenceReason::Unconfirmed | FenceReason::NamesUnknown => ClosedReason::SynchronizationPending,
            FenceReason::TooFewStandbys => ClosedReason::TooFewStandbys,
            FenceReason::AwaitsRegion => ClosedReason::AwaitsRegion,
            FenceReason::Removed => ClosedReason::NotAMember,
            FenceReason::Retired => ClosedReason::Retired,
            FenceReason::Restoring => ClosedReason::Restoring,
            FenceReason::Abandoned => ClosedReason::Abandoned,
        };
        fence::close(&area.fence, reason);
        if self.fence_reported == FenceReported::Open {
            let text = format!("commits are refused: {}", reason.detail());
            log!("pg_ha controller: {text}");
            events::record("fenced", Severity::Warning, &text, json!({}));
            self.fence_reported = FenceReported::Closed;
        }
    }

    fn execute_order(&mut self, ticket: u64, order: &Order) -> SqlResult<()> {
        let done = match order {
            Order::Detach => self.detach().map(|()| true),
            Order::Follow(node) => self.follow(*node).map(|()| true),
            Order::Promote { timeline, .. } => self.promote(ticket, *timeline).map(|()| false),
            Order::Publish(rule) => self.publish(rule).map(|()| true),
            Order::Demote => self.demote().map(|()| false),
            Order::Switchover => self.hand_over().map(|()| false),
            Order::Rejoin { method, source } => self.plan_rejoin(*method, *source),
            Order::Install(_) => restore::plan_installation(&self.view)
                .and_then(|()| self.restart_as_standby(true))
                .map(|()| false),
        }?;
        if done {
            self.observer.done = self.observer.done.max(ticket);
        }
        self.poll_fast();
        self.observer.files_changed();
        Ok(())
    }

    /// Stops streaming and restoring from the archive. This survives a restart.
    fn detach(&mut self) -> SqlResult<()> {
        restart::withdraw_promotion();
        if server::setting("primary_conninfo").is_some_and(|conninfo| conninfo.is_empty())
            || self.observer.is_delaying()
        {
            // The startup process stops the walreceiver only when it needs WAL, and it may be busy with replay, blocked
            // by a query, or delayed.
            wal::terminate_receiver();
        }
        settings::detach()?;
        restart::reload();
        Ok(())
    }

    fn follow(&mut self, node: NodeId) -> SqlResult<()> {
        restart::withdraw_promotion();
        settings::follow(&self.source(node)?.settings)?;
        self.maintenance.upstream_changed();
        restart::reload();
        Ok(())
    }

    /// How this server copies and streams from a member.
    fn source(&self, node: NodeId) -> SqlResult<Source> {
        let unknown = || {
            report!(
                ERRCODE_UNDEFINED_OBJECT,
                "cannot follow node {}",
                self.names.of(node)
            )
            .detail("Its connection string is unknown or invalid.")
        };
        let local = self.view.local.as_ref().ok_or_else(unknown)?;
        let state = local.state().ok_or_else(unknown)?;
        application_name::rejoin_source(state, local.me, node).ok_or_else(unknown)
    }

    fn promote(&mut self, ticket: u64, timeline: Timeline) -> SqlResult<()> {
        let failed = |error: std::io::Error| {
            report!(ERRCODE_IO_ERROR, "could not promote this server").detail(error.to_string())
        };
        let current = wal::end().timeline;
        let last = wal::last_known_timeline(current);
        if last >= timeline {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "cannot promote this server to timeline {timeline}"
            )
            .detail(format!("Timeline {last} already exists on this server.")));
        }
        // Publish the new epoch's sync rule first, so that it is in force as soon as the server is primary.
        let rule = match self.view.state().map(|state| &state.primary_state) {
            Some(PrimaryState::Chosen { rule, .. }) => Some(rule.clone()),
            _ => None,
        };
        if let Some(rule) = rule {
            self.publish(&rule)?;
        }
        // This member may have heard of new access rules in the same moment.
        self.access.step(&self.view, true);
        // A promotion can end before the next periodic update, and its first writers would see the old epoch.
        self.publish_status();
        wal::reserve_timeline(current, timeline).map_err(failed)?;
        crate::pg::injection::point!("promotion_prepared");
        Listeners::take_over();
        restart::promote().map_err(failed)?;
        self.promoting = Some(Promotion {
            ticket,
            timeline,
            last_progress: Instant::now(),
            replayed: wal::replayed(),
        });
        Ok(())
    }

    fn publish(&mut self, rule: &SyncRule) -> SqlResult<()> {
        if !self.is_fenced_group() {
            // `synchronous_standby_names` belongs to the administrator.
            return Ok(());
        }
        if let Some(area) = shmem::area() {
            // Set the flag before the names change, because a commit that begins now waits for them. A lease renewal
            // clears it once no rule requires a standby.
            if rule.required > 0 {
                area.fence
                    .commits_wait
                    .store(1, std::sync::atomic::Ordering::Release);
            }
        }
        match self.view.state() {
            Some(state) => self.standby_names.publish(state, rule),
            None => Ok(()),
        }
    }

    fn demote(&mut self) -> SqlResult<()> {
        if self
            .view
            .local
            .as_ref()
            .is_some_and(|local| local.core.rules().has_stale_data())
        {
            journal::mark_incomplete(Incomplete::Parted)?;
            self.observer.incomplete = Some(Incomplete::Parted);
        }
        self.restart_as_standby(true)
    }

    fn hand_over(&mut self) -> SqlResult<()> {
        self.restart_as_standby(false)?;
        self.routers
            .listeners
            .leave(self.view.state().map(|state| state.epoch));
        Ok(())
    }

    /// Restarts this server as a detached standby. `deposed`: no standby needs its remaining WAL.
    fn restart_as_standby(&mut self, deposed: bool) -> SqlResult<()> {
        settings::step_down()?;
        rejoin::make_standby()?;
        let kept = if deposed {
            Vec::new()
        } else {
            self.responsive_senders()
        };
        self.restart_server(&kept)
    }

    /// The walsenders through which a shutdown checkpoint reaches the standbys at once. A remote region can fetch it
    /// later: the shutdown would wait for the link, and for seconds if that has just been cut.
    pub(super) fn responsive_senders(&self) -> Vec<i32> {
        let state = self.view.state();
        state
            .into_iter()
            .flat_map(followers)
            .filter(|follower| !state.is_some_and(|state| is_lasting_learner(state, follower.node)))
            .filter(|follower| follower.sender.streams && self.view.is_responsive(follower.node))
            .filter(|follower| self.view.rules().is_none_or(|rules| !rules.lags(follower.node)))
            .map(|follower| follower.sender.pid)
            .collect()
    }

    /// Plans a rewind or re-clone and restarts this server, which performs it during startup. Returns true if the order
    /// is finished without a restart, for example because the source is not ready.
    fn plan_rejoin(&mut self, method: RejoinMethod, source: NodeId) -> SqlResult<bool> {
        let ready = self
            .view
            .peer_status
            .get(&source)
            .is_some_and(|peer| peer.member_status.can_be_rewound_to());
        if journal::is_backing_off() || !ready || method == RejoinMethod::Clone && self.awaits_neighbour() {
            return Ok(true);
        }
        let name = self.names.of(source);
        log!("pg_ha controller: restarting to rejoin because this server cannot follow {name}");
        self.restart_to_rejoin(method == RejoinMethod::Clone, source)?;
        Ok(false)
    }

    /// Whether a clone should wait until a neighbour has its own, instead of crossing the link too.
    fn awaits_neighbour(&mut self) -> bool {
        let Some(rules) = self.view.rules().filter(|_| journal::failures() == 0) else {
            return false;
        };
        let copied = |node: NodeId| {
            let peer = self.view.peer_status.get(&node);
            let bytes = peer.and_then(|peer| peer.member_status.rejoin.as_ref()?.bytes);
            bytes.map_or(0, |(done, _)| done)
        };
        let Some(node) = self.clone_queue.awaited(rules, copied) else {
            return false;
        };
        log_once(format!(
            "this server needs a new base backup, and waits until it can copy from node {} in its own region",
            self.names.of(node)
        ));
        true
    }

    /// Restarts this server, which rewinds or re-clones itself during startup. In a remote region a clone copies from a
    /// neighbour instead of the primary, unless an attempt has failed.
    pub(super) fn restart_to_rejoin(&mut self, clone: bool, primary: NodeId) -> SqlResult<()> {
        let local = self
            .view
            .local
            .as_ref()
            .filter(|_| clone && journal::failures() == 0);
        let nearby = local.and_then(|local| nearby_source(local.core.view(), local.me.node, |_| true));
        let source = nearby.unwrap_or(primary);
        self.slots.keep_wal_for_rejoin(&self.view);
        journal::save_rejoin(&Rejoin {
            step: RejoinStep::Planned,
            clone,
            source: self.source(source)?,
            attempts: 0,
        })?;
        self.restart_server(&[])
    }

    /// Restarts the server if a task has asked for that.
    pub(super) fn restart_if(&mut self, is_needed: SqlResult<bool>) {
        let restarted = is_needed.and_then(|is_needed| {
            if is_needed {
                self.restart_server(&[])
            } else {
                Ok(())
            }
        });
        if let Err(report) = restarted {
            log_once(report.message().to_owned());
        }
    }

    /// Schedules a restart, or only its shutdown if a planned stop has come so far. Walsenders that are not in `kept` are
    /// terminated first, or the shutdown would wait until their clients have received all WAL.
    pub(super) fn restart_server(&mut self, kept: &[i32]) -> SqlResult<()> {
        // A server that its administrator is stopping stays down. What is planned happens at its next start.
        if self.is_leaving() {
            self.stay_down();
            // The shutdown's time limit lasts as long as this request, which the stop overrules.
            journal::request_restart(server::postmaster_id(), server::started_at())?;
        } else if guc::restart_command().is_none() && !server::is_stopping() {
            journal::request_restart(server::postmaster_id(), server::started_at())?;
            systemd::silence();
        }
        for sender in wal::senders() {
            if !kept.contains(&sender.pid) {
                wal::terminate_sender(&sender);
            }
        }
        self.observer.stopping = true;
        self.view.status.role = ServerRole::Stopping;
        // Sessions that requested this get their response first.
        self.stop_at = Some(Instant::now() + self.sessions.response_grace());
        self.poll_fast();
        Ok(())
    }
}

impl Controller {
    /// Completes the promotion order once it has succeeded, timed out or become obsolete.
    pub(super) fn finish_promotion(&mut self) {
        const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);
        let Some(promotion) = &mut self.promoting else {
            return;
        };
        // A server that archives ends its recovery only after its summarizer, which may sleep for 30 s.
        crate::pg::compat::wal::wake_summarizer();
        let replayed = wal::replayed();
        if promotion.replayed != replayed {
            (promotion.replayed, promotion.last_progress) = (replayed, Instant::now());
        }
        let local = self.view.local.as_ref();
        let wanted = local
            .and_then(|local| Some((local.me.node, &local.state()?.primary_state)))
            .is_some_and(|(me, primary_state)| {
                matches!(primary_state, PrimaryState::Chosen { node, timeline, .. } | PrimaryState::Confirmed { node, timeline }
                if *node == me && *timeline == promotion.timeline)
            });
        if !wanted {
            // This member is no longer chosen, and the others wait for its position report.
            restart::withdraw_promotion();
        }
        if !wanted || !server::in_recovery() || promotion.last_progress.elapsed() > PROMOTION_TIMEOUT {
            self.observer.done = self.observer.done.max(promotion.ticket);
            self.promoting = None;
            self.maintenance.checkpoint_wanted();
            // A primary has the administrator's restore_command again.
            restart::reload();
        }
    }

    /// Begins the scheduled restart when it is due.
    pub(super) fn stop_if_due(&mut self) {
        self.watch_restart_command();
        if self.routers.listeners.delay_stop() {
            return;
        }
        // Clients cannot write meanwhile.
        if self.stop_at.is_some() && self.is_switchover_fenced() && self.sessions.are_delivered() {
            self.stop_at = self.stop_at.min(Some(Instant::now()));
        }
        let Some(late) = self
            .stop_at
            .and_then(|at| Instant::now().checked_duration_since(at))
        else {
            return;
        };
        // Such as the session whose `ha.rejoin()` has caused this restart. A standby's restart keeps no writer waiting.
        if server::in_recovery() && self.sessions.is_delivering() {
            // Some drivers drop an answer if the shutdown's error arrives before they have read it.
            self.stop_at = Some(Instant::now() + super::requests::ANSWERED_GRACE);
            return;
        }
        let command = guc::restart_command().filter(|_| !self.stays_down);
        if command.is_none() && !self.stays_down && late < NOTIFY_TIMEOUT && !systemd::silence() {
            return;
        }
        self.stop_at = None;
        let Some(command) = command else {
            // After a handover, the next primary waits for this shutdown, and then archives the rest.
            let spares_archiver = self.stays_down && !recovery_settings::is_standby();
            restart::shut_down(
                &self.responsive_senders(),
                self.sender_timeout(),
                self.stays_down,
                spares_archiver,
            );
            return;
        };
        log!("pg_ha controller: restarting the server with \"ha.restart_command\"");
        // A separate process group lets the command outlive the server.
        let started = std::process::Command::new("/bin/sh")
            .arg("-c")
            .arg(crate::pg::encoding::os_string(&command))
            .stdin(std::process::Stdio::null())
            .process_group(0)
            .spawn();
        match started {
            Ok(child) => self.restarting = Some((child, Instant::now())),
            Err(error) => self.restart_failed(&error.to_string()),
        }
    }

    /// For how long a shutdown waits for its walsenders. A switchover needs them for as long as the leader waits. After any
    /// other shutdown the standbys can fetch the rest later.
    fn sender_timeout(&self) -> Duration {
        let state = self.view.state().filter(|_| self.is_switchover_fenced());
        let timeout = state.map_or(STALL_TIME, |state| shutdown_timeout(&state.settings));
        Duration::from_millis(timeout.0)
    }

    /// The command should terminate this process too. If it fails or has no effect, it is retried.
    fn watch_restart_command(&mut self) {
        let Some((child, since)) = &mut self.restarting else {
            return;
        };
        let what = match child.try_wait() {
            Ok(Some(status)) if !status.success() => format!("the command failed with {status}"),
            Err(error) => error.to_string(),
            _ if since.elapsed() > RESTART_COMMAND_TIMEOUT => "the server was not stopped".to_owned(),
            _ => return,
        };
        self.restart_failed(&what);
    }

    fn restart_failed(&mut self, what: &str) {
        self.restarting = None;
        self.observer.stopping = false;
        let text = format!("could not restart the server with \"ha.restart_command\": {what}");
        events::record("restart_failed", Severity::Error, &text, json!({}));
        log_once(text);
    }
}

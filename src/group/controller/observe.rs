//! The observer: reads the local server's status from shared memory, WAL files and the configuration, without blocking.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_failover::message::Upstream;
use pg_ha_failover::{ServerRole, ServerStatus, Standby};
use pg_ha_model::group::{GroupState, MemberId, WalEnd};
use pg_ha_model::{Lsn, NodeId, Timeline};

use super::application_name;
use super::self_check::SelfCheck;
use super::streams::followers;
use super::sync_standby_names::SyncStandbyNames;
use super::transport::packet::{LimitsReport, MemberStatus, RouterReport, StopReport};
use crate::group::rejoin::journal::{self, Incomplete};
use crate::group::{recovery_settings, run_id, settings};
use crate::pg::wal::{self, Checkpoint, files, torn_record};
use crate::pg::{self, server, shell_commands};
use crate::shmem::mailbox::request::MemberFault;
use crate::shmem::{self, fence};

/// How often files are read that change rarely.
const FILE_INTERVAL: Duration = Duration::from_millis(500);
/// How often the oldest WAL segment is looked up.
const OLDEST_WAL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a standby must have had no stream before it counts as detached: the startup process reloads the
/// configuration a moment after this process. After a primary's shutdown, its confirmation ends this wait.
const QUIET: Duration = Duration::from_millis(60);

/// A stream that lasts this long resets the backoff.
const STEADY: Duration = Duration::from_secs(1);
/// The startup process retries by itself after this time.
const RETRY: Duration = Duration::from_secs(5);

/// The state kept between observations.
pub(super) struct Observer {
    /// A shutdown was requested.
    pub(super) stopping: bool,
    /// The server is a witness, whose data do not matter.
    pub(super) witness: bool,
    /// The primary that has removed the WAL that this standby needs next.
    pub(super) wal_gone: Option<NodeId>,
    /// See [`ServerStatus::is_stuck`].
    pub(super) is_stuck: bool,
    /// Why this member's reported position does not count.
    pub(super) incomplete: Option<Incomplete>,
    /// Why this member may fail to take over.
    pub(super) fault: Option<MemberFault>,
    /// The disk guard has let go of the WAL before this position, so no copy of a slot may take hold of it again.
    pub(super) released: Lsn,
    /// This standby needs a checkpoint of the primary to remove WAL.
    pub(super) wants_checkpoint: bool,
    /// Whether this member could connect to each other member's port, by node id.
    pub(super) port_probes: BTreeMap<u16, bool>,
    /// What this member reports to routers.
    pub(super) router: Option<RouterReport>,
    /// The checksum of its marked lines in `pg_hba.conf`.
    pub(super) access: Option<u32>,
    /// How far its planned stop has come.
    pub(super) stop: Option<StopReport>,
    /// See [`wal::end_is_known`].
    end_known: bool,
    oldest: (Option<Instant>, Lsn),
    /// The ticket of the last completed order.
    pub(super) done: u64,
    quiet_since: Option<Instant>,
    /// Whether there was a walreceiver, and since when.
    receiver: (bool, Instant),
    /// How long to wait for a walreceiver before the startup process is woken.
    wake_delay: Duration,
    files_at: Option<Instant>,
    checkpoint: Checkpoint,
    /// The redo position of the last checkpoint at the time another one was requested.
    awaited_after: Option<Lsn>,
    past: (Timeline, Vec<WalEnd>),
    shutdown: (WalEnd, bool),
    /// The stored `primary_conninfo`, and the value that puts it in force.
    upstream_text: Option<(String, String)>,
    /// The member that it leads to, once that has been found since the files were read.
    followed: Option<NodeId>,
    rejoin_failures: u32,
    pending_restart: bool,
    pub(super) limits: Option<LimitsReport>,
    /// When replay was last seen to wait for `recovery_min_apply_delay`.
    delaying_at: Option<Instant>,
    self_check: SelfCheck,
}

impl Observer {
    pub(super) fn new() -> Observer {
        Observer {
            stopping: false,
            witness: false,
            wal_gone: None,
            is_stuck: false,
            incomplete: journal::incomplete(),
            fault: None,
            released: Lsn(0),
            wants_checkpoint: false,
            port_probes: BTreeMap::new(),
            router: None,
            access: None,
            stop: None,
            end_known: false,
            oldest: (None, Lsn(0)),
            done: 0,
            quiet_since: None,
            receiver: (false, Instant::now()),
            wake_delay: QUIET,
            files_at: None,
            checkpoint: Checkpoint::default(),
            awaited_after: None,
            past: (Timeline(0), Vec::new()),
            shutdown: (WalEnd::default(), false),
            upstream_text: None,
            followed: None,
            rejoin_failures: 0,
            pending_restart: false,
            limits: None,
            delaying_at: None,
            self_check: SelfCheck::default(),
        }
    }

    /// Makes the next observation reread the files, which have just changed.
    pub(super) fn files_changed(&mut self) {
        self.files_at = None;
        self.quiet_since = None;
    }

    /// The members or their connection strings may have changed.
    pub(super) fn members_changed(&mut self) {
        self.followed = None;
    }

    /// The next checkpoint is noticed at once.
    pub(super) fn await_checkpoint(&mut self) {
        self.awaited_after = Some(self.checkpoint.redo);
    }

    /// The last checkpoint, as of the last observation.
    pub(super) fn checkpoint(&self) -> Checkpoint {
        self.checkpoint
    }

    /// Whether replay waits for `recovery_min_apply_delay`. PostgreSQL starts no stream before it has replayed all the WAL
    /// that it has.
    pub(super) fn is_delaying(&self) -> bool {
        self.delaying_at.is_some_and(|at| at.elapsed() < STEADY)
    }

    pub(super) fn rejoin_failures(&self) -> u32 {
        self.rejoin_failures
    }

    /// Returns the server's status. `known` is None on a server that is not a member.
    pub(super) fn observe(
        &mut self,
        known: Option<(&GroupState, MemberId)>,
        names: &mut SyncStandbyNames,
    ) -> ServerStatus {
        self.read_files();
        let role = self.role();
        let data = matches!(
            role,
            ServerRole::Standby | ServerRole::Primary | ServerRole::Recovering
        );
        let end = if data { wal::end() } else { WalEnd::default() };
        let mut status = ServerStatus {
            done: self.done,
            role,
            end,
            rejoin_failures: self.rejoin_failures,
            comparable: self.incomplete != Some(Incomplete::Parted),
            wal_gone: self.wal_gone,
            is_stuck: self.is_stuck,
            incomplete: self.incomplete.is_some(),
            checkpoint: self.checkpoint.redo,
            ..ServerStatus::unknown()
        };
        if data {
            status.timelines = self.past_timelines(end.timeline);
        }
        match role {
            ServerRole::Standby | ServerRole::Recovering => {
                if wal::recovery_waits_for_delay() {
                    self.delaying_at = Some(Instant::now());
                }
                status.replayed = wal::replayed();
                status.streams = wal::receiver_has_stream();
                status.ends_in_shutdown =
                    role == ServerRole::Standby && status.replayed == end.lsn && self.ends_in_shutdown(end);
                status.upstream = self.upstream(known, status.ends_in_shutdown.then_some(end));
            }
            ServerRole::Primary => {
                status.segment = Lsn(wal::end_of_records() / wal::segment_size() * wal::segment_size());
                status.working = self.self_check.is_working(end.lsn);
                if let Some((state, _)) = known {
                    // A diverged standby also streams the end of an earlier timeline, until it detects the divergence.
                    let fork = status.timelines.last().map_or(Lsn(0), |end| end.lsn);
                    status.standbys = followers(state)
                        .iter()
                        .filter(|follower| follower.sender.streams && follower.sender.sent > fork)
                        .map(|follower| Standby {
                            node: follower.node,
                            flushed: follower.flushed,
                        })
                        .collect();
                    status.names = names.in_force(state);
                    status.foreign_names = status.names.is_none() && names.are_foreign(state);
                }
            }
            _ => {}
        }
        status
    }

    fn role(&mut self) -> ServerRole {
        if self.stopping {
            ServerRole::Stopping
        } else if self.witness {
            ServerRole::Absent
        } else if !server::in_recovery() {
            ServerRole::Primary
        } else if !wal::is_standby() {
            // A primary that recovers from a crash.
            ServerRole::Down
        } else if wal::is_consistent() && self.knows_end() {
            ServerRole::Standby
        } else {
            ServerRole::Recovering
        }
    }

    /// Once seen, the end stays known, because later WAL arrives through the walreceiver.
    fn knows_end(&mut self) -> bool {
        self.end_known = self.end_known || wal::end_is_known();
        self.end_known
    }

    fn read_files(&mut self) {
        let awaited = self.awaited_after == Some(self.checkpoint.redo);
        if !awaited && self.files_at.is_some_and(|at| at.elapsed() < FILE_INTERVAL) {
            return;
        }
        self.files_at = Some(Instant::now());
        self.checkpoint = wal::checkpoint().unwrap_or(self.checkpoint);
        self.upstream_text = settings::stored_conninfo().map(|stored| {
            let in_force = run_id::add_to(&stored);
            (stored, in_force)
        });
        self.followed = None;
        self.rejoin_failures = journal::failures();
        self.pending_restart = recovery_settings::is_restart_pending();
    }

    /// The start of the oldest WAL segment.
    pub(super) fn oldest_wal(&mut self) -> Lsn {
        if self.oldest.0.is_none_or(|at| at.elapsed() >= OLDEST_WAL_INTERVAL) {
            let directory = server::data_directory().join("pg_wal");
            let oldest = files::oldest(&directory, wal::segment_size()).unwrap_or(Lsn(0));
            self.oldest = (Some(Instant::now()), oldest);
        }
        self.oldest.1
    }

    fn past_timelines(&mut self, timeline: Timeline) -> Vec<WalEnd> {
        if self.past.0 != timeline {
            let directory = server::data_directory().join("pg_wal");
            self.past = (timeline, files::past_timelines(&directory, timeline));
        }
        self.past.1.clone()
    }

    fn ends_in_shutdown(&mut self, end: WalEnd) -> bool {
        if self.shutdown.0 != end {
            let directory = server::data_directory().join("pg_wal");
            let found = files::ends_in_shutdown(&directory, end, wal::segment_size());
            self.shutdown = (end, found);
        }
        self.shutdown.1
    }

    /// The member that this standby is configured to stream from. Unknown until the stored setting is in force.
    /// `drained_at` is the end of the WAL, if the last record is a shutdown checkpoint and has been replayed.
    fn upstream(&mut self, known: Option<(&GroupState, MemberId)>, drained_at: Option<WalEnd>) -> Upstream {
        let read = server::setting("primary_conninfo").unwrap_or_default();
        let Some((in_force, _)) = self.upstream_text.clone().filter(|(_, wanted)| *wanted == read) else {
            self.quiet_since = None;
            return Upstream::Unknown;
        };
        if in_force.is_empty() {
            let archive = server::setting("restore_command").is_some_and(|command| !command.is_empty());
            let confirmed = settings::is_startup_detached();
            if wal::receiver_runs() || archive || shell_commands::is_restoring() {
                self.quiet_since = None;
                return Upstream::Unknown;
            }
            let since = *self.quiet_since.get_or_insert_with(Instant::now);
            // The end is read again, since a walreceiver may have advanced it just before it exited.
            return if since.elapsed() >= QUIET || (confirmed && drained_at == Some(wal::end())) {
                Upstream::Detached
            } else {
                Upstream::Unknown
            };
        }
        self.quiet_since = None;
        self.resume_stream();
        let Some((state, me)) = known else {
            return Upstream::Unknown;
        };
        self.followed = self.followed.or_else(|| {
            let source = state.members.values().find(|member| {
                application_name::upstream_conninfo(state, me, member).as_deref() == Some(&in_force)
            });
            source.map(|member| member.id.node)
        });
        self.followed.map_or(Upstream::Unknown, Upstream::Node)
    }

    /// Wakes the startup process, with exponential backoff, when there is no walreceiver. A primary terminates streams
    /// to change its synchronous standbys, and commits wait until they reconnect.
    fn resume_stream(&mut self) {
        let runs = wal::receiver_runs();
        if self.receiver.0 != runs {
            self.receiver = (runs, Instant::now());
        }
        let time = self.receiver.1.elapsed();
        if runs && time >= STEADY {
            self.wake_delay = QUIET;
        } else if !runs && time >= self.wake_delay && self.wake_delay < RETRY {
            self.wake_delay *= 2;
            self.receiver.1 = Instant::now();
            wal::wake_recovery();
        }
    }
}

/// The status that is sent to other members and shown in `ha.status`.
pub(super) fn member_status(status: &ServerStatus, observer: &mut Observer) -> MemberStatus {
    let checkpoint = observer.checkpoint();
    let in_recovery = status.role != ServerRole::Primary;
    let replayed = match status.role {
        ServerRole::Primary | ServerRole::Absent => status.end.lsn,
        _ => wal::replayed(),
    };
    let behind = replayed < status.end.lsn;
    let last = wal::last_replayed_commit();
    let state = match status.role {
        ServerRole::Down => "starting",
        ServerRole::Stopping | ServerRole::Rejoining => "stopping",
        ServerRole::Recovering | ServerRole::Standby
            if observer.is_delaying() && !wal::receiver_streams() =>
        {
            "delayed"
        }
        ServerRole::Recovering => "catching up",
        ServerRole::Primary | ServerRole::Absent => "running",
        ServerRole::Standby if wal::receiver_is_connected() => "streaming",
        ServerRole::Standby => "detached",
    };
    MemberStatus {
        in_recovery,
        timeline: status.end.timeline.0,
        lsn: status.end.lsn.0,
        replayed: replayed.0,
        replay_lag: in_recovery.then(|| {
            if behind && last != 0 {
                (pg::now() - last).max(0)
            } else {
                0
            }
        }),
        state: state.to_owned(),
        server_version_num: server::running_version(),
        extension_version: env!("CARGO_PKG_VERSION").to_owned(),
        checkpoint_timeline: checkpoint.timeline.0,
        oldest_wal: observer.oldest_wal().0,
        fault: observer.fault.clone(),
        router: observer.router.clone(),
        rejoin: None,
        stop: observer.stop.clone(),
        awaited_segment: torn_record::awaited_segment().map(|start| start.0),
        concerns: Some(crate::group::concerns::current()),
        limits: observer.limits,
        access: observer.access,
        wants_checkpoint: observer.wants_checkpoint,
        fenced: !in_recovery && shmem::area().is_some_and(|area| fence::closed(&area.fence).is_some()),
        port_probes: observer.port_probes.clone(),
        held_by_query: in_recovery && wal::recovery_waits_for_reads(),
        pending_restart: Some(observer.pending_restart),
    }
}

/// A member's flush position, for its slot.
pub(super) fn flushed(status: &MemberStatus) -> Lsn {
    status.lsn()
}

//! Routing: how a client gets a backend on the right server, and how it waits for one.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_routing::balance::{self, Demand};
use pg_ha_routing::pool::{Access, Hold, LaneKey, Usage};
use pg_ha_routing::session::ReadRequest;
use pg_ha_routing::wire::{self, SqlError};

use super::lease::{Stage, Trial};
use super::{Client, End};
use crate::host::lock;
use crate::proxy::backend::Backend;
use crate::proxy::event_loop::{Avoided, EventLoop};

/// How long a pool's reads keep away from a standby that was behind or could not be reached.
const AVOID_FOR: u64 = 1_000_000;

/// A client's wait for a backend, or for the end of a pause.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) since: u64,
    /// The lane in whose queue it stands.
    lane: Option<LaneKey>,
    /// It has a backend, or must look for one again.
    pub(super) is_over: bool,
}

impl Client {
    /// The position that its reads must see.
    fn required_position(&self) -> u64 {
        match self.session.preferences.read_your_writes {
            true => self.pool.last_commit.load(Relaxed),
            false => 0,
        }
    }

    /// The request, if it is a read that may be tried on a standby.
    fn split_read(&self, request: &[u8]) -> Option<ReadRequest> {
        let may_split = self.session.preferences.split_reads
            && self.session.is_checked()
            && !(self.is_session_mode || self.needs_primary || self.peer.is_read_only);
        let read = may_split.then(|| self.session.read_request(request))??;
        (!lock(&self.pool.refused).contains(&read.fingerprint)).then_some(read)
    }

    /// The lane for a request. None if there is no primary.
    pub(super) fn choose_lane(&self, request: &[u8], context: &mut EventLoop) -> Option<LaneKey> {
        let (pool, is_split) = (self.pool.id, self.split_read(request).is_some());
        let topology = context.topology.serving(&self.pool.database);
        if self.peer.is_read_only || is_split {
            let demand = Demand {
                max_lag: context.config.max_lag_bytes,
                position: self.required_position(),
                prefers_near_primary: is_split,
            };
            context.reads += 1;
            let standby = balance::choose(topology, demand, context.reads, |member| {
                let mut avoided = context.avoided.iter();
                !avoided.any(|avoided| {
                    (avoided.pool, avoided.node) == (pool, member.id) && member.replay_lsn < avoided.position
                })
            });
            if let Some(standby) = standby {
                return Some(LaneKey {
                    pool,
                    node: standby.id,
                    access: if is_split {
                        Access::Guarded
                    } else {
                        Access::Standby
                    },
                });
            }
        }
        Some(LaneKey {
            pool,
            node: topology.primary?,
            access: Access::Primary,
        })
    }

    pub(super) fn avoid(&self, lane: LaneKey, position: u64, context: &mut EventLoop) {
        context
            .avoided
            .retain(|avoided| (avoided.pool, avoided.node) != (lane.pool, lane.node));
        context.avoided.push(Avoided {
            pool: lane.pool,
            node: lane.node,
            position,
            until: context.now + AVOID_FOR,
        });
    }

    /// Takes a free backend, or else with `queues` joins the lane's queue. Returns whether it has one.
    pub(super) fn request_backend(&mut self, lane: LaneKey, queues: bool, context: &mut EventLoop) -> bool {
        let (thread, address, now) = (Some(context.index), self.peer.address, context.now);
        // A backend of another event loop costs two system calls, and another client's session a statement.
        let score = |backend: &Backend| {
            self.session
                .affinity(&backend.link)
                .saturating_sub(u8::from(backend.thread != thread))
        };
        let backend = context.with_state(|state| {
            let backend = state.pools.take(lane, |backend| score(backend));
            if backend.is_none() && queues {
                state.pools.wait(lane, address, now);
            }
            backend
        });
        match backend {
            Some(backend) => self.take_backend(lane, backend, context),
            None if queues => self.begin_waiting(Some(lane), context),
            None => {}
        }
        self.lease.is_some()
    }

    pub(super) fn begin_waiting(&mut self, lane: Option<LaneKey>, context: &EventLoop) {
        self.node = lane.map_or(self.node, |lane| lane.node);
        self.wait = Some(Wait {
            since: self.wait.map_or(context.now, |wait| wait.since),
            lane,
            is_over: false,
        });
    }

    /// Leaves its queue. A backend that is already on its way goes back when it arrives.
    fn leave_queue(&mut self, context: &mut EventLoop) {
        let address = self.peer.address;
        if let Some(wait) = &mut self.wait {
            wait.is_over = true;
            if let Some(lane) = wait.lane.take() {
                context.with_state(|state| state.pools.stop_waiting(lane, &address));
            }
        }
    }

    pub(super) fn stop_waiting(&mut self, context: &mut EventLoop) {
        self.leave_queue(context);
        self.wait = None;
    }

    pub(super) fn on_grant(&mut self, lane: LaneKey, backend: Box<Backend>, context: &mut EventLoop) {
        if self.lease.is_none() && self.wait.is_some_and(|wait| wait.lane == Some(lane)) {
            // It may have left the queue and joined it again since this backend was granted.
            self.leave_queue(context);
            self.take_backend(lane, backend, context);
        } else {
            let now = context.now;
            context.with_state(|state| {
                state
                    .pools
                    .release(lane, Hold::default(), Some(backend), Usage::default(), now)
            });
        }
    }

    pub(super) fn on_failure(
        &mut self,
        lane: LaneKey,
        error: SqlError,
        context: &mut EventLoop,
    ) -> Result<(), End> {
        if self.wait.is_some_and(|wait| wait.lane == Some(lane)) {
            if lane.access == Access::Primary {
                return Err(error.into());
            }
            self.avoid(lane, u64::MAX, context);
            self.leave_queue(context);
        }
        Ok(())
    }

    /// Ends a wait that has lasted too long, or whose server is no longer the one to wait for.
    pub(super) fn check_wait(&mut self, is_rerouted: bool, context: &mut EventLoop) -> Result<(), End> {
        let Some(wait) = self.wait else { return Ok(()) };
        let limit = context.config.wait_timeout_ms * 1000;
        if limit > 0 && context.now >= wait.since + limit {
            let error = self.wait_timeout(context);
            self.stop_waiting(context);
            if self.welcome.is_some() {
                return Err(error.into());
            }
            self.session.refuse(error);
        } else if wait
            .lane
            .is_none_or(|lane| is_rerouted && !context.with_state(|state| state.pools.is_open(lane)))
        {
            self.leave_queue(context);
        }
        Ok(())
    }

    fn wait_timeout(&self, context: &mut EventLoop) -> SqlError {
        let (pool, problem) = (self.pool.id, lock(&self.pool.problem).clone());
        let (code, detail) = if context.with_state(|state| state.pools.is_paused(pool)) {
            (
                "57P03",
                "The database is paused in the router's console.".to_owned(),
            )
        } else if let Some(group) = context.topology.moved_to(&self.pool.database)
            && group.primary.is_none()
        {
            let detail = format!(
                "The clients were moved to group \"{}\", whose primary is not known.",
                group.group
            );
            ("57P03", detail)
        } else if context.topology.serving(&self.pool.database).primary.is_none() {
            ("57P03", "No primary accepts commits.".to_owned())
        } else if !problem.is_empty() {
            ("57P03", format!("The {problem}."))
        } else {
            ("53300", "All backends of the pool were in use.".to_owned())
        };
        SqlError::new(code, "timed out waiting for a backend")
            .detail(detail)
            .hint("See ha.status_router, and the settings \"ha.router_wait_timeout\" and \"ha.router_pool_size\".")
    }

    /// Begins a transaction on a parked backend. An unpinned client gives it up if that is not allowed now.
    fn resume(&mut self, context: &mut EventLoop) {
        let Some(lease) = self
            .lease
            .as_mut()
            .filter(|lease| matches!(lease.stage, Stage::Parked))
        else {
            return;
        };
        let (lane, from, now, is_pinned) =
            (lease.lane, lease.hold, context.now, lease.backend.link.pins.any());
        let to = Hold {
            is_parked: false,
            ..from
        };
        let may_begin = context.with_state(|state| {
            state.pools.may_begin(lane, is_pinned)
                && state.pools.change(lane, from, to, Usage::default(), now)
        });
        if may_begin {
            (lease.hold, lease.transaction_began) = (to, now);
            self.check_position(context);
        } else if is_pinned {
            self.begin_waiting(None, context);
        } else {
            self.release(true, context);
        }
    }

    /// Lets a standby wait for the pool's last commit, unless it is known to have it.
    fn check_position(&mut self, context: &mut EventLoop) {
        let position = self.required_position();
        let Some(lease) = &mut self.lease else { return };
        let reported = || {
            context
                .topology
                .member(lease.lane.node)
                .map_or(0, |member| member.replay_lsn)
        };
        if lease.is_on_primary() || position <= lease.backend.replayed.max(reported()) {
            lease.stage = Stage::Ready;
        } else {
            self.session
                .await_position(&lease.backend.link, position, &mut context.to_server);
            lease.stage = Stage::Probing(position);
        }
    }

    /// Sends the router's own commands where no request of the client goes with them.
    pub(super) fn send_commands(&mut self, context: &mut EventLoop) -> Result<(), End> {
        let is_sent = self
            .lease
            .as_mut()
            .is_none_or(|lease| lease.backend.connection.send(&context.to_server).is_ok());
        context.to_server.clear();
        if is_sent {
            Ok(())
        } else {
            self.lose_backend(context)
        }
    }

    /// Gets a backend ready for `request`. False means that the client waits, or that `used` has grown by a request
    /// that needed none.
    pub(super) fn obtain(
        &mut self,
        request: &[u8],
        used: &mut usize,
        context: &mut EventLoop,
    ) -> Result<bool, End> {
        self.resume(context);
        if self.lease.is_none() {
            let Some(lane) = self.choose_lane(request, context) else {
                self.begin_waiting(None, context);
                return Ok(false);
            };
            let is_parse = request.first() == Some(&b'P') && request.get(wire::HEADER) != Some(&0);
            if is_parse && !self.request_backend(lane, false, context) {
                let (statements, out) = (&context.shared.statements, &mut context.to_client);
                if let Some(length) =
                    self.session
                        .prepare_without_backend(statements, request, context.now, out)?
                {
                    *used += length;
                    self.wait = None;
                    return Ok(false);
                }
            }
            if self.lease.is_none() && !self.request_backend(lane, true, context) {
                return Ok(false);
            }
        }
        if let Some(lease) = self
            .lease
            .as_mut()
            .filter(|lease| matches!(lease.stage, Stage::Granted))
        {
            self.session
                .attach(&mut lease.backend.link, &mut context.to_server);
            match self.session.is_checked() {
                true => self.check_position(context),
                false => lease.stage = Stage::Checking,
            }
        }
        let Some(lease) = self
            .lease
            .as_mut()
            .filter(|lease| matches!(lease.stage, Stage::Ready))
        else {
            return self.send_commands(context).map(|()| false);
        };
        lease.stage = match lease.lane.access {
            // It is the request for which the lane was chosen; anything else must not run here.
            Access::Guarded => match self.session.read_request(request) {
                Some(read) => Stage::Trying(Trial::new(read)),
                None => {
                    context.to_server.clear();
                    self.session.abandon(&mut lease.backend.link);
                    self.release(false, context);
                    return Ok(false);
                }
            },
            _ => Stage::Running,
        };
        let waited = self
            .wait
            .take()
            .map_or(0, |wait| context.now.saturating_sub(wait.since));
        lease.usage.wait_time += waited;
        context.timings.wait.record(waited);
        self.needs_primary = false;
        Ok(true)
    }
}

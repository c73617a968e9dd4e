//! Routing: how a client gets a backend on the right server, and how it waits for one.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_routing::balance::{self, Demand};
use pg_ha_routing::pool::{Access, Hold, SubpoolKey, Usage};
use pg_ha_routing::session::ReadRequest;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::{self, SqlError};

use super::checkout::{Stage, Trial};
use super::{Client, End};
use crate::host::lock;
use crate::proxy::backend::Backend;
use crate::proxy::event_loop::{Avoided, EventLoop};
use crate::proxy::login;

/// How long a pool's reads keep away from a standby that was behind or could not be reached.
const AVOID_FOR: Duration = Duration::from_secs(1);

/// A client's wait for a backend, or for the end of a pause.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) since: u64,
    /// The subpool in whose queue it stands.
    subpool: Option<SubpoolKey>,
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
    fn split_read(&self, request: &[u8], now: u64) -> Option<ReadRequest> {
        let may_split = self.session.preferences.split_reads
            && self.session.is_checked()
            && !self.session.listens()
            && !(self.is_session_mode || self.needs_primary || self.peer.is_read_only);
        let read = may_split.then(|| self.session.read_request(request))??;
        let until = lock(&self.pool.refused).get(&read.fingerprint).copied();
        until.is_none_or(|until| now >= until).then_some(read)
    }

    /// The subpool for a request. None if there is no primary.
    pub(super) fn choose_subpool(&self, request: &[u8], context: &mut EventLoop) -> Option<SubpoolKey> {
        let (pool, is_split) = (self.pool.id, self.split_read(request, context.now).is_some());
        let topology = context.topology.serving(&self.pool.database);
        if self.peer.is_read_only || is_split && !topology.is_cut_off {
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
                return Some(SubpoolKey {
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
        Some(SubpoolKey {
            pool,
            node: topology.primary?,
            access: Access::Primary,
        })
    }

    pub(super) fn avoid(&self, subpool: SubpoolKey, position: u64, context: &mut EventLoop) {
        context
            .avoided
            .retain(|avoided| (avoided.pool, avoided.node) != (subpool.pool, subpool.node));
        context.avoided.push(Avoided {
            pool: subpool.pool,
            node: subpool.node,
            position,
            until: context.now + micros(AVOID_FOR),
        });
    }

    /// Takes a free backend, or else with `queues` joins the subpool's queue. Returns whether it has one.
    pub(super) fn request_backend(
        &mut self,
        subpool: SubpoolKey,
        queues: bool,
        context: &mut EventLoop,
    ) -> bool {
        let (thread, address, now) = (Some(context.index), self.peer.address, context.now);
        // A backend of another event loop costs two system calls, and another client's session a statement.
        let score = |backend: &Backend| {
            self.session
                .affinity(&backend.link)
                .saturating_sub(u8::from(backend.thread != thread))
        };
        let backend = context.with_state(|state| {
            let backend = state.pools.take(subpool, |backend| score(backend));
            if backend.is_none() && queues {
                state.pools.wait(subpool, address, now);
            }
            backend
        });
        match backend {
            Some(backend) => self.take_backend(subpool, backend, context),
            None if queues => self.begin_waiting(Some(subpool), context),
            None => {}
        }
        self.checkout.is_some()
    }

    pub(super) fn begin_waiting(&mut self, subpool: Option<SubpoolKey>, context: &EventLoop) {
        self.node = subpool.map_or(self.node, |subpool| subpool.node);
        self.wait = Some(Wait {
            since: self.wait.map_or(context.now, |wait| wait.since),
            subpool,
            is_over: false,
        });
    }

    /// Leaves its queue. A backend that is already on its way goes back when it arrives.
    fn leave_queue(&mut self, context: &mut EventLoop) {
        let address = self.peer.address;
        if let Some(wait) = &mut self.wait {
            wait.is_over = true;
            if let Some(subpool) = wait.subpool.take() {
                context.with_state(|state| state.pools.stop_waiting(subpool, &address));
            }
        }
    }

    pub(super) fn stop_waiting(&mut self, context: &mut EventLoop) {
        self.leave_queue(context);
        self.wait = None;
    }

    pub(super) fn on_grant(&mut self, subpool: SubpoolKey, backend: Box<Backend>, context: &mut EventLoop) {
        if self.checkout.is_none() && self.wait.is_some_and(|wait| wait.subpool == Some(subpool)) {
            // It may have left the queue and joined it again since this backend was granted.
            self.leave_queue(context);
            self.take_backend(subpool, backend, context);
        } else {
            let now = context.now;
            context.with_state(|state| {
                state
                    .pools
                    .release(subpool, Hold::default(), Some(backend), Usage::default(), now)
            });
        }
    }

    pub(super) fn on_failure(
        &mut self,
        subpool: SubpoolKey,
        error: SqlError,
        context: &mut EventLoop,
    ) -> Result<(), End> {
        if self.wait.is_some_and(|wait| wait.subpool == Some(subpool)) {
            if subpool.access == Access::Primary {
                return Err(error.into());
            }
            self.avoid(subpool, u64::MAX, context);
            self.leave_queue(context);
        }
        Ok(())
    }

    /// Ends a wait that has lasted too long, or whose server is no longer the one to wait for.
    pub(super) fn check_wait(&mut self, is_rerouted: bool, context: &mut EventLoop) -> Result<(), End> {
        let Some(wait) = self.wait else { return Ok(()) };
        if !self.peer.is_read_only && context.topology.serving(&self.pool.database).is_cut_off {
            return Err(login::cut_off().into());
        }
        let limit = context.config.wait_timeout_ms * 1000;
        if limit > 0 && !self.only_moves_channels() && context.now >= wait.since + limit {
            let error = self.wait_timeout(context);
            self.stop_waiting(context);
            if self.welcome.is_some() || self.is_in_doubt() {
                return Err(error.into());
            }
            self.session.refuse(error);
        } else if wait
            .subpool
            .is_none_or(|subpool| is_rerouted && !context.with_state(|state| state.pools.is_open(subpool)))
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
            .hint("See ha.status_router, and the settings \"ha.router_wait_timeout\", \"ha.router_pool_size\" and \"ha.router_pool_limit\".")
    }

    /// Begins a transaction on a retained backend. An unpinned client gives it up if that is not allowed now.
    fn resume(&mut self, context: &mut EventLoop) {
        let Some(checkout) = self
            .checkout
            .as_mut()
            .filter(|checkout| matches!(checkout.stage, Stage::Retained))
        else {
            return;
        };
        let (subpool, from, now, is_pinned) = (
            checkout.subpool,
            checkout.hold,
            context.now,
            checkout.backend.link.pins.any(),
        );
        let to = Hold {
            is_retained: false,
            ..from
        };
        let topology = context.topology.serving(&self.pool.database);
        let lags = |member| !balance::is_current(topology, member, context.config.max_lag_bytes);
        let must_leave =
            !is_pinned && !checkout.is_on_primary() && topology.member(subpool.node).is_some_and(lags);
        let may_begin = !must_leave
            && context.with_state(|state| {
                state.pools.may_begin(subpool, is_pinned)
                    && state.pools.change(subpool, from, to, Usage::default(), now)
            });
        if may_begin {
            (checkout.hold, checkout.transaction_began) = (to, now);
            self.check_position(context);
        } else if is_pinned {
            self.begin_waiting(None, context);
        } else {
            self.release(true, context);
        }
    }

    /// The position that its reads must see, unless its backend is known to have that.
    pub(super) fn missing_position(&self, context: &EventLoop) -> Option<u64> {
        let checkout = self
            .checkout
            .as_ref()
            .filter(|checkout| !checkout.is_on_primary())?;
        let reported = context
            .topology
            .member(checkout.subpool.node)
            .map_or(0, |member| member.replay_lsn);
        Some(self.required_position()).filter(|position| *position > checkout.backend.replayed.max(reported))
    }

    /// Lets a standby wait for the pool's last commit, unless it is known to have it.
    fn check_position(&mut self, context: &mut EventLoop) {
        let missing = self.missing_position(context);
        let Some(checkout) = &mut self.checkout else {
            return;
        };
        checkout.stage = Stage::Ready;
        if let Some(position) = missing {
            self.session
                .await_position(&checkout.backend.link, position, &mut context.to_server);
            checkout.stage = Stage::Probing(position);
        }
    }

    /// Sends the router's own commands where no request of the client goes with them.
    pub(super) fn send_commands(&mut self, context: &mut EventLoop) -> Result<(), End> {
        let is_sent = self
            .checkout
            .as_mut()
            .is_none_or(|checkout| checkout.backend.connection.send(&context.to_server).is_ok());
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
        if self.checkout.is_none() {
            let Some(subpool) = self.choose_subpool(request, context) else {
                self.begin_waiting(None, context);
                return Ok(false);
            };
            let is_parse = request.first() == Some(&b'P') && request.get(wire::HEADER) != Some(&0);
            if is_parse && !self.request_backend(subpool, false, context) {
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
            if self.checkout.is_none() && !self.request_backend(subpool, true, context) {
                return Ok(false);
            }
        }
        if self.catch_up() {
            return Ok(false);
        }
        if let Some(checkout) = self
            .checkout
            .as_mut()
            .filter(|checkout| matches!(checkout.stage, Stage::Granted))
        {
            self.session
                .attach(&mut checkout.backend.link, &mut context.to_server);
            match self.session.is_checked() {
                true => self.check_position(context),
                false => checkout.stage = Stage::Checking,
            }
        }
        let Some(checkout) = self
            .checkout
            .as_mut()
            .filter(|checkout| matches!(checkout.stage, Stage::Ready))
        else {
            return self.send_commands(context).map(|()| false);
        };
        checkout.stage = match checkout.subpool.access {
            // It is the request for which the subpool was chosen; anything else must not run here.
            Access::Guarded => match self.session.read_request(request) {
                Some(read) => {
                    checkout.fingerprint = read.fingerprint;
                    Stage::Trying(Trial::new(read))
                }
                None => {
                    context.to_server.clear();
                    self.session.abandon(&mut checkout.backend.link);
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
        checkout.usage.wait_time += waited;
        context.timings.wait.record(waited);
        (self.needs_primary, self.must_move_channels) = (false, false);
        Ok(true)
    }
}

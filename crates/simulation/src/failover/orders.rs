//! How a simulated server carries its controller's orders out, and what the controller sees of it.

use pg_ha_failover::{Order, ServerRole, ServerStatus, Standby, Upstream};
use pg_ha_model::{Lsn, Timeline};

use super::breakage::Breakage;
use super::check::Checks;
use super::node::{Environment, Node};
use super::server::{Rec, Role};

/// From the controller's signal until the server has read its configuration.
const RELOAD_TIME: u64 = 15;

impl Node {
    /// Carries orders out.
    pub(super) fn serve(&mut self, env: &mut Environment<'_>) {
        let now = env.now;
        let Some(server) = &mut self.server else { return };
        if let Some((due, ticket, order)) = server.current.take() {
            if due > now {
                server.current = Some((due, ticket, order));
            } else {
                self.finish(ticket, order, env);
            }
        }
        let Some(server) = &mut self.server else { return };
        while server.current.is_none() {
            let Some((ticket, order)) = server.orders.pop_front() else {
                break;
            };
            let Some(order) = order else {
                server.done = server.done.max(ticket);
                continue;
            };
            let longest = match &order {
                Order::Detach => 100,
                Order::Follow(_) | Order::Publish(_) => 50,
                Order::Promote { .. } => 350,
                Order::Demote | Order::Switchover | Order::Rejoin { .. } | Order::Install(_) => 1,
            };
            if let Order::Publish(_) = &order {
                server.names = None;
            }
            let due = now + 5 + env.random.below(longest) as u64;
            server.current = Some((due, ticket, order));
        }
    }

    fn finish(&mut self, ticket: u64, order: Order, env: &mut Environment<'_>) {
        let now = env.now;
        let state = self.state().cloned();
        let (is_ignored, can_stop) = (self.ignores(&order), !self.blocks_shutdown());
        let Some(server) = &mut self.server else { return };
        server.done = server.done.max(ticket);
        if is_ignored {
            return;
        }
        let standby = matches!(server.role, Role::Standby | Role::Down { primary: false, .. });
        match order {
            Order::Detach if standby => {
                server.upstream = Upstream::Detached;
                server.flushed = server.wal.len();
                let connected = server.connected.take();
                if env.broken == Breakage::ReportBeforeDetach {
                    server.lingering = connected.map(|upstream| (upstream, now + 1500));
                }
            }
            Order::Follow(node) if standby => {
                server.upstream = Upstream::Node(node);
                server.reloaded_at = now + RELOAD_TIME;
                server.connected = None;
            }
            Order::Promote { epoch, timeline } if server.role == Role::Standby => {
                let timeline = match env.broken {
                    Breakage::OwnTimeline => server.timeline() + 1,
                    _ => timeline.0,
                };
                *env.next_id += 1;
                server.wal.push(Rec {
                    timeline,
                    id: *env.next_id,
                    shutdown: false,
                });
                server.flushed = server.wal.len();
                server.role = Role::Primary;
                server.upstream = Upstream::Detached;
                server.connected = None;
                server.names = None;
                server.flush_of.clear();
                env.checks.promoted(self.id, epoch, timeline);
                // If the choice was abandoned meanwhile, it accepts no commits.
                let still = state
                    .as_ref()
                    .is_some_and(|state| Checks::epoch_of(state) == Some((self.id, epoch)));
                if still {
                    env.checks.check_new_primary(self.id, epoch, server, now);
                }
            }
            Order::Publish(rule) if server.role == Role::Primary => {
                if env.broken == Breakage::WrittenIsInForce {
                    server.written = Some((rule.clone(), now + 800));
                } else {
                    server.effective = rule.clone();
                }
                server.names = Some(rule);
            }
            Order::Demote if server.role == Role::Primary => {
                let until = now + 50 + env.random.below(400) as u64;
                server.shut_down(can_stop, env.next_id);
                server.role = Role::Stopping { until, drain: false };
                self.fence = None;
            }
            Order::Switchover if server.role == Role::Primary => {
                server.shut_down(can_stop, env.next_id);
                let until = now + 100 + env.random.below(800) as u64;
                server.role = Role::Stopping { until, drain: true };
                self.fence = None;
            }
            Order::Install(_) => {
                if let Some(wal) = server.copy.take() {
                    let until = now + 50 + env.random.below(800) as u64;
                    server.commits.clear();
                    server.flushed = wal.len();
                    server.wal = wal;
                    server.comparable = true;
                    server.connected = None;
                    server.upstream = Upstream::Detached;
                    server.role = Role::Stopping { until, drain: false };
                    self.fence = None;
                }
            }
            Order::Rejoin { method: how, source } if server.role == Role::Standby => {
                let until = now + 200 + env.random.below(1500) as u64;
                let clone = how == pg_ha_failover::rejoin::RejoinMethod::Clone;
                server.connected = None;
                server.upstream = Upstream::Detached;
                server.role = Role::Rejoining { until, source, clone };
            }
            _ => {}
        }
    }

    /// What the controller sees of the server.
    pub(super) fn server_status(&self, env: &Environment<'_>) -> ServerStatus {
        let Some(server) = &self.server else {
            return ServerStatus {
                role: ServerRole::Absent,
                done: u64::MAX,
                ..ServerStatus::unknown()
            };
        };
        let role = match server.role {
            Role::Down { primary: true, .. } => ServerRole::Down,
            Role::Down { primary: false, .. } => ServerRole::Recovering,
            Role::Stopping { .. } => ServerRole::Stopping,
            Role::Rejoining { .. } => {
                return ServerStatus {
                    role: ServerRole::Rejoining,
                    done: server.done,
                    ..ServerStatus::unknown()
                };
            }
            Role::Standby => ServerRole::Standby,
            Role::Primary => ServerRole::Primary,
        };
        let standbys = env
            .streams
            .iter()
            .filter(|(_, upstream)| *upstream == self.id)
            .map(|(standby, _)| Standby {
                node: *standby,
                flushed: Lsn(match env.broken {
                    Breakage::NoCatchingUp => server.flushed,
                    _ => server.flush_of.get(standby).copied().unwrap_or(0),
                } as u64),
            })
            .collect();
        let slot_sync = self.core.as_ref().filter(|_| self.slots.is_some());
        ServerStatus {
            done: server.done,
            role,
            end: server.end(),
            segment: Lsn(0),
            replayed: self.replay_stands_at().unwrap_or(server.end().lsn),
            ends_in_shutdown: server.ends_in_shutdown() && self.replay_stands_at().is_none()
                || env.broken == Breakage::AlwaysDrained,
            upstream: server.upstream_in_force(env.now),
            working: self.is_working(env.now),
            standbys,
            names: server.names.clone(),
            foreign_names: false,
            streams: env.streams.iter().any(|(standby, _)| *standby == self.id),
            timelines: server.timelines(),
            rejoin_failures: server.rejoin_failures,
            has_slot_copies: slot_sync.is_none_or(|core| core.slots().has_all()),
            lacking_slots: slot_sync
                .map_or_else(Vec::new, |core| core.slots().members_lacking_copies(core.view())),
            comparable: server.comparable,
            is_stuck: false,
            wal_gone: None,
            incomplete: false,
            restored_copy: (server.copy.as_ref())
                .and_then(|wal| wal.last())
                .map(|last| Timeline(last.timeline)),
            checkpoint: self.checkpoint.0,
        }
    }
}

//! Histories with a router on each member, whose clients keep beginning transactions on the primary. Switchovers are
//! requested, planned stops are given up after their drain has begun, and the primary announces holds. Beside the checks of
//! every history:
//!
//! - without faults, no transaction is open on a server that has stopped taking commits;
//! - no transaction is open during a hold that is complete;
//! - every drain ends: at last each router's clients commit again.

use std::collections::BTreeMap;

use pg_ha_failover::drain::{self, Drain, Holds, Progress, Routers};
use pg_ha_model::{Millis, NodeId};

use super::server::Role;
use super::sessions::Call;
use super::{BOUND, Breakage, STEP, Settings, World};
use crate::random::Random;

/// When the operator begins, and for how long it goes on in a history without faults.
const START: u64 = 3_000;
const CALM_FOR: u64 = 15_000;
/// `ha.switchover_drain_timeout`, and the longest transaction.
const TIMEOUT: Millis = Millis(5_000);
const LONGEST_TRANSACTION: usize = 400;
/// A member that has been silent for so long is not waited for.
const SILENCE: u64 = 2_000;

/// What a member's packets say.
#[derive(Debug, Clone, Default)]
struct Report {
    is_writable: bool,
    request: Option<u64>,
    fulfilled: Vec<u64>,
    holds: Holds,
}

struct Member {
    boot_id: Option<u64>,
    drain: Drain,
    /// Each member's last report, also its own, and when it came.
    heard: BTreeMap<NodeId, (Report, u64)>,
    /// Its router's transactions: the server, and when each ends.
    open: Vec<(NodeId, u64)>,
    committed_at: u64,
    /// Until then a planned stop asks for a drain, and then gives up.
    asks_until: u64,
    /// Its own hold, and when that ends.
    hold: Option<(u64, u64)>,
}

struct History {
    world: World,
    is_calm: bool,
    expiry: Millis,
    members: BTreeMap<NodeId, Member>,
    /// The switchovers that have waited for a transaction.
    waits: usize,
}

/// Runs the history of a seed; every second has no faults. Returns how often a switchover has waited for a transaction.
pub fn run(seed: u64, expiry: Millis) -> Result<usize, String> {
    let mut random = Random::new(seed);
    let is_calm = seed.is_multiple_of(2);
    let settings = if is_calm {
        Settings {
            faults_for: CALM_FOR,
            ..Settings::without_faults()
        }
    } else {
        Settings {
            operator: false,
            ..Settings::draw(&mut random)
        }
    };
    let mut history = History {
        world: World::new(random, settings, Breakage::None),
        is_calm,
        expiry,
        members: BTreeMap::new(),
        waits: 0,
    };
    let outcome = history.play().map(|()| history.waits);
    outcome.map_err(|what| {
        format!(
            "{what}\nat {} ms\n{}",
            history.world.now,
            history.world.describe()
        )
    })
}

impl History {
    fn play(&mut self) -> Result<(), String> {
        for id in self.world.ids() {
            self.world.with(id, |node, env| node.boot_controller(env));
        }
        let end = START + self.world.settings.faults_for;
        while self.world.now < end {
            if self.world.now >= START {
                self.operate();
                if !self.is_calm {
                    self.world.inject_faults();
                }
            }
            self.step()?;
        }
        self.world.heal();
        while !self.world.has_recovered(end)
            || self
                .members
                .values()
                .any(|it| it.committed_at < end + 2 * TIMEOUT.0)
        {
            if self.world.now > end + BOUND.0 {
                return Err("the group has not recovered, or a drain has not ended".to_owned());
            }
            self.world.revert_operator_changes();
            self.step()?;
        }
        Ok(())
    }

    fn is_writable(&self, id: NodeId) -> bool {
        self.world.nodes.get(&id).is_some_and(|node| {
            node.open(self.world.now).is_some()
                && node
                    .server
                    .as_ref()
                    .is_some_and(|server| server.role == Role::Primary)
        })
    }

    fn operate(&mut self) {
        let primary = self.world.ids().into_iter().find(|id| self.is_writable(*id));
        let Some((id, member)) = primary.and_then(|id| Some((id, self.members.get_mut(&id)?))) else {
            return;
        };
        let World {
            random, now, nodes, ..
        } = &mut self.world;
        let until = *now + random.below(1_000) as u64;
        match random.below(2_000 / STEP.0 as usize * 3) {
            0 if !nodes.values().any(|node| node.has_open_session()) => {
                self.world.call(id, Call::Switchover(None))
            }
            1 => member.asks_until = until,
            2 if member.hold.is_none() => member.hold = Some((*now, until)),
            _ => {}
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.world.now += STEP.0;
        self.world.expire_faults();
        self.world.step();
        for id in self.world.ids() {
            let boot_id = self.world.nodes.get(&id).and_then(|node| node.boot_id);
            let mut member = self.members.remove(&id).unwrap_or_else(|| Member {
                boot_id,
                drain: Drain::with_expiry(self.expiry),
                heard: BTreeMap::new(),
                open: Vec::new(),
                committed_at: 0,
                asks_until: 0,
                hold: None,
            });
            // The router outlives its controller.
            if std::mem::replace(&mut member.boot_id, boot_id) != boot_id {
                (member.drain, member.hold) = (Drain::with_expiry(self.expiry), None);
            }
            self.serve_clients(&mut member)?;
            let is_held = self.control(id, &mut member);
            self.members.insert(id, member);
            if is_held
                && self.is_calm
                && self
                    .members
                    .values()
                    .flat_map(|it| &it.open)
                    .any(|(server, _)| *server == id)
            {
                return Err(format!("a transaction is open on {id} during its hold"));
            }
        }
        self.world.checks.violation.take().map_or(Ok(()), Err)
    }

    fn serve_clients(&mut self, member: &mut Member) -> Result<(), String> {
        let now = self.world.now;
        for (server, ends_at) in std::mem::take(&mut member.open) {
            match self.is_writable(server) {
                true if ends_at <= now => member.committed_at = now,
                true => member.open.push((server, ends_at)),
                false if self.is_calm => return Err(format!("a client of {server} gets an error")),
                false => {}
            }
        }
        let mut reports = member.heard.iter();
        let primary = reports
            .find(|(_, (report, at))| report.is_writable && report.request.is_none() && now < at + SILENCE);
        if let Some((server, _)) = primary.filter(|_| self.world.random.percent(10)) {
            member
                .open
                .push((*server, now + self.world.random.below(LONGEST_TRANSACTION) as u64));
        }
        Ok(())
    }

    /// One iteration of a controller. Returns whether its own hold is complete.
    fn control(&mut self, id: NodeId, member: &mut Member) -> bool {
        let (is_writable, now) = (self.is_writable(id), self.world.now);
        let World {
            nodes, net, random, ..
        } = &mut self.world;
        for (other, sender) in &self.members {
            let is_heard =
                nodes.get(other).is_some_and(|node| node.is_responsive(now)) && net.connects(id, *other);
            if let Some((report, _)) = sender.heard.get(other).filter(|_| is_heard && random.percent(30)) {
                member.heard.insert(*other, (report.clone(), now));
            }
        }
        let Some(node) = nodes.get_mut(&id).filter(|node| node.is_responsive(now)) else {
            return false;
        };
        let responsive = || member.heard.iter().filter(|(_, (_, at))| now < at + SILENCE);
        let others = || {
            responsive()
                .filter(|(other, _)| **other != id)
                .map(|(_, (report, _))| report.holds)
        };
        let routers = Routers {
            of_members: responsive()
                .map(|(_, (report, _))| ("", report.fulfilled.as_slice()))
                .collect(),
            are_standalone_busy: false,
        };
        let number = || now << 8 | u64::from(id.get());
        let mut ask = || member.drain.ask(Millis(now), TIMEOUT, &routers, number) != Progress::Waiting;
        let wants_drain = node.core.as_ref().is_some_and(|core| core.rules().wants_drain());
        node.routers_drained = wants_drain && ask();
        self.waits += usize::from(
            wants_drain && !node.routers_drained && member.open.iter().any(|(_, end)| *end <= now + STEP.0),
        );
        if now < member.asks_until {
            ask();
        }
        member.hold.take_if(|(_, until)| *until <= now);
        let announced = member.hold.map(|(number, _)| number);
        let hold = drain::hold(announced, others());
        let holds = Holds {
            announced,
            held: hold.filter(|_| ask()),
        };
        let is_held = announced.is_some() && drain::complete_hold(holds, others()).is_some();
        member.drain.settle(Millis(now), hold.is_some(), false);
        let is_free = |server: &NodeId| member.open.iter().all(|(open_on, _)| open_on != server);
        let requests = member.heard.iter().filter(|(server, _)| is_free(server));
        let report = Report {
            is_writable,
            request: member.drain.number(),
            fulfilled: requests.filter_map(|(_, (report, _))| report.request).collect(),
            holds,
        };
        member.heard.insert(id, (report, now));
        is_held
    }
}

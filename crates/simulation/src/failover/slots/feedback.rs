//! The standbys' feedback, beside the streams of a history: the walreceiver's own reports, and the fresher ones between them.
//!
//! Queries begin and end on standbys, users create logical slots there and turn the feedback off and on, and reports take
//! their time. It is checked that:
//!
//! - no report lets the upstream remove a row that a query or a logical slot of the standby needs;
//! - a cascading standby that the upstream's slot has covered stays covered;
//! - a standby without feedback reports no xmin.
//!
//! The copies of the primary's slots get no protection from this, so that they are checked against any horizon.

use std::collections::{BTreeMap, VecDeque};

use pg_ha_failover::slots::feedback::{Feedback, Horizon, reported};
use pg_ha_failover::slots::{older, precedes};
use pg_ha_model::NodeId;

use super::super::World;
use super::super::server::Role;
use crate::random::Random;

/// The transactions for each record of the WAL.
const TRANSACTIONS: u64 = 40;
/// The first transaction. The ids wrap around early in a history, and are odd so that none is 0.
const FIRST: u64 = (1 << 32) - 8_001;
/// Between two of the walreceiver's own reports.
const OWN_INTERVAL: u64 = 1_000;

/// What makes a stream the same one: the upstream, and the runs of both servers.
type Ends = (NodeId, u32, u32);

/// A standby while it has one stream.
#[derive(Debug)]
struct Stream {
    ends: Ends,
    is_on: bool,
    feedback: Feedback,
    own_report_at: u64,
    /// The xmin of a query, and the catalog xmin of a user's logical slot; 0: there is none.
    query: u32,
    logical_slot: u32,
    /// Its own standbys that its reports cover.
    covered: BTreeMap<NodeId, Ends>,
    /// The reports that are on their way: the xmin and the catalog xmin.
    sent: VecDeque<(u32, u32)>,
    /// The xmin and the catalog xmin of its slot on the upstream.
    slot: (u32, u32),
}

/// As a walsender takes a report: a value that is set never moves back.
fn advance(known: u32, new: u32) -> u32 {
    if known != 0 && new != 0 && precedes(new, known) {
        known
    } else {
        new
    }
}

fn passes(horizon: u32, needed: u32) -> bool {
    horizon != 0 && needed != 0 && precedes(needed, horizon)
}

impl Stream {
    fn new(ends: Ends) -> Stream {
        Stream {
            ends,
            is_on: true,
            feedback: Feedback::NONE,
            own_report_at: 0,
            query: 0,
            logical_slot: 0,
            covered: BTreeMap::new(),
            sent: VecDeque::new(),
            slot: (0, 0),
        }
    }

    /// What the standby's users do. `next` is its next transaction.
    fn act(&mut self, next: u32, random: &mut Random) {
        for needed in [&mut self.query, &mut self.logical_slot] {
            if random.percent(3) {
                *needed = if random.percent(30) { next } else { 0 };
            }
        }
        if random.below(if self.is_on { 2_000 } else { 200 }) == 0 {
            self.is_on = !self.is_on;
            self.own_report_at = 0;
        }
    }

    /// Sends the walreceiver's messages. Returns whether a fresher report is among them.
    fn send(&mut self, now: u64, horizon: Horizon) -> bool {
        let time = now.cast_signed() * 1000;
        if now >= self.own_report_at {
            self.own_report_at = now + OWN_INTERVAL;
            let none = Horizon {
                xmin: 0,
                catalog_xmin: 0,
                ..horizon
            };
            let own = if self.is_on { horizon } else { none }.report(time);
            self.sent.extend(reported(&own));
            self.feedback.after(&own, || horizon);
        }
        let status = [&[b'r'; 25][..], &time.to_be_bytes(), &[0]].concat();
        let fresher = self.feedback.after(&status, || horizon);
        self.sent.extend(fresher.and_then(|report| reported(&report)));
        fresher.is_some()
    }

    /// What it needs and the upstream may remove. `downstream` are the xmins of its covered standbys.
    fn defect(&self, mut downstream: impl Iterator<Item = u32>) -> Option<&'static str> {
        let (xmin, catalog_xmin) = self.slot;
        if passes(xmin, self.query) {
            Some("has released rows of a query")
        } else if passes(older(xmin, catalog_xmin), self.logical_slot) {
            Some("has released catalog rows of a logical slot")
        } else if downstream.any(|needed| passes(xmin, needed)) {
            Some("has released rows of a cascading standby")
        } else if !self.is_on && self.sent.back().unwrap_or(&self.slot).0 != 0 {
            Some("holds rows although it is off")
        } else {
            None
        }
    }
}

#[derive(Debug)]
pub(super) struct Streams {
    /// Its own, so that the feedback changes no history.
    random: Random,
    of: BTreeMap<NodeId, Stream>,
    /// The reports that the walreceivers would not have sent.
    pub(super) fresher: usize,
}

impl Streams {
    pub(super) fn new(seed: u64) -> Streams {
        Streams {
            random: Random::new(!seed),
            of: BTreeMap::new(),
            fresher: 0,
        }
    }

    pub(super) fn step(&mut self, world: &World) -> Result<(), String> {
        for (id, node) in &world.nodes {
            let standby = node.server.as_ref().filter(|server| server.role == Role::Standby);
            let upstream = standby.and_then(|server| world.nodes.get(&server.connected?));
            let known = self.of.remove(id);
            let Some((server, upstream)) = standby.zip(upstream) else {
                continue;
            };
            let ends = (upstream.id, upstream.run, node.run);
            let mut stream = known
                .filter(|stream| stream.ends == ends)
                .unwrap_or_else(|| Stream::new(ends));
            let next = FIRST + server.flushed as u64 * TRANSACTIONS;
            let outcome = self.step_stream(*id, &mut stream, next, world.now);
            outcome.map_err(|what| format!("the feedback of {id} {what}\n{stream:?}"))?;
            self.of.insert(*id, stream);
        }
        Ok(())
    }

    fn step_stream(
        &mut self,
        id: NodeId,
        stream: &mut Stream,
        next: u64,
        now: u64,
    ) -> Result<(), &'static str> {
        stream.act(next as u32, &mut self.random);
        let downstream = Vec::from_iter(self.of.iter().filter(|(_, other)| other.ends.0 == id));
        let slots = || downstream.iter().map(|(_, other)| other.slot);
        let horizon = Horizon {
            xmin: slots()
                .map(|slot| slot.0)
                .fold(older(next as u32, stream.query), older),
            catalog_xmin: slots().map(|slot| slot.1).fold(stream.logical_slot, older),
            next,
        };
        self.fresher += usize::from(stream.send(now, horizon));
        if self.random.percent(40)
            && let Some((xmin, catalog_xmin)) = stream.sent.pop_front()
        {
            stream.slot = (advance(stream.slot.0, xmin), advance(stream.slot.1, catalog_xmin));
        }
        // A standby that attaches may be behind what its upstream has reported already.
        let was_covered = std::mem::take(&mut stream.covered);
        let mut needs = Vec::new();
        for (node, other) in downstream.into_iter().filter(|(_, other)| other.slot.0 != 0) {
            let mut reports = stream.sent.iter().chain([&stream.slot]);
            if was_covered.get(node) == Some(&other.ends)
                || !reports.any(|report| passes(report.0, other.slot.0))
            {
                stream.covered.insert(*node, other.ends);
                needs.push(other.slot.0);
            }
        }
        stream.defect(needs.into_iter()).map_or(Ok(()), Err)
    }
}

//! Members that cannot serve although their controllers run, as with a full disk. One history in four has them.

use pg_ha_failover::Impairment;
use pg_ha_model::{Millis, NodeId};

use super::{BOUND, STEP, World};
use crate::random::Random;

/// The time for which the same members are impaired.
const PERIOD: Millis = Millis(4_000);

impl World {
    fn has_impairments(&self) -> bool {
        self.settings.faults_for.is_multiple_of(4)
    }

    /// Impairs some members beside the other faults, until `calm_from`.
    pub(super) fn impair_at_random(&mut self, calm_from: u64) {
        if self.has_impairments() {
            let mut random = Random::new(self.settings.faults_for << 16 | (self.now / PERIOD.0));
            let mut failing = self.ids();
            failing.retain(|_| self.now < calm_from && random.percent(30));
            self.impair(&failing);
        }
    }

    /// These members find that they cannot serve, and the others that they can.
    fn impair(&mut self, failing: &[NodeId]) {
        for node in self.nodes.values_mut() {
            node.impairment = failing.contains(&node.id).then(|| Impairment {
                reason: "its disk is full".to_owned(),
                cannot_vote: false,
                cannot_serve: true,
                stalled: false,
            });
        }
    }

    /// On a group that has recovered: the primary keeps serving while no member is better off, and is replaced once
    /// one is.
    pub(super) fn check_handover(&mut self) -> Result<(), String> {
        // A home region with fewer than three voters has no majority without its primary.
        let state = self.checks.global.as_ref();
        let can_fail_over = state.is_some_and(|(_, state)| state.voters().count() >= 3);
        if !self.has_impairments() || !can_fail_over {
            return Ok(());
        }
        let (all, start) = (self.ids(), self.now);
        let last_ack = |world: &World| world.checks.acks.last().map(|ack| (ack.node, ack.at));
        let mut primary = None;
        self.run_impaired(&all, "no commits although no member is better off", |world| {
            primary = last_ack(world)
                .filter(|(_, at)| *at > start + 6_000)
                .map(|(node, _)| node);
            primary.is_some()
        })?;
        let history = self.checks.global.iter().flat_map(|(_, state)| &state.history);
        let mut later = history.filter(|row| row.started_at.0 > (start as i64 + 3_000) * 1000);
        if later.any(|row| row.reason.contains("could not serve")) {
            return Err("the primary handed over although no member was better off".to_owned());
        }
        let failing: Vec<NodeId> = primary.into_iter().collect();
        self.run_impaired(
            &failing,
            "a primary that cannot serve was not replaced",
            |world| last_ack(world).is_some_and(|(node, _)| Some(node) != primary),
        )?;
        self.summary.handovers += 1;
        Ok(())
    }

    /// Runs without other faults until `is_done`, which must happen in time.
    fn run_impaired(
        &mut self,
        failing: &[NodeId],
        otherwise: &str,
        mut is_done: impl FnMut(&World) -> bool,
    ) -> Result<(), String> {
        let end = self.now + BOUND.0;
        while !is_done(self) {
            if self.now > end {
                return Err(format!("{otherwise}:\n{}", self.describe()));
            }
            self.now += STEP.0;
            self.revert_operator_changes();
            self.expire_faults();
            self.impair(failing);
            self.step();
            if let Some(what) = self.checks.violation.take() {
                return Err(what);
            }
        }
        Ok(())
    }
}

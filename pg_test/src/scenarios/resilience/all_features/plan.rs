//! The plan of a run: which fault strikes whom during which operation. It follows from the seed alone.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

/// What an operator or a deployment does while a fault strikes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    /// Only the clients' writes.
    Load,
    /// A transaction with DDL, which stays open for a while.
    Migration,
    Backup,
    Join,
    Part,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Freeze,
    /// The victim's host drops off the network.
    Isolate,
    /// The victim's group loses its links to all other groups.
    Partition,
    Switchover,
    /// A fast shutdown and a start.
    Restart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
    /// The primary of the group with this index.
    Primary(usize),
    Standby(usize),
    /// The node that joins and parts.
    Guest,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Round {
    pub(super) operation: Operation,
    /// The index of the group to which the operation is sent.
    pub(super) group: usize,
    /// From the start of the operation to the fault.
    pub(super) delay: Duration,
    pub(super) fault: Fault,
    pub(super) victim: Victim,
    /// A short fault ends before a failover, a long one after it.
    pub(super) length: Duration,
    /// Chooses the statement of a migration, and the standby.
    pub(super) choice: usize,
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Round {
            operation,
            group,
            delay,
            fault,
            victim,
            length,
            ..
        } = self;
        write!(
            f,
            "{fault:?} of {victim:?} for {length:?}, {delay:?} into {operation:?} on group {group}"
        )
    }
}

/// `count` rounds, but at least one for each operation other than `Load`.
pub(super) fn rounds(seed: u64, count: usize) -> Vec<Round> {
    use Fault::{Freeze, Isolate, Kill, Partition, Restart, Switchover};
    use Operation::{Backup, Join, Load, Migration, Part};
    let mut random = Rng::with_seed(seed);
    let more = [Migration, Load, Migration, Backup]
        .into_iter()
        .cycle()
        .take(count.saturating_sub(4));
    let mut operations: Vec<Operation> = [Migration, Backup, Join, Join].into_iter().chain(more).collect();
    random.shuffle(&mut operations);
    if let Some(later) = operations.iter_mut().rfind(|operation| **operation == Join) {
        *later = Part;
    }
    // Every kind of fault comes once before any comes again.
    let mut faults = Vec::new();
    let round = |operation| {
        if faults.is_empty() {
            faults = vec![Kill, Freeze, Isolate, Partition, Switchover, Restart];
            random.shuffle(&mut faults);
        }
        let (fault, group) = (faults.pop().unwrap_or(Kill), random.usize(..2));
        let victim = match (random.usize(..6), operation) {
            (0 | 1, Join | Part) if fault != Switchover => Victim::Guest,
            (0..=2, Backup) if fault != Switchover => Victim::Standby(group),
            (2, _) if fault != Switchover => Victim::Standby(random.usize(..2)),
            (_, Backup) => Victim::Primary(group),
            _ => Victim::Primary(random.usize(..2)),
        };
        let (delay, length) = (
            if operation == Part { 300 } else { 1500 },
            [300, 8000, 8000][random.usize(..3)],
        );
        Round {
            operation,
            group,
            delay: Duration::from_millis(random.u64(..delay)),
            fault,
            victim,
            length: Duration::from_millis(length),
            choice: random.usize(..60),
        }
    };
    operations.into_iter().map(round).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_repeats_and_has_a_join_before_a_part() {
        for seed in 0..100 {
            let plan = rounds(seed, 8);
            assert_eq!((&plan, plan.len()), (&rounds(seed, 8), 8));
            let operations = plan.iter().map(|round| round.operation);
            let membership =
                operations.filter(|operation| matches!(operation, Operation::Join | Operation::Part));
            assert_eq!(membership.collect::<Vec<_>>(), [Operation::Join, Operation::Part]);
        }
    }
}

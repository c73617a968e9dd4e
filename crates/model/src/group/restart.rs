//! The restart plan: the members that `ha.restart()` or `ha.reinit()` restarts, in order, and how far each has come. It
//! is stored as one [entry](super::Entries).

use std::fmt;

use crate::{NodeId, PgTimestamp};

/// The longest detail of a step in bytes. Few steps have one, so a plan fits into an entry.
const DETAIL_MAX_BYTES: usize = 1000;

/// How far a step has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepState {
    /// It is not the member's turn yet, or the group cannot do without it.
    Waiting,
    /// The member is about to stop. Routers drain it.
    Draining,
    /// The member stops and starts. If it is the primary, no failover begins.
    Restarting,
    /// The member works again.
    Done,
    /// It could not be restarted, or did not return.
    Failed,
    /// An earlier step failed, or an operator canceled the plan.
    Canceled,
}

impl StepState {
    const ALL: [StepState; 6] = [
        StepState::Waiting,
        StepState::Draining,
        StepState::Restarting,
        StepState::Done,
        StepState::Failed,
        StepState::Canceled,
    ];

    /// As it is stored.
    pub const fn as_str(self) -> &'static str {
        match self {
            StepState::Waiting => "waiting",
            StepState::Draining => "draining",
            StepState::Restarting => "restarting",
            StepState::Done => "done",
            StepState::Failed => "failed",
            StepState::Canceled => "canceled",
        }
    }

    const fn is_open(self) -> bool {
        matches!(
            self,
            StepState::Waiting | StepState::Draining | StepState::Restarting
        )
    }
}

/// One restart of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartStep {
    /// The member.
    pub node: NodeId,
    /// How far it has come.
    pub state: StepState,
    /// From `Restarting` on: the run id of the postmaster that is to stop.
    pub run: u32,
    /// From `Restarting` on: a number that changes when the member's data is replaced.
    pub data: u64,
    /// What it waits for, or why it failed.
    pub detail: String,
}

/// A plan. Its steps run one at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartPlan {
    /// When it was requested. This also identifies it.
    pub requested_at: PgTimestamp,
    /// The number of the epoch for which the order was chosen.
    pub epoch: u64,
    /// The members take a new base backup as they start.
    pub reinit: bool,
    /// The steps.
    pub steps: Vec<RestartStep>,
}

impl RestartPlan {
    /// The key of its entry.
    pub const KEY: &str = "restart";

    /// A plan in which all these members wait.
    pub fn new(requested_at: PgTimestamp, epoch: u64, reinit: bool, order: &[NodeId]) -> RestartPlan {
        let waiting = |node: &NodeId| RestartStep {
            node: *node,
            state: StepState::Waiting,
            run: 0,
            data: 0,
            detail: String::new(),
        };
        RestartPlan {
            requested_at,
            epoch,
            reinit,
            steps: order.iter().map(waiting).collect(),
        }
    }

    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<RestartPlan> {
        let mut lines = text.split('\n');
        let mut head = lines.next()?.split(' ');
        let step = |line: &str| {
            let mut words = line.splitn(5, ' ');
            let node = NodeId::new(words.next()?.parse().ok()?).ok()?;
            let state = words.next()?;
            Some(RestartStep {
                node,
                state: StepState::ALL.into_iter().find(|known| known.as_str() == state)?,
                run: words.next()?.parse().ok()?,
                data: words.next()?.parse().ok()?,
                detail: words.next()?.to_owned(),
            })
        };
        Some(RestartPlan {
            requested_at: PgTimestamp(head.next()?.parse().ok()?),
            epoch: head.next()?.parse().ok()?,
            reinit: head.next()?.parse().ok()?,
            steps: lines.map(step).collect::<Option<_>>()?,
        })
    }

    /// The step whose turn it is. `None`: the plan has ended.
    pub fn current(&self) -> Option<&RestartStep> {
        self.steps.iter().find(|step| step.state.is_open())
    }

    /// The plan with its current step in another state. A step that fails or is canceled ends the plan.
    #[must_use]
    pub fn with(&self, state: StepState, detail: &str) -> RestartPlan {
        let mut next = self.clone();
        let mut open = next.steps.iter_mut().filter(|step| step.state.is_open());
        if let Some(step) = open.next() {
            let fits = |(at, _): &(usize, char)| *at < DETAIL_MAX_BYTES;
            let kept = detail.char_indices().take_while(fits);
            step.state = state;
            step.detail = kept.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect();
        }
        if matches!(state, StepState::Failed | StepState::Canceled) {
            open.for_each(|step| step.state = StepState::Canceled);
        }
        next
    }

    /// The plan without the steps that have not begun. A restart that is under way stays, since the group must keep
    /// waiting for a primary. A base backup has no time limit, so its step can be given up.
    #[must_use]
    pub fn canceled(&self) -> RestartPlan {
        let mut next = self.clone();
        for step in next.steps.iter_mut().filter(|step| step.state.is_open()) {
            if step.state != StepState::Restarting || self.reinit {
                (step.state, step.detail) = (StepState::Canceled, String::new());
            }
        }
        next
    }

    /// The plan in which the current member stops this run of its postmaster.
    #[must_use]
    pub fn restarting(&self, run: u32, data: u64) -> RestartPlan {
        let mut next = self.with(StepState::Restarting, "");
        if let Some(step) = next.steps.iter_mut().find(|step| step.state.is_open()) {
            (step.run, step.data) = (run, data);
        }
        next
    }
}

impl fmt::Display for RestartPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.requested_at.0, self.epoch, self.reinit)?;
        self.steps.iter().try_for_each(|step| {
            let state = step.state.as_str();
            write!(
                f,
                "\n{} {state} {} {} {}",
                step.node, step.run, step.data, step.detail
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn plan() -> RestartPlan {
        RestartPlan::new(
            PgTimestamp(-5),
            3,
            false,
            &[2, 3, 1].map(|n| NodeId::new(n).unwrap()),
        )
    }

    #[test]
    fn a_failed_step_cancels_the_rest() {
        let second = plan().with(StepState::Done, "").restarting(7, 8);
        assert_eq!(
            second.current().map(|step| (step.node.get(), step.run)),
            Some((3, 7))
        );
        assert_eq!(
            second.canceled().to_string(),
            "-5 3 false\n2 done 0 0 \n3 restarting 7 8 \n1 canceled 0 0 "
        );
        let failed = second.with(StepState::Failed, "no\nway");
        assert_eq!(failed.current(), None);
        assert_eq!(
            failed.to_string(),
            "-5 3 false\n2 done 0 0 \n3 failed 7 8 no way\n1 canceled 0 0 "
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_detail_is_read_back(detail in "(?s).{0,1200}") {
            let plan = plan().with(StepState::Waiting, &detail);
            prop_assert_eq!(RestartPlan::parse(&plan.to_string()), Some(plan));
            let _no_panic = RestartPlan::parse(&detail);
        }
    }
}

//! The primary's preparation of a switchover. Commits continue until the pause is known to be short: the shutdown has
//! little to write, no stream will hold it up, and the target has little to replay.

use pg_ha_model::group::{Command, GroupState};
use pg_ha_model::{Epoch, Lsn, Millis};

use super::{CATCH_UP_TIMEOUT, CHECKPOINT_TIMEOUT, cannot_leave, successors, why_switchover_failed, works};
use crate::event::Action;
use crate::outbox::Outbox;
use crate::view::MemberView;

/// The preparation of one switchover.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Preparation {
    epoch: Epoch,
    stage: Stage,
    /// When the stage began.
    since: Millis,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// A checkpoint must begin at or after this position.
    Checkpoint(Lsn),
    /// The standbys must reach this position. It is behind the checkpoint's record, so they prove that they advance
    /// even if no client writes.
    CatchUp(Lsn),
    Done,
}

impl Preparation {
    /// Advances the preparation of the switchover in the log, and returns whether the fence may close.
    pub(crate) fn step(current: &mut Option<Preparation>, view: &MemberView, outbox: &mut Outbox) -> bool {
        let Some(state) = &view.state else { return true };
        if state
            .switchover
            .is_none_or(|switchover| switchover.fenced.is_some())
        {
            return true;
        }
        current.take_if(|known| known.epoch != state.epoch);
        let preparation = current.get_or_insert_with(|| {
            outbox.push(Action::Checkpoint);
            Preparation {
                epoch: state.epoch,
                stage: Stage::Checkpoint(view.server.end.lsn),
                since: view.now,
            }
        });
        if let Some(stage) = preparation.next_stage(view, state, outbox) {
            (preparation.stage, preparation.since) = (stage, view.now);
        }
        matches!(preparation.stage, Stage::Done)
    }

    fn next_stage(&self, view: &MemberView, state: &GroupState, outbox: &mut Outbox) -> Option<Stage> {
        let (failover, waited) = (view.failover_view()?, view.now.since(self.since));
        let target = state.switchover?.target;
        match self.stage {
            Stage::Checkpoint(from) => {
                // The switchover of a stalled primary does not wait for its shutdown.
                let is_needless = failover.has_stalled_process(view.me);
                let is_over = view.server.checkpoint >= from || is_needless || waited >= CHECKPOINT_TIMEOUT;
                is_over.then_some(Stage::CatchUp(view.server.end.lsn))
            }
            Stage::CatchUp(position) => {
                // Copies can get lost during the checkpoint. A failing primary goes anyway, as does one that is stopped
                // without a turn.
                let is_forced = !works(&failover, view.me)
                    || view.stops.contains_key(&view.me)
                        && view.turn.is_none_or(|(turn, _)| turn.node != view.me);
                let successors = successors(&failover, target).into_iter();
                let mut successors = successors.filter(|node| {
                    is_forced || failover.has_slot_copies(*node) && !view.server.lacking_slots.contains(node)
                });
                // The shutdown does not wait for a standby that is known to lag.
                let mut streams = view.server.standbys.iter();
                let is_ready = cannot_leave(&failover, view.me).is_none()
                    && successors.any(|node| view.has_replayed(node, position))
                    && streams.all(|standby| standby.flushed >= position || view.lags(standby.node));
                if !is_ready && waited >= CATCH_UP_TIMEOUT {
                    let why = why_switchover_failed(view, target);
                    outbox.log_once(format!("canceling the switchover: {why}"));
                    outbox.propose(view, Command::CancelSwitchover { epoch: self.epoch });
                }
                (is_ready && waited < CATCH_UP_TIMEOUT).then_some(Stage::Done)
            }
            Stage::Done => None,
        }
    }
}

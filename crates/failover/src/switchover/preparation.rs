//! The primary's preparation of a switchover. Commits continue until the pause is known to be short: the shutdown has
//! little to write, no stream will hold it up, and the target has little to replay.
//!
//! A *round* is a checkpoint and its replay. The shutdown writes what clients have changed since the last round began, so
//! rounds are repeated while they get shorter.

use pg_ha_model::group::{Command, GroupState};
use pg_ha_model::{Epoch, Lsn, Millis};

use super::{CATCH_UP_TIMEOUT, CHECKPOINT_TIMEOUT, cannot_leave, successors, why_switchover_failed, works};
use crate::event::Action;
use crate::outbox::Outbox;
use crate::view::MemberView;

/// A round that takes no longer leaves little to the shutdown. Standbys report their replay only at each heartbeat.
const SHORT_ROUND: Millis = Millis(300);

/// The preparation of one switchover.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Preparation {
    epoch: Epoch,
    stage: Stage,
    /// When the stage began.
    since: Millis,
    rounds: Rounds,
}

/// When the first round and the present one began, and how long the one before it took.
#[derive(Debug, Clone, Copy)]
struct Rounds {
    first: Millis,
    present: Millis,
    previous: Option<Millis>,
}

impl Rounds {
    fn begin(now: Millis) -> Rounds {
        Rounds {
            first: now,
            present: now,
            previous: None,
        }
    }

    /// Ends a round, and returns whether another one is worth its time. All share [`CHECKPOINT_TIMEOUT`].
    fn repeat(&mut self, now: Millis) -> bool {
        let took = now.since(std::mem::replace(&mut self.present, now));
        let previous = self.previous.replace(took);
        let is_shorter = previous.is_none_or(|previous| took.0 <= previous.0 / 4 * 3);
        let has_time = now.since(self.first).saturating_add(Millis(took.0 / 2)) < CHECKPOINT_TIMEOUT;
        took > SHORT_ROUND && is_shorter && has_time
    }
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
        let preparation = current.get_or_insert_with(|| Preparation {
            epoch: state.epoch,
            stage: request_checkpoint(view, outbox),
            since: view.now,
            rounds: Rounds::begin(view.now),
        });
        if let Some(stage) = preparation.next_stage(view, state, outbox) {
            (preparation.stage, preparation.since) = (stage, view.now);
        }
        matches!(preparation.stage, Stage::Done)
    }

    fn next_stage(&mut self, view: &MemberView, state: &GroupState, outbox: &mut Outbox) -> Option<Stage> {
        let (failover, waited) = (view.failover_view()?, view.now.since(self.since));
        let target = state.switchover?.target;
        // The switchover of a stalled primary does not wait for its shutdown.
        let is_needless = failover.has_stalled_process(view.me);
        match self.stage {
            Stage::Checkpoint(from) => {
                let is_late = view.now.since(self.rounds.first) >= CHECKPOINT_TIMEOUT;
                let is_over = view.server.checkpoint >= from || is_needless || is_late;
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
                if !is_ready || waited >= CATCH_UP_TIMEOUT {
                    return None;
                }
                if !is_needless && !is_forced && self.rounds.repeat(view.now) {
                    return Some(request_checkpoint(view, outbox));
                }
                Some(Stage::Done)
            }
            Stage::Done => None,
        }
    }
}

fn request_checkpoint(view: &MemberView, outbox: &mut Outbox) -> Stage {
    outbox.push(Action::Checkpoint);
    Stage::Checkpoint(view.server.end.lsn)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many rounds of these lengths are made.
    fn count(lengths: &[u64]) -> usize {
        let mut now = 5_000;
        let mut rounds = Rounds::begin(Millis(now));
        let repeated = lengths.iter().take_while(|length| {
            now += **length;
            rounds.repeat(Millis(now))
        });
        repeated.count() + 1
    }

    #[test]
    fn rounds_are_repeated_while_they_get_shorter_and_there_is_time() {
        assert_eq!(count(&[250, 100]), 1);
        assert_eq!(count(&[4000, 900, 280, 100]), 3);
        assert_eq!(count(&[4000, 900, 800, 100]), 3);
        assert_eq!(count(&[4000, 5000, 100]), 2);
        assert_eq!(count(&[30_000, 21_000, 1000, 100]), 2);
        assert_eq!(count(&[60_000, 100]), 1);
    }
}

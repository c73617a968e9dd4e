//! The state of a client towards its pool: it is idle, waits for a backend, or holds one.
//!
//! The caller does the I/O and the pool's accounting, and reports each [`Event`] to [`State::step`].

use crate::pool::SubpoolKey;

/// What a held backend is doing for its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It still has another client's session.
    Granted,
    /// It checks the client's login.
    Checking,
    /// Its standby waits for this position.
    Probing(u64),
    /// The client's request may be sent.
    Ready,
    /// Its standby tries a read of this length. The answer is held back, so that the primary can take over.
    Trying(usize),
    /// That read has failed, and the rest of its answer is dropped.
    Refused,
    /// It runs the client's requests.
    Running,
    /// The client keeps it between two transactions.
    Retained,
}

impl Stage {
    /// Whether the client has heard nothing of the read that was sent.
    pub fn is_trial(self) -> bool {
        matches!(self, Stage::Trying(_) | Stage::Refused)
    }

    /// None if the event cannot happen in this stage.
    #[inline(always)]
    fn after<C>(self, event: &Event<C>) -> Option<Stage> {
        Some(match (self, event) {
            (Stage::Granted, Event::Check) => Stage::Checking,
            (Stage::Checking, Event::Checked) => Stage::Granted,
            (Stage::Granted | Stage::Retained, Event::Probe(position)) => Stage::Probing(*position),
            (Stage::Granted | Stage::Retained | Stage::Probing(_), Event::Ready) => Stage::Ready,
            (Stage::Ready, Event::Try(length)) => Stage::Trying(*length),
            (Stage::Trying(_) | Stage::Refused, Event::Refuse) => Stage::Refused,
            (Stage::Ready | Stage::Trying(_), Event::Run) => Stage::Running,
            (Stage::Checking | Stage::Running, Event::Retain) => Stage::Retained,
            _ => return None,
        })
    }
}

/// A wait for a backend, or for the end of a pause. It lasts until the request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    /// When it began.
    pub since: u64,
    /// The subpool in whose queue the client stands.
    pub subpool: Option<SubpoolKey>,
    /// The client has a backend, or must look for one again.
    pub is_over: bool,
}

/// `C` is the caller's checkout of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State<C> {
    /// The client has no backend, and wants none.
    Idle,
    /// It wants one.
    Waiting(Wait),
    /// It has one.
    Holding {
        /// The backend.
        checkout: C,
        /// What the backend is doing.
        stage: Stage,
        /// Set while a request has waited and is not sent yet.
        wait: Option<Wait>,
    },
}

/// What has happened to a client.
#[derive(Debug, Clone, Copy)]
pub enum Event<C> {
    /// At this time it has joined a subpool's queue, or has found no server. An earlier wait goes on.
    Wait(Option<SubpoolKey>, u64),
    /// Its wait counts from this time.
    Backdate(u64),
    /// It stands in no queue any more.
    LeaveQueue,
    /// Its request was sent or answered.
    StopWaiting,
    /// It has got a backend.
    Grant(C),
    /// It gives its backend up.
    Release,
    /// The backend was asked to check the login.
    Check,
    /// The login has passed.
    Checked,
    /// The standby was asked to wait for this position.
    Probe(u64),
    /// The backend has the client's session, and all commits that the client must see.
    Ready,
    /// A read of this length goes to a standby on trial.
    Try(usize),
    /// The standby has failed that read.
    Refuse,
    /// The client gets the backend's answers from now on.
    Run,
    /// A transaction has ended, and the client keeps the backend.
    Retain,
}

impl<C> State<C> {
    /// Applies an event. Returns the checkout that the client has given up.
    // Each caller names its event, so only one arm is left of this.
    #[inline(always)]
    pub fn step(&mut self, event: Event<C>) -> Option<C> {
        let result = self.try_step(event);
        debug_assert!(result.is_ok(), "impossible event in stage {:?}", self.stage());
        result.ok()?
    }

    /// An error means that the event cannot happen in this state, which is then unchanged.
    #[inline(always)]
    fn try_step(&mut self, event: Event<C>) -> Result<Option<C>, ()> {
        let wait = self.wait();
        match event {
            Event::Wait(subpool, now) => self.set_wait(Some(Wait {
                since: wait.map_or(now, |wait| wait.since),
                subpool,
                is_over: false,
            })),
            Event::Backdate(since) => self.set_wait(wait.map(|wait| Wait { since, ..wait })),
            Event::LeaveQueue => self.set_wait(wait.map(|wait| Wait {
                since: wait.since,
                subpool: None,
                is_over: true,
            })),
            Event::StopWaiting => self.set_wait(None),
            Event::Grant(_) if self.checkout().is_some() => return Err(()),
            Event::Grant(checkout) => {
                *self = State::Holding {
                    checkout,
                    stage: Stage::Granted,
                    wait,
                }
            }
            Event::Release => {
                let before = std::mem::replace(self, wait.map_or(State::Idle, State::Waiting));
                if let State::Holding { checkout, .. } = before {
                    return Ok(Some(checkout));
                }
            }
            other => match self {
                State::Holding { stage, .. } => *stage = stage.after(&other).ok_or(())?,
                State::Idle | State::Waiting(_) => return Err(()),
            },
        }
        Ok(None)
    }

    #[inline(always)]
    fn set_wait(&mut self, new: Option<Wait>) {
        match self {
            State::Holding { wait, .. } => *wait = new,
            State::Idle | State::Waiting(_) => *self = new.map_or(State::Idle, State::Waiting),
        }
    }

    /// Its wait, with or without a backend.
    pub fn wait(&self) -> Option<Wait> {
        match self {
            State::Idle => None,
            State::Waiting(wait) => Some(*wait),
            State::Holding { wait, .. } => *wait,
        }
    }

    /// The subpool in whose queue it stands.
    pub fn queue(&self) -> Option<SubpoolKey> {
        self.wait()?.subpool
    }

    /// The stage of its backend.
    pub fn stage(&self) -> Option<Stage> {
        match self {
            State::Holding { stage, .. } => Some(*stage),
            State::Idle | State::Waiting(_) => None,
        }
    }

    /// Whether it has a backend in this stage.
    pub fn is_at(&self, stage: Stage) -> bool {
        self.stage() == Some(stage)
    }

    /// Its backend.
    pub fn checkout(&self) -> Option<&C> {
        match self {
            State::Holding { checkout, .. } => Some(checkout),
            State::Idle | State::Waiting(_) => None,
        }
    }

    /// Its backend, and the stage of that.
    pub fn holding_mut(&mut self) -> Option<(&mut C, Stage)> {
        match self {
            State::Holding { checkout, stage, .. } => Some((checkout, *stage)),
            State::Idle | State::Waiting(_) => None,
        }
    }

    /// Its backend.
    pub fn checkout_mut(&mut self) -> Option<&mut C> {
        Some(self.holding_mut()?.0)
    }

    /// Its backend, if that is in this stage.
    pub fn checkout_at(&mut self, wanted: Stage) -> Option<&mut C> {
        let (checkout, stage) = self.holding_mut()?;
        (stage == wanted).then_some(checkout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::Access;

    const SUBPOOL: SubpoolKey = SubpoolKey {
        pool: 1,
        node: 2,
        access: Access::Primary,
    };

    fn holding(stage: Stage, wait: Option<Wait>) -> State<char> {
        State::Holding {
            checkout: 'b',
            stage,
            wait,
        }
    }

    #[test]
    fn each_stage_takes_only_its_own_events() {
        use Stage::{Checking, Granted, Probing, Ready, Refused, Retained, Running, Trying};
        #[rustfmt::skip]
        let events = [
                         Event::Check,    Event::Checked, Event::Probe(7),   Event::Ready, Event::Try(9),    Event::Refuse,  Event::Run,     Event::Retain,
        ];
        #[rustfmt::skip]
        let table = [
            (Granted,    [Some(Checking), None,           Some(Probing(7)),  Some(Ready),  None,             None,           None,           None]),
            (Checking,   [None,           Some(Granted),  None,              None,         None,             None,           None,           Some(Retained)]),
            (Probing(1), [None,           None,           None,              Some(Ready),  None,             None,           None,           None]),
            (Ready,      [None,           None,           None,              None,         Some(Trying(9)),  None,           Some(Running),  None]),
            (Trying(1),  [None,           None,           None,              None,         None,             Some(Refused),  Some(Running),  None]),
            (Refused,    [None,           None,           None,              None,         None,             Some(Refused),  None,           None]),
            (Running,    [None,           None,           None,              None,         None,             None,           None,           Some(Retained)]),
            (Retained,   [None,           None,           Some(Probing(7)),  Some(Ready),  None,             None,           None,           None]),
        ];
        for (before, row) in table {
            for (event, after) in events.into_iter().zip(row) {
                let mut state = holding(before, None);
                assert_eq!(
                    state.try_step(event).is_ok(),
                    after.is_some(),
                    "{event:?} in {before:?}"
                );
                assert_eq!(state, holding(after.unwrap_or(before), None));
                assert!(State::Idle.try_step(event).is_err());
            }
            assert!(holding(before, None).try_step(Event::Grant('c')).is_err());
            assert_eq!(holding(before, None).step(Event::Release), Some('b'));
        }
    }

    #[test]
    fn a_wait_keeps_its_beginning_until_the_request_is_sent() {
        use Stage::{Granted, Retained};
        use State::{Idle, Waiting};
        let queued = Wait {
            since: 10,
            subpool: Some(SUBPOOL),
            is_over: false,
        };
        let paused = Wait {
            subpool: None,
            ..queued
        };
        let over = Wait {
            is_over: true,
            ..paused
        };
        #[rustfmt::skip]
        let table = [
            (Idle,                          Event::Wait(Some(SUBPOOL), 10), Waiting(queued)),
            (Idle,                          Event::Wait(None, 10),          Waiting(paused)),
            (Idle,                          Event::Grant('b'),              holding(Granted, None)),
            (Idle,                          Event::LeaveQueue,              Idle),
            (Idle,                          Event::Backdate(5),             Idle),
            (Idle,                          Event::Release,                 Idle),
            (Waiting(queued),               Event::LeaveQueue,              Waiting(over)),
            (Waiting(queued),               Event::Backdate(5),             Waiting(Wait { since: 5, ..queued })),
            (Waiting(queued),               Event::Release,                 Waiting(queued)),
            (Waiting(over),                 Event::Wait(Some(SUBPOOL), 20), Waiting(queued)),
            (Waiting(over),                 Event::Grant('b'),              holding(Granted, Some(over))),
            (Waiting(over),                 Event::StopWaiting,             Idle),
            (holding(Granted, Some(over)),  Event::Release,                 Waiting(over)),
            (holding(Granted, Some(over)),  Event::StopWaiting,             holding(Granted, None)),
            (holding(Retained, None),       Event::Wait(None, 10),          holding(Retained, Some(paused))),
            (holding(Retained, None),       Event::Release,                 Idle),
        ];
        for (before, event, after) in table {
            let mut state = before;
            state.step(event);
            assert_eq!(state, after, "{event:?} in {before:?}");
        }
    }
}

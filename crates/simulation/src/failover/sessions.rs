//! An operator's sessions on a simulated member. Their requests are planned and stepped as in the extension.

use pg_ha_consensus::bootstrap_records;
use pg_ha_failover::ServerRole;
use pg_ha_failover::member::MemberLoop;
use pg_ha_failover::request::force::{self, NewGeneration};
use pg_ha_failover::request::{Plan, Progress, Reply, RequestError, RequestId, Requests, no_member, plan};
use pg_ha_failover::restart::Limits;
use pg_ha_model::group::{RestartPlan, SyncRule};
use pg_ha_model::{Millis, NodeId, PgTimestamp};

use super::disk::Disk;
use super::node::{Environment, Node, Task};

/// How long `ha.restart` asks again while the members are not ready.
const SETTLE_TIMEOUT: u64 = 5_000;

/// What an operator calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    /// `ha.switchover`
    Switchover(Option<NodeId>),
    /// `ha.promote(force => true)`
    Force,
    /// `ha.rejoin`, for the member itself.
    Rejoin,
    /// `ha.restart` or `ha.reinit`
    Restart { node: NodeId, reinit: bool },
}

/// How far a call has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stage {
    New,
    Waiting,
    Answered(Result<Reply, RequestError>),
    /// Its controller has ended.
    Lost,
}

/// One call.
#[derive(Debug, Clone)]
pub(super) struct Session {
    call: Call,
    since: u64,
    pub(super) stage: Stage,
}

impl Session {
    fn is_open(&self) -> bool {
        matches!(self.stage, Stage::New | Stage::Waiting)
    }

    /// None: it must be planned again in a moment.
    fn plan(&self, core: &MemberLoop, is_forcing: bool, now: u64) -> Result<Option<Plan>, RequestError> {
        let state = core.state().ok_or_else(no_member)?;
        let name = |node: NodeId| format!("n{node}");
        let plan = match self.call {
            Call::Switchover(target) => plan::switchover(state, target.map(name).as_deref()),
            Call::Force => force::plan(core, None, is_forcing),
            Call::Rejoin => plan::rejoin(core, None),
            Call::Restart { node, reinit } => {
                let name = name(node);
                let request = plan::Restart {
                    name: Some(&name),
                    reinit,
                    patient: now - self.since < SETTLE_TIMEOUT,
                    at: PgTimestamp(now as i64 * 1000),
                };
                let limits = Limits {
                    running: [1; 5],
                    next: [1; 5],
                };
                let Some((steps, _)) = plan::restart(core, request, |_| Some(limits))? else {
                    return Ok(None);
                };
                let last = state.entries.get(RestartPlan::KEY).map(str::to_owned);
                plan::set_entry(core, RestartPlan::KEY.to_owned(), last, Some(steps.to_string()))
            }
        };
        plan.map(Some)
    }
}

impl Node {
    /// Begins a session, if the member has a controller.
    pub(super) fn call(&mut self, call: Call, now: u64) {
        let has_controller = self
            .core
            .as_ref()
            .is_some_and(|core| core.view().server_role() != ServerRole::Rejoining);
        let stage = if has_controller { Stage::New } else { Stage::Lost };
        self.sessions.push(Session {
            call,
            since: now,
            stage,
        });
    }

    pub(super) fn has_new_session(&self) -> bool {
        self.sessions.iter().any(|session| session.stage == Stage::New)
    }

    pub(super) fn has_open_session(&self) -> bool {
        self.sessions.iter().any(Session::is_open)
    }

    pub(super) fn end_sessions(&mut self) {
        self.requests = Requests::default();
        for session in self.sessions.iter_mut().filter(|session| session.is_open()) {
            session.stage = Stage::Lost;
        }
    }

    /// Plans the new requests.
    pub(super) fn take_sessions(&mut self, env: &Environment<'_>) {
        let now = Millis(self.clock(env.now));
        let Some(core) = &mut self.core else { return };
        let sessions = self.sessions.iter_mut().enumerate();
        for (index, session) in sessions.filter(|(_, session)| session.stage == Stage::New) {
            session.stage = match session.plan(core, self.requests.is_forcing(), env.now) {
                Ok(Some(plan)) => {
                    let reply = self.requests.submit(now, core, RequestId(index), plan);
                    reply.map_or(Stage::Waiting, |reply| Stage::Answered(Ok(reply)))
                }
                Ok(None) => Stage::New,
                Err(error) => Stage::Answered(Err(error)),
            };
        }
    }

    pub(super) fn step_requests(&mut self, env: &mut Environment<'_>) {
        let now = Millis(self.clock(env.now));
        let Some(core) = &mut self.core else { return };
        let is_stopping = core.view().server_role() == ServerRole::Stopping;
        let steps = self.requests.step(now, core, is_stopping, |_| true);
        if core.pending_write().is_some() || !steps.is_empty() {
            self.round.push_front(Task::StepRequests);
        }
        for step in steps {
            match step {
                Progress::Finished(id, outcome) => self.sessions[id.0].stage = Stage::Answered(outcome),
                Progress::StartGeneration(id, generation) => {
                    self.start_generation(&generation, env);
                    if let Some(core) = &mut self.core {
                        self.requests.submit(now, core, id, generation.plan());
                    }
                }
            }
        }
    }

    pub(super) fn start_generation(&mut self, next: &NewGeneration, env: &mut Environment<'_>) {
        if let Some(server) = &mut self.server {
            (server.effective, server.names) =
                (SyncRule::alone(next.state.settings.sync_policy, self.id), None);
        }
        (self.member, self.stale) = (next.state.founder, None);
        self.disk = Disk::of(&bootstrap_records(&next.state));
        self.start_loop(env);
        self.core.iter_mut().for_each(MemberLoop::skip_start_delay);
    }
}

//! The join worker: performs the step in `ha.join_state` until there is none for it. On the other groups it runs the
//! [`Watch`].
//!
//! It keeps no state of its own. A step's local changes commit together with the next step's name, and its requests to
//! other groups can be repeated. So the worker resumes after a crash, and on a standby that was promoted.

use std::cell::RefCell;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::Duration;

use pg_ha_join::request::{Applicant, Group};
use pg_ha_join::step::{Attempts, Step};
use serde_json::json;

use super::member::{self, GroupConnection};
use super::watch::Watch;
use super::{cancel, large_objects, steps};
use crate::logical::catalog::join_state::{self, JoinState};
use crate::logical::compare::background::compare_for_join;
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::pg::error::{LastLogged, Report, SqlResult, or_raise, sqlstate_text};
use crate::pg::{bgworker, latch};
use crate::shmem;

/// The time between two looks at a step that waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One attempt at a step.
pub(super) struct Attempt {
    pub(super) state: JoinState,
    /// The node that created the local group.
    pub(super) local: Node,
    /// Idle connections of earlier steps. A new one costs up to ten round trips.
    kept: RefCell<Vec<GroupConnection>>,
}

impl Attempt {
    fn begin(origin_id: i32) -> SqlResult<Option<Attempt>> {
        let (Some(mut state), Some(local)) = (join_state::read()?, catalog::by_id(origin_id)?) else {
            return Ok(None);
        };
        member::learn(&mut state.nodes, &catalog::all()?);
        Ok(state.step.needs_worker().then_some(Attempt {
            state,
            local,
            kept: RefCell::default(),
        }))
    }

    pub(super) fn applicant(&self) -> Applicant {
        Applicant {
            name: self.local.node_name.clone(),
            id: self.local.node_id,
            system_identifier: self.local.system_identifier.clone(),
            knows_terms: true,
            dsn: Some(self.local.dsn.clone()),
        }
    }

    pub(super) fn group(&self) -> Group {
        self.local.as_group()
    }

    pub(super) fn source_name(&self) -> &str {
        self.state.groups.first().map_or("", String::as_str)
    }

    pub(super) fn connect(&self, group: &str) -> SqlResult<GroupConnection> {
        member::reconnect(&mut self.kept.borrow_mut(), &self.state.nodes, group)
    }

    /// Keeps connections for the next steps. They must be in no transaction.
    pub(super) fn keep(&self, connections: impl IntoIterator<Item = GroupConnection>) {
        self.kept.borrow_mut().extend(connections);
    }

    /// This node, for requests like those to the others.
    pub(super) fn connect_here(&self) -> SqlResult<GroupConnection> {
        self.connect(&self.local.group_name)
    }

    /// All groups that take part; the first is the source. Fails if one of them has ended the join.
    pub(super) fn connect_all(&self) -> SqlResult<Vec<GroupConnection>> {
        let connect = |group: &String| {
            let member = self.connect(group)?;
            member.about.require_turn(&self.local.node_name)?;
            Ok(member)
        };
        self.state.groups.iter().map(connect).collect()
    }

    /// Runs `work` in a transaction, which commits unless the step has changed meanwhile.
    pub(super) fn commit(&self, work: impl FnOnce() -> SqlResult<()>) -> SqlResult<()> {
        self.commit_and_go(None, work)
    }

    /// Runs `work` like [`Self::commit`], and moves on to the next step.
    pub(super) fn finish(&self, work: impl FnOnce() -> SqlResult<()>) -> SqlResult<()> {
        self.commit_and_go(self.state.step.next(), work)
    }

    pub(super) fn commit_and_go(
        &self,
        next: Option<Step>,
        work: impl FnOnce() -> SqlResult<()>,
    ) -> SqlResult<()> {
        transaction(|| {
            work()?;
            if next.is_some() {
                crate::pg::injection::point!(&format!("join_{}", self.state.step.name().replace(' ', "_")));
            }
            // Not before the work, which may need to run without a transaction id.
            if join_state::lock()? != Some(self.state.step) {
                return Err(report!(ERRCODE_QUERY_CANCELED, "the join was canceled"));
            }
            next.map_or(Ok(()), |next| Ok(join_state::set_step(self.local.node_id, next)?))
        })
    }
}

/// Runs `work` in a transaction, which an error of either kind rolls back.
pub(super) fn transaction<R>(work: impl FnOnce() -> SqlResult<R>) -> SqlResult<R> {
    Ok(bgworker::in_transaction(|| or_raise(work()))?)
}

pub(crate) fn run() {
    let (Some(database), Some(local)) = (shmem::database(), shmem::local_node()) else {
        bgworker::exit(0)
    };
    let pid = &database.join_worker_pid;
    if pid
        .compare_exchange(0, bgworker::process_id(), AcqRel, Acquire)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(clear_pid, 0);
    bgworker::connect(local.database_oid);
    let (mut attempts, mut last_logged) = (Attempts::default(), LastLogged::default());
    let (mut last_step, mut kept) = (None, Vec::new());
    let mut watch = Watch::default();
    loop {
        bgworker::handle_interrupts(0);
        let attempt = match transaction(|| Attempt::begin(local.origin_id.cast_signed())) {
            Ok(Some(attempt)) => attempt,
            Ok(None) if last_step.is_none() && watch.look() => continue,
            _ => bgworker::exit(0),
        };
        attempt.keep(kept.drain(..));
        let step = attempt.state.step;
        let is_repeated = last_step.replace(step) == Some(step);
        let outcome = bgworker::catch(|| perform(&attempt))
            .map_err(Report::from)
            .flatten()
            .map_err(|error| steps::end_of_join(&attempt).unwrap_or(error));
        // If this cannot be written, the server is fenced, and the next attempt says so.
        let record = |error: Option<&Report>, failed| {
            drop(transaction(|| Ok(join_state::set_error(step, error, failed)?)));
        };
        match outcome {
            Ok(()) => {
                kept = attempt.kept.take();
                attempts = Attempts::default();
                last_logged.clear();
                if attempt.state.error.is_some() {
                    record(None, false);
                }
                if is_repeated {
                    latch::wait(POLL_INTERVAL);
                }
            }
            Err(error) => {
                attempts.record(&sqlstate_text(error.code()));
                if attempts.has_failed() && !attempt.state.failed {
                    let message = format!("step \"{}\" of the join has failed: {error}", step.name());
                    events::record("join", Severity::Warning, &message, json!({"step": step.name()}));
                }
                record(Some(&error), attempts.has_failed());
                last_logged.log(
                    &format!("pg_ha will retry step \"{}\" of the join", step.name()),
                    error,
                );
                // Whatever keeps this from working has been reported.
                drop(bgworker::catch(|| steps::recover_lost_slots(&attempt)));
                if attempts.has_failed() && step.precedes_copy() {
                    drop(bgworker::catch(|| steps::resume_ddl(&attempt)));
                }
                latch::wait(attempts.delay());
            }
        }
    }
}

/// Works on the step. Returns without having finished it if there is something to wait for.
fn perform(attempt: &Attempt) -> SqlResult<()> {
    match attempt.state.step {
        Step::Queue => steps::queue(attempt),
        Step::Roles => steps::roles(attempt),
        Step::Slots => steps::slots(attempt),
        Step::Structure => steps::structure(attempt),
        Step::Copy => steps::copy(attempt),
        Step::CatchUp => steps::catch_up(attempt),
        Step::Analyze => steps::analyze(attempt),
        Step::Compare => compare_for_join(attempt.source_name()).and_then(|()| attempt.finish(|| Ok(()))),
        Step::LargeObjects => large_objects::copy(attempt),
        Step::Subscribe => steps::subscribe(attempt),
        Step::Sequences => steps::sequences(attempt),
        Step::Verify => steps::verify(attempt),
        Step::Release => steps::release(attempt),
        Step::Reset => cancel::reset(attempt),
        Step::Withdraw | Step::Abandon => cancel::withdraw(attempt),
        Step::Erase => cancel::erase(attempt),
        Step::Leave => cancel::isolate(),
        Step::Done | Step::Drain | Step::Parted => Ok(()),
    }
}

fn clear_pid(_: usize) {
    if let Some(database) = shmem::database() {
        database.join_worker_pid.store(0, Release);
        shmem::wake_supervisor();
    }
}

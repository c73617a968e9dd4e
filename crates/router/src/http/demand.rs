//! The demand for the monitors' reports. The server runs their queries only when the router asks.

use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use pg_ha_router_api::message::FromRouter;
use pg_ha_router_api::status::Monitor;

use crate::host::{Host, lock};

/// How long after a question requests wait for its report. The status page gives up after 3 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The doctor can take longer than a scrape may wait, so it goes on running for this long after one.
const DOCTOR_RUNS_FOR: Duration = Duration::from_secs(600);

/// How long a report is served without asking again.
fn interval(monitor: Monitor) -> Duration {
    Duration::from_secs(match monitor {
        Monitor::Views => 5,
        Monitor::Doctor => 30,
    })
}

#[derive(Default)]
struct Asked {
    last: Option<Instant>,
    unanswered_since: Option<Instant>,
}

#[derive(Default)]
struct State {
    monitors: [Asked; Monitor::ALL.len()],
    findings_read_at: Option<Instant>,
}

impl State {
    fn is_doctor_wanted(&self) -> bool {
        self.findings_read_at
            .is_some_and(|at| at.elapsed() < DOCTOR_RUNS_FOR)
    }
}

#[derive(Default)]
pub(crate) struct Demand {
    state: Mutex<State>,
    answers: Condvar,
}

impl Demand {
    /// Asks for a report, unless that was done recently.
    pub(crate) fn ask(&self, host: &Host, monitor: Monitor) {
        let mut state = lock(&self.state);
        let asked = &mut state.monitors[monitor as usize];
        if asked.last.is_none_or(|at| at.elapsed() >= interval(monitor))
            && host.send(FromRouter::Refresh(monitor))
        {
            asked.last = Some(Instant::now());
            asked.unanswered_since = asked.unanswered_since.or(asked.last);
        }
    }

    fn wait(&self, monitor: Monitor) {
        let since = |state: &State| state.monitors[monitor as usize].unanswered_since;
        let state = lock(&self.state);
        let left = since(&state).map_or(Duration::ZERO, |at| REPORT_TIMEOUT.saturating_sub(at.elapsed()));
        drop(
            self.answers
                .wait_timeout_while(state, left, |state| since(state).is_some()),
        );
    }

    /// Returns when the rows of the status views are recent, or late.
    pub(super) fn await_views(&self, host: &Host) {
        self.ask(host, Monitor::Views);
        self.wait(Monitor::Views);
    }

    /// Returns when the status views and the doctor's findings are recent, or late.
    pub(super) fn await_all(&self, host: &Host) {
        let was_running = lock(&self.state).is_doctor_wanted();
        lock(&self.state).findings_read_at = Some(Instant::now());
        self.ask(host, Monitor::Doctor);
        self.await_views(host);
        if !was_running {
            self.wait(Monitor::Doctor);
        }
    }

    pub(crate) fn keep_doctor_running(&self, host: &Host) {
        if lock(&self.state).is_doctor_wanted() {
            self.ask(host, Monitor::Doctor);
        }
    }

    pub(crate) fn note_answer(&self, monitor: Monitor) {
        lock(&self.state).monitors[monitor as usize].unanswered_since = None;
        self.answers.notify_all();
    }

    /// The next demand asks again at once.
    pub(crate) fn outdate_reports(&self) {
        for asked in &mut lock(&self.state).monitors {
            asked.last = None;
        }
    }

    /// The reports are gone with the agent, and no answer will come.
    pub(crate) fn lose_server(&self) {
        lock(&self.state).monitors = Default::default();
        self.answers.notify_all();
    }
}

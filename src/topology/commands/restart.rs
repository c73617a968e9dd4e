//! `ha.restart`, `ha.reinit`, `ha.restart_cancel` and `ha.status_restart`. A backend stores the plan in the group; the
//! controllers carry it out.

use std::time::{Duration, Instant};

use pg_ha_model::group::{RestartPlan, StepState};

use crate::node::entries;
use crate::pg::error::SqlResult;
use crate::pg::latch;
use crate::shmem;
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, Request, unreadable};

/// How long members get to respond, and to apply a parameter that was just set.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Begins to restart one member, or all.
pub(crate) fn restart(node_name: Option<String>) -> SqlResult<String> {
    begin(node_name, false)
}

/// Begins to replace a standby's data.
pub(crate) fn reinit(node_name: String) -> SqlResult<String> {
    begin(Some(node_name), true)
}

fn begin(node_name: Option<String>, reinit: bool) -> SqlResult<String> {
    entries::await_controller();
    let start = Instant::now();
    loop {
        let request = Request::PlanRestart {
            node_name: node_name.clone(),
            reinit,
            patient: start.elapsed() < SETTLE_TIMEOUT,
        };
        let answer = request::call_controller(&request, LOCAL_TIMEOUT)?;
        let planned: Option<(Option<String>, String, String)> =
            serde_json::from_value(answer).map_err(unreadable)?;
        if let Some((last, plan, message)) = planned
            && entries::compare_and_set(RestartPlan::KEY, last.as_deref(), Some(&plan))?
        {
            return Ok(message);
        }
        latch::wait(Duration::from_millis(50));
    }
}

/// Cancels the steps that have not begun. False: there were none.
pub(crate) fn cancel() -> SqlResult<bool> {
    for _ in 0..10 {
        let stored = entries::get(RestartPlan::KEY);
        let Some(plan) = stored.as_deref().and_then(RestartPlan::parse) else {
            return Ok(false);
        };
        let canceled = plan.canceled();
        if canceled == plan {
            return Ok(false);
        }
        if entries::compare_and_set(RestartPlan::KEY, stored.as_deref(), Some(&canceled.to_string()))? {
            return Ok(true);
        }
    }
    Err(report!(
        ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not cancel the restart due to concurrent changes"
    )
    .hint("Try again."))
}

/// A row of `ha.status_restart`.
pub(crate) struct StepRow {
    pub(crate) node_name: Option<String>,
    pub(crate) state: &'static str,
    pub(crate) detail: Option<String>,
    pub(crate) requested_at: i64,
}

/// The steps of the latest plan, in order.
pub(crate) fn rows() -> Vec<StepRow> {
    let plan = entries::get(RestartPlan::KEY).and_then(|text| RestartPlan::parse(&text));
    let (Some(plan), Some(area)) = (plan, shmem::area()) else {
        return Vec::new();
    };
    let group = area.group.read(|group| *group);
    let rows = plan.steps.iter().map(|step| {
        let mut members = group.members.iter().take(group.count as usize);
        let member = members.find(|member| member.node_id == u32::from(step.node.get()));
        let (state, detail) = match step.state {
            StepState::Draining => (StepState::Restarting, "waiting for the routers' transactions"),
            StepState::Restarting if plan.reinit => (step.state, "taking a base backup"),
            state => (state, step.detail.as_str()),
        };
        StepRow {
            node_name: member.map(|member| member.node_name.as_str().to_owned()),
            state: state.as_str(),
            detail: (!detail.is_empty()).then(|| detail.to_owned()),
            requested_at: plan.requested_at.0,
        }
    });
    rows.collect()
}

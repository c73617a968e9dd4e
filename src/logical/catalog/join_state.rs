//! `ha.join_state`: the step that the local group has reached in a join or part.

use pg_ha_join::step::Step;
use pgrx::JsonB;

use crate::node::catalog::Node;
use crate::node::release::has_catalog;
use crate::pg::error::{Report, SqlResult, code_of_sqlstate, sqlstate_text};
use crate::pg::spi::{Error, Row, execute, read_one};
use crate::pg::xact;
use crate::shmem;

/// The table's row.
pub(crate) struct JoinState {
    pub(crate) step: Step,
    /// The groups that take part; the first is the source.
    pub(crate) groups: Vec<String>,
    /// Their members, as last heard of.
    pub(crate) nodes: Vec<Node>,
    /// Statements that a cancellation runs, last first.
    pub(crate) undo: Vec<String>,
    /// All failed attempts so far.
    pub(crate) attempts: i32,
    /// Why the last attempt at this step did not succeed.
    pub(crate) error: Option<Report>,
    /// That error needs an administrator.
    pub(crate) failed: bool,
}

impl JoinState {
    /// Whether the join has failed, or cannot reach a group.
    pub(crate) fn is_stalled(&self) -> bool {
        let is_cut_off = |error: &Report| sqlstate_text(error.code()).starts_with("08");
        self.failed || self.error.as_ref().is_some_and(is_cut_off)
    }
}

fn content(reason: impl ToString) -> Error {
    Error::Content {
        table: "ha.join_state",
        reason: reason.to_string(),
    }
}

fn from_row(row: &Row<'_>) -> Result<JoinState, Error> {
    let (step, JsonB(nodes)): (String, _) = (row.get(1)?, row.get(3)?);
    let nodes: Vec<Node> = serde_json::from_value(nodes).map_err(content)?;
    let mut error = None;
    if let Some(sqlstate) = row.maybe::<String>(7)? {
        let mut report = Report::new(code_of_sqlstate(&sqlstate), row.get::<String>(8)?);
        if let Some(detail) = row.maybe::<String>(9)? {
            report = report.detail(detail);
        }
        if let Some(hint) = row.maybe::<String>(10)? {
            report = report.hint(hint);
        }
        error = Some(report);
    }
    Ok(JoinState {
        step: Step::parse(&step).ok_or_else(|| content(format!("unknown step \"{step}\"")))?,
        groups: row.get(2)?,
        nodes: nodes.into_iter().map(Node::revealed).collect(),
        undo: row.get(4)?,
        attempts: row.get(5)?,
        failed: row.get(6)?,
        error,
    })
}

/// `None` if the group has never joined or parted, and on an outdated catalog.
pub(crate) fn read() -> Result<Option<JoinState>, Error> {
    if !has_catalog() {
        return Ok(None);
    }
    read_one(
        "SELECT step, groups, nodes, undo, attempts, failed, sqlstate, message, detail, hint FROM ha.join_state",
        &[],
        from_row,
    )
}

/// Waits for other writers of the row, and returns the step that they have left.
pub(crate) fn lock() -> Result<Option<Step>, Error> {
    execute("LOCK TABLE ha.join_state IN SHARE ROW EXCLUSIVE MODE", &[])?;
    Ok(read()?.map(|state| state.step))
}

/// Sets the step and clears the error. `node_id` is that of the node that created the local group.
pub(crate) fn set_step(node_id: i32, step: Step) -> Result<(), Error> {
    execute(
        "INSERT INTO ha.join_state (node_id, step, state) VALUES ($1, $2, $3) \
         ON CONFLICT (node_id) DO UPDATE \
            SET step = $2, state = $3, failed = false, sqlstate = NULL, message = NULL, detail = NULL, hint = NULL",
        &[node_id.into(), step.name().into(), step.state().into()],
    )?;
    if !step.needs_worker() {
        execute("UPDATE ha.join_state SET nodes = '[]', undo = '{}'", &[])?;
    }
    publish_at_commit(step.accepts_writes());
    Ok(())
}

/// Removes the row.
pub(crate) fn delete() -> Result<(), Error> {
    execute("DELETE FROM ha.join_state", &[])?;
    publish_at_commit(true);
    Ok(())
}

fn publish_at_commit(accepts_writes: bool) {
    xact::after_commit(move || {
        shmem::set_database_closed(!accepts_writes);
        shmem::catalog_changed();
    });
}

/// Records that the other groups have parted this one, unless it is leaving already. A join fails instead, and can
/// still be canceled.
pub(crate) fn note_parted(node_id: i32) -> Result<(), Error> {
    match lock()? {
        Some(step) if step.has_parted() || step.is_canceling() || step.is_joining() => Ok(()),
        _ => set_step(node_id, Step::Leave),
    }
}

/// Stores the groups that take part, and their members.
pub(crate) fn set_groups(groups: &[String], nodes: &[Node]) -> SqlResult<()> {
    let nodes = nodes.iter().map(Node::concealed).collect::<SqlResult<Vec<_>>>()?;
    let nodes = JsonB(serde_json::to_value(nodes).map_err(content)?);
    execute(
        "UPDATE ha.join_state SET groups = $1, nodes = $2",
        &[groups.to_vec().into(), nodes.into()],
    )?;
    Ok(())
}

pub(crate) fn add_undo(statements: Vec<String>) -> Result<(), Error> {
    execute("UPDATE ha.join_state SET undo = undo || $1", &[statements.into()])?;
    Ok(())
}

/// Records the outcome of an attempt that did not finish `step`, unless the step has changed meanwhile.
pub(crate) fn set_error(step: Step, error: Option<&Report>, failed: bool) -> Result<(), Error> {
    execute(
        "UPDATE ha.join_state \
            SET attempts = attempts + 1, failed = $2, sqlstate = $3, message = $4, detail = $5, hint = $6 \
          WHERE step = $1",
        &[
            step.name().into(),
            failed.into(),
            error.map(|error| sqlstate_text(error.code())).into(),
            error.map(Report::message).into(),
            error.and_then(Report::detail_text).into(),
            error.and_then(Report::hint_text).into(),
        ],
    )?;
    Ok(())
}

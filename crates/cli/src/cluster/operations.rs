//! The operations on a group that several commands use. Each calls one SQL function and waits for its effect.

use std::time::{Duration, Instant};

use super::connection::Connection;
use super::session::{POLL_INTERVAL, Session};
use super::shard_addresses;
use super::site_change::SiteChange;
use super::sites::GroupView;
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::output::{self, Progress};

/// How long a new primary may take to appear after the connection to the old one broke.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the group may take to stop waiting for a member's confirmations.
const SYNC_SET_TIMEOUT: Duration = Duration::from_secs(30);

/// How long other members and commands get to see that a plan has begun or ended. The next plan replaces its result.
const PLAN_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn switchover(session: Session, node: Option<&str>, at: Option<&str>) -> Result<()> {
    let session = session.into_group_of(node)?;
    if at.is_none() {
        return change_primary(session, "SELECT ha.switchover($1)", node);
    }
    let answer = session
        .connection
        .value("SELECT ha.switchover($1, $2)", &[&node, &at])?;
    say!("{}", answer.unwrap_or_default());
    Ok(())
}

/// Calls a function that changes the primary, which may end this very connection, and waits for the new one. The
/// function's argument is `target`, the member that is to become primary.
pub(crate) fn change_primary(mut session: Session, sql: &str, target: Option<&str>) -> Result<()> {
    let epoch = session
        .connection
        .value("SELECT epoch FROM ha.status WHERE is_local", &[])?;
    let sql_is_primary = "SELECT 1 FROM ha.status WHERE role = 'primary' AND node_name = $1";
    let is_primary = session.connection.value(sql_is_primary, &[&target])?.is_some();
    let site_change = SiteChange::to(&session, target)?;
    let request = || {
        session
            .connection
            .cancelable(|connection| connection.value(sql, &[&target]))
    };
    let answer = match &site_change {
        Some(change) => change.report_during(&session, request),
        None => request(),
    };
    // Only a new epoch proves success, unless the function has answered and may have had nothing to do.
    let after = match answer {
        Ok(answer) => {
            output::step(&answer.unwrap_or_default());
            epoch.filter(|_| !is_primary)
        }
        Err(error) if error.cause == Cause::ConnectionLost => epoch,
        Err(error) => return Err(error),
    };
    let (group, deadline) = (session.group.clone(), Instant::now() + PRIMARY_TIMEOUT);
    let primary = session.poll(|connection| {
        let sql = "SELECT node_name FROM ha.status WHERE group_name = $1 AND role = 'primary' AND state = 'running' \
                      AND ($2::bigint IS NULL OR epoch > $2)";
        match connection.value(sql, &[&group, &after])? {
            None if Instant::now() > deadline => {
                Err(Error::new("no new primary has taken over").hint("\"pg_ha status\" shows why."))
            }
            primary => Ok(primary),
        }
    })?;
    if let Some(target) = target.filter(|target| *target != primary) {
        return Err(
            Error::new(format!("node \"{target}\" did not become the primary"))
                .detail(format!("Node \"{primary}\" is the primary."))
                .hint("\"pg_ha status\" shows why."),
        );
    }
    say!("Node \"{primary}\" is the primary.");
    if let Some(change) = site_change {
        change.await_votes(&mut session)?;
    }
    // A former primary restarts as a standby, and the user's next command goes to it.
    session.await_own_server();
    shard_addresses::await_stored(&mut session)
}

pub(crate) fn restart_own_group(session: Session) -> Result<()> {
    run_plan(session, "SELECT ha.restart($1)", None, false)
}

/// Starts a restart or reinit, which the controllers carry out, and reports each member's end.
/// With `queue`, waits for those of other commands first.
pub(crate) fn run_plan(mut session: Session, sql: &str, node: Option<&str>, queue: bool) -> Result<()> {
    let answer = match queue {
        true => start_in_turn(&mut session, sql, node)?,
        false => session.connection.value(sql, &[&node])?,
    };
    output::step(&answer.unwrap_or_default());
    let mut progress = Progress::new("waiting for");
    let mut reported = 0;
    // The column `progress` is missing before release 0.5.0.
    let steps = "SELECT r.*, extract(epoch FROM r.requested_at) AS plan, \
                        (SELECT to_jsonb(s) ->> 'progress' FROM ha.status s WHERE s.node_name = r.node_name) AS progress \
                   FROM ha.status_restart r ORDER BY position";
    let mut own_plan: Option<f64> = None;
    session.poll(|connection| {
        let rows = connection.query(steps, &[])?;
        // After a reconnect, the member may still show an earlier plan, whose steps are done.
        let Some(plan) = rows
            .iter()
            .next()
            .and_then(|row| row.text("plan").parse::<f64>().ok())
        else {
            return Ok(None);
        };
        let own = *own_plan.get_or_insert(plan);
        if plan < own {
            return Ok(None);
        }
        if plan > own {
            return Err(Error::new("could not determine the outcome of the restart")
                .detail("Another restart or reinit has begun since.")
                .hint("See the events \"restart\" and \"restart_failed\" in ha.events."));
        }
        for row in rows.iter().skip(reported) {
            let (name, detail) = (row.text("node_name"), row.text("detail"));
            match row.text("state") {
                "done" => {
                    progress = Progress::new("waiting for");
                    say!("Node \"{name}\" is back.");
                    reported += 1;
                }
                state @ ("waiting" | "restarting") => {
                    let activity = row.get("progress").or(row.get("detail")).unwrap_or(state);
                    progress.update(None, &format!("{name}: {activity}"));
                    return Ok(None);
                }
                state => return Err(Error::new(format!("restart of node \"{name}\" {state}")).detail(detail)),
            }
        }
        Ok(Some(()))
    })?;
    shard_addresses::await_stored(&mut session)
}

pub(crate) fn drop_member(primary: &Connection, name: &str) -> Result<()> {
    // A member cannot be dropped while commits wait for it. None waits for one that is left behind, which may be kept.
    let group = GroupView::read(primary)?;
    if !group.member(name).is_some_and(|member| member.is_left_behind) {
        primary.execute("SELECT ha.node_set($1, 'nosync', 'on')", &[&name])?;
    }
    let deadline = Instant::now() + SYNC_SET_TIMEOUT;
    loop {
        match primary.execute("SELECT ha.node_drop($1)", &[&name]) {
            Err(error)
                if error
                    .detail
                    .as_ref()
                    .is_some_and(|detail| detail.contains("sync set")) =>
            {
                if Instant::now() > deadline {
                    return Err(error.hint(
                        "Check sync_count and sync_strict in ha.config. The member's option nosync stays on.",
                    ));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Starts a plan once no other is in progress. Of several commands that have waited, the group refuses all but one.
fn start_in_turn(session: &mut Session, sql: &str, node: Option<&str>) -> Result<Option<String>> {
    let mut has_waited = await_plan(session)?;
    loop {
        if has_waited {
            std::thread::sleep(PLAN_DELAY);
        }
        let answer = session.connection.value(sql, &[&node]);
        if answer.is_ok() {
            return answer;
        }
        let refused_at = Instant::now();
        while !await_plan(session)? {
            if refused_at.elapsed() > PLAN_DELAY {
                return answer;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        has_waited = true;
    }
}

/// Waits until no restart or reinit is in progress. The group carries on with that of an interrupted command.
/// Returns whether there was one.
fn await_plan(session: &mut Session) -> Result<bool> {
    let mut has_waited = false;
    let mut progress = Progress::new("waiting for an earlier restart of");
    session.poll(|connection| {
        // The steps after one that has failed never begin.
        let sql = "SELECT node_name FROM (SELECT * FROM ha.status_restart WHERE state <> 'done' ORDER BY position LIMIT 1) step \
                   WHERE state IN ('waiting', 'restarting')";
        let current = connection.value(sql, &[])?;
        current.iter().for_each(|name| progress.update(None, name));
        has_waited |= current.is_some();
        Ok(current.is_none().then_some(has_waited))
    })
}

//! The commands that operate a group. Each calls one SQL function and waits for its effect.

use std::time::{Duration, Instant};

use crate::connection::Parameter;
use crate::error::{Cause, Error, Result};
use crate::output::{self, Progress};
use crate::session::Session;

/// How long a new primary may take to appear after the connection to the old one broke.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn history(session: &Session, json: bool) -> Result<()> {
    let sql = "SELECT epoch, node_name, timeline, start_lsn, started_at::timestamptz(0)::text, reason, generation \
                 FROM ha.history ORDER BY epoch";
    let columns = [
        ("epoch", "Epoch"),
        ("started_at", "Since"),
        ("node_name", "Primary"),
        ("timeline", "Timeline"),
        ("start_lsn", "Start LSN"),
        ("reason", "Reason"),
    ];
    output::print_rows(
        &session.connection.objects(sql, &[])?,
        json,
        &columns,
        "The group has had no primary yet.",
    );
    Ok(())
}

pub(crate) fn switchover(session: Session, node: Option<&str>, at: Option<&str>) -> Result<()> {
    let session = session.into_group_of(node)?;
    if at.is_none() {
        return change_primary(session, "SELECT ha.switchover($1)", &[&node]);
    }
    let answer = session
        .connection
        .value("SELECT ha.switchover($1, $2)", &[&node, &at])?;
    say!("{}", answer.unwrap_or_default());
    Ok(())
}

pub(crate) fn promote(session: Session, node: Option<&str>, force: bool, yes: bool) -> Result<()> {
    if !force {
        return change_primary(session.into_group_of(node)?, "SELECT ha.promote($1)", &[&node]);
    }
    let session = match node {
        Some(name) if name != session.name => session.move_to(session.node(name)?)?,
        _ => session,
    };
    let consequence = format!(
        "Node \"{}\" will run alone. Commits that it lacks are lost, and so is whatever the other members commit if \
         they are still running.",
        session.name
    );
    output::confirm(&consequence, yes)?;
    let name = session.name.clone();
    change_primary(session, "SELECT ha.promote($1, force => true)", &[&name])
}

/// Calls a function that changes the primary, which may end this very connection, and waits for the new one.
fn change_primary(mut session: Session, sql: &str, parameters: &[&dyn Parameter]) -> Result<()> {
    let epoch = session
        .connection
        .value("SELECT epoch FROM ha.status WHERE is_local", &[])?;
    // Without an answer only a new epoch proves success. With one, the function may have had nothing to do.
    let after = match session
        .connection
        .cancelable(|connection| connection.value(sql, parameters))
    {
        Ok(answer) => {
            output::step(&answer.unwrap_or_default());
            None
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
    say!("Node \"{primary}\" is the primary.");
    // A former primary restarts as a standby, and the user's next command goes to it.
    session.await_own_server();
    Ok(())
}

pub(crate) fn set_paused(session: &Session, paused: bool) -> Result<()> {
    let (function, state) = if paused {
        ("pause", "paused")
    } else {
        ("resume", "on")
    };
    let changed = session
        .connection
        .exists(&format!("SELECT WHERE ha.{function}()"), &[])?;
    let already = if changed { "" } else { " already" };
    say!(
        "Automatic failover of group \"{}\" is {state}{already}.",
        session.group
    );
    Ok(())
}

pub(crate) fn restart(session: Session, node: Option<&str>, group: Option<&str>) -> Result<()> {
    if !session.is_sharded || node.is_some() || group.is_some() {
        let session = session.into_named_group(group)?.into_group_of(node)?;
        return run_plan(session, "SELECT ha.restart($1)", node);
    }
    // One group after the other, so that each switch pauses the clients only briefly. All must answer before any begins.
    let others = session.groups().into_iter().skip(1);
    let others = others.map(|group| {
        let member = session.move_to_group(group);
        member.map_err(|error| error.within(&format!("group \"{group}\"")))
    });
    for member in others.collect::<Result<Vec<_>>>()?.into_iter().chain([session]) {
        output::step(&format!("- restart group \"{}\"", member.group));
        restart_own_group(member)?;
    }
    Ok(())
}

pub(crate) fn restart_own_group(session: Session) -> Result<()> {
    run_plan(session, "SELECT ha.restart($1)", None)
}

pub(crate) fn reinit(session: Session, node: &str, yes: bool) -> Result<()> {
    let session = session.into_group_of(Some(node))?;
    output::confirm(
        &format!("The data of standby \"{node}\" will be replaced by a new base backup."),
        yes,
    )?;
    run_plan(session, "SELECT ha.reinit($1)", Some(node))
}

/// Starts a restart or reinit, which the controllers carry out, and reports each member's end.
fn run_plan(mut session: Session, sql: &str, node: Option<&str>) -> Result<()> {
    output::step(&session.connection.value(sql, &[&node])?.unwrap_or_default());
    let mut progress = Progress::new("waiting for");
    let mut reported = 0;
    session.poll(|connection| {
        let rows = connection.query("SELECT * FROM ha.status_restart ORDER BY position", &[])?;
        for row in rows.iter().skip(reported) {
            let (name, detail) = (row.text("node_name"), row.text("detail"));
            match row.text("state") {
                "done" => {
                    progress = Progress::new("waiting for");
                    say!("Node \"{name}\" is back.");
                    reported += 1;
                }
                state @ ("waiting" | "restarting") => {
                    progress.update(None, &format!("{name}: {}", row.get("detail").unwrap_or(state)));
                    return Ok(None);
                }
                state => return Err(Error::new(format!("restart of node \"{name}\" {state}")).detail(detail)),
            }
        }
        Ok(Some(()))
    })
}

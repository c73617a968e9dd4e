//! `pg_ha history`, `promote`, `pause`, `resume`, `restart` and `reinit`: the short commands that operate a group.

use crate::cluster::operations;
use crate::cluster::session::Session;
use crate::terminal::error::Result;
use crate::terminal::output;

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

pub(crate) fn promote(session: Session, node: Option<&str>, force: bool, yes: bool) -> Result<()> {
    if !force {
        return operations::change_primary(session.into_group_of(node)?, "SELECT ha.promote($1)", &[&node]);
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
    operations::change_primary(session, "SELECT ha.promote($1, force => true)", &[&name])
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
        return operations::run_plan(session, "SELECT ha.restart($1)", node);
    }
    // One group after the other, so that each switch pauses the clients only briefly. All must answer before any begins.
    let others = session.groups().into_iter().skip(1);
    let others = others.map(|group| {
        let member = session.move_to_group(group);
        member.map_err(|error| error.within(&format!("group \"{group}\"")))
    });
    for member in others.collect::<Result<Vec<_>>>()?.into_iter().chain([session]) {
        output::step(&format!("- restart group \"{}\"", member.group));
        operations::restart_own_group(member)?;
    }
    Ok(())
}

pub(crate) fn reinit(session: Session, node: &str, yes: bool) -> Result<()> {
    let session = session.into_group_of(Some(node))?;
    output::confirm(
        &format!("The data of standby \"{node}\" will be replaced by a new base backup."),
        yes,
    )?;
    operations::run_plan(session, "SELECT ha.reinit($1)", Some(node))
}

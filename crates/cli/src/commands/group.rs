//! `pg_ha history`, `promote`, `pause`, `resume`, `restart` and `reinit`: the short commands that operate a group.

use std::time::{Duration, Instant};

use crate::cluster::operations::Change;
use crate::cluster::release;
use crate::cluster::session::Session;
use crate::cluster::sites::{GroupView, SiteMode};
use crate::cluster::{operations, shard_addresses, watch};
use crate::terminal::error::Result;
use crate::terminal::{outcome, output};

/// How long a change of primary that was under way already gets to end.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Runs `change`, which makes the node the primary; with `if_not_primary` only unless it is that already. Without a name
/// the node is the connected member.
pub(crate) fn make_primary(
    session: Session,
    node: Option<&str>,
    if_not_primary: bool,
    change: impl FnOnce(Session) -> Result<()>,
) -> Result<()> {
    if !if_not_primary {
        return change(session);
    }
    let mut session = session.into_group_of(node)?;
    let name = node.unwrap_or(&session.name).to_owned();
    let sql = "SELECT FROM ha.status WHERE node_name = $1 AND role = 'primary' AND state = 'running'";
    if session.connection.exists(sql, &[&name])? {
        output::unchanged(&format!("Node \"{name}\" is the primary already."));
        return shard_addresses::await_stored(&mut session);
    }
    let mut observer = session.reopen()?;
    let Err(error) = change(session) else {
        return Ok(());
    };
    // The group refuses a second change while that of a killed command is under way.
    let began = Instant::now();
    let is_primary = watch::poll(&mut observer, |connection| {
        let is_primary = connection.exists(sql, &[&name])?;
        Ok((is_primary || began.elapsed() > HANDOVER_TIMEOUT).then_some(is_primary))
    })?;
    if !is_primary {
        return Err(error);
    }
    say!("Node \"{name}\" is the primary.");
    observer.await_own_server();
    shard_addresses::await_stored(&mut observer)
}

pub(crate) fn promote(session: Session, node: Option<&str>, force: bool, yes: bool) -> Result<()> {
    if !force {
        let name = node.unwrap_or(&session.name).to_owned();
        return operations::change_primary(session.into_group_of(node)?, Change::Promotion, Some(&name));
    }
    let session = match node {
        Some(name) if name != session.name => session.move_to(session.node(name)?)?,
        _ => session,
    };
    let group = GroupView::read(&session.connection)?;
    let consequence = match group
        .member(&session.name)
        .filter(|_| group.mode == SiteMode::HomeVotes)
    {
        Some(member) => format!(
            "Region \"{}\" will run alone, with node \"{}\" as its primary. Commits that it lacks are lost. This \
             cannot stop a site that is only cut off: whatever that one commits from now on is lost too.",
            member.region, member.name
        ),
        None => format!(
            "Node \"{}\" will run alone. Commits that it lacks are lost, and so is whatever the other members commit if \
             they are still running.",
            session.name
        ),
    };
    output::confirm(&consequence, yes)?;
    let name = session.name.clone();
    operations::change_primary(session, Change::ForcedPromotion, Some(&name))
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
    outcome::set_changed(changed);
    let already = if changed { "" } else { " already" };
    say!(
        "Automatic failover of group \"{}\" is {state}{already}.",
        session.group
    );
    Ok(())
}

pub(crate) fn restart(session: Session, node: Option<&str>, group: Option<&str>, queue: bool) -> Result<()> {
    if !session.is_sharded || node.is_some() || group.is_some() {
        let session = session.into_named_group(group)?.into_group_of(node)?;
        require_no_split(&session, node)?;
        return operations::run_plan(session, "SELECT ha.restart($1)", node, queue);
    }
    // One group after the other, so that each switch pauses the clients only briefly. All must answer before any begins.
    let others = session.groups().into_iter().skip(1);
    let others = others.map(|group| {
        let member = session.move_to_group(group);
        member.map_err(|error| error.within(&format!("group \"{group}\"")))
    });
    let mut members = others.collect::<Result<Vec<_>>>()?;
    members.push(session);
    for member in &members {
        require_no_split(member, None)?;
    }
    for member in members {
        output::step(&format!("- restart group \"{}\"", member.group));
        operations::run_plan(member, "SELECT ha.restart($1)", None, queue)?;
    }
    Ok(())
}

/// Only the primary knows the releases of other groups. Without one, the group refuses the restart itself.
fn require_no_split(session: &Session, only: Option<&str>) -> Result<()> {
    let has_other_groups = session.groups().len() > 1;
    let primary = has_other_groups.then(|| session.reopen()?.into_primary());
    let primary = primary.and_then(Result::ok);
    release::require_no_split(&primary.as_ref().unwrap_or(session).connection, only)
}

pub(crate) fn reinit(session: Session, node: &str, yes: bool, queue: bool) -> Result<()> {
    let session = session.into_group_of(Some(node))?;
    output::confirm(
        &format!("The data of standby \"{node}\" will be replaced by a new base backup."),
        yes,
    )?;
    operations::run_plan(session, "SELECT ha.reinit($1)", Some(node), queue)
}

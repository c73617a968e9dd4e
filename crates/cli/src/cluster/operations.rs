//! The operations on a group that several commands use. Each calls one SQL function and waits for its effect.

use std::time::{Duration, Instant};

use pg_ha_model::marker;

use super::connection::Connection;
use super::session::Session;
use super::site_change::SiteChange;
use super::sites::GroupView;
use super::watch::{self, Knowledge};
use super::{release, shard_addresses};
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};
use crate::terminal::poll::Poll;

/// How long a new primary may take to appear after the connection to the old one broke.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the server may take over a request. It gives up by itself before, unless it hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(200);

/// How long a request that the group has not answered may take to show an effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the group may take to stop waiting for a member's confirmations.
const SYNC_SET_TIMEOUT: Duration = Duration::from_secs(30);

/// How long other members and commands get to see that a plan has begun or ended. The next plan replaces its result.
const PLAN_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn switchover(session: Session, node: Option<&str>, at: Option<&str>) -> Result<()> {
    let session = session.into_group_of(node)?;
    if at.is_none() {
        return change_primary(session, Change::Switchover, node);
    }
    let answer = session
        .connection
        .value("SELECT ha.switchover($1, $2)", &[&node, &at])?;
    say!("{}", answer.unwrap_or_default());
    Ok(())
}

/// A way to change the primary.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Switchover,
    Promotion,
    ForcedPromotion,
}

impl Change {
    fn sql(self) -> &'static str {
        match self {
            Change::Switchover => "SELECT ha.switchover($1)",
            Change::Promotion => "SELECT ha.promote($1)",
            Change::ForcedPromotion => "SELECT ha.promote($1, force => true)",
        }
    }

    /// Whether a member that knows `now` has seen a change since `before`. A site that a forced promotion has left behind
    /// can have later epochs of its own.
    fn has_happened(self, before: &Knowledge, now: &Knowledge) -> bool {
        let is_generation_right = match self {
            Change::ForcedPromotion => now.generation > before.generation,
            Change::Switchover | Change::Promotion => now.generation >= before.generation,
        };
        now.epoch > before.epoch && is_generation_right
    }
}

/// Calls a function that asks something of the group, and may take long or end this very connection.
pub(crate) fn request(connection: &Connection, sql: &str, node: Option<&str>) -> Result<String> {
    let call = || connection.cancelable(|connection| connection.value(sql, &[&node]));
    connection
        .within(REQUEST_TIMEOUT, call)
        .map(Option::unwrap_or_default)
}

/// Changes the primary, and waits for the new one. `target` is the member that is to become that. The group's state
/// decides on success, since the request's own answer can get lost.
pub(crate) fn change_primary(mut session: Session, change: Change, target: Option<&str>) -> Result<()> {
    let before = Knowledge::read(&session.connection)?;
    let site_change = SiteChange::to(&session, target)?;
    let ask = || request(&session.connection, change.sql(), target);
    let answer = match &site_change {
        Some(change) => change.report_during(&session, ask),
        None => ask(),
    };
    // A member that reaches no primary may have missed a change, which must not pass for the requested one.
    let is_cut_off = before.primary.is_none() && change != Change::ForcedPromotion;
    let failure = match answer {
        Ok(answer) => {
            output::step(&answer);
            None
        }
        Err(error) if error.is_interruption() || error.is_unanswered() && !is_cut_off => Some(error),
        Err(error) if is_cut_off => return Err(with_way_to_primary(error, &session, &before)),
        Err(error) => return Err(error),
    };
    let primary = await_new_primary(&mut session, change, &before, failure)?;
    if let Some(target) = target.filter(|target| *target != primary) {
        return Err(
            Error::new(format!("node \"{target}\" did not become the primary"))
                .detail(format!("Node \"{primary}\" is the primary."))
                .hint("\"pg_ha status\" shows why."),
        );
    }
    if target.is_none() && before.primary.as_ref() == Some(&primary) {
        return Err(Error::new("no standby has taken over")
            .detail(format!("Node \"{primary}\" is the primary again."))
            .hint("\"pg_ha status\" shows why."));
    }
    say!("Node \"{primary}\" is the primary.");
    if let Some(change) = site_change {
        change.await_votes(&mut session)?;
    }
    // A former primary restarts as a standby, and the user's next command goes to it.
    session.await_own_server();
    shard_addresses::await_stored(&mut session)
}

/// Adds to a member's refusal where the command would work, if the member has only lost touch with its group.
fn with_way_to_primary(error: Error, session: &Session, own: &Knowledge) -> Error {
    match watch::later_primary(session, own) {
        Some(primary) => error.hint(format!(
            "Node \"{}\" is not in contact with its group, whose primary is \"{primary}\". Run the command there.",
            session.name
        )),
        None => error,
    }
}

/// Waits for a primary that accepts writes after the change. `failure` is the error with which the request has ended.
fn await_new_primary(
    session: &mut Session,
    change: Change,
    before: &Knowledge,
    failure: Option<Error>,
) -> Result<String> {
    let (group, began) = (session.group.clone(), Instant::now());
    let unanswered = failure.clone().filter(|error| !error.is_interruption());
    // One that ends a site's wait for another region begins no generation, and perhaps no epoch.
    let promoted = (change == Change::ForcedPromotion && failure.is_none()).then(|| session.name.clone());
    watch::poll(session, |connection| {
        let now = Knowledge::read(connection)?;
        let has_happened = change.has_happened(before, &now) || promoted.is_some() && now.primary == promoted;
        if has_happened && now.primary.is_some() {
            return Ok(now.primary);
        }
        if let Some(error) = unanswered
            .as_ref()
            .filter(|_| !has_happened && began.elapsed() > EFFECT_TIMEOUT)
        {
            return Err(Error::new(&error.message)
                .detail(error.detail.as_deref().unwrap_or_default())
                .hint("The primary has not changed so far. \"pg_ha status\" shows why."));
        }
        if began.elapsed() <= PRIMARY_TIMEOUT {
            return Ok(None);
        }
        let sql = "SELECT format('Node \"%s\" is the primary; its state is \"%s\". ', node_name, state) FROM ha.status \
                    WHERE group_name = $1 AND role = 'primary'";
        let mut detail = connection.value(sql, &[&group])?.unwrap_or_default();
        detail.extend(
            failure
                .iter()
                .map(|error| format!("The request ended with: {}", error.message)),
        );
        let message = if has_happened {
            "the group has begun a new epoch, but no primary accepts writes"
        } else {
            "no new primary has taken over"
        };
        Err(Error::new(message)
            .detail(detail.trim_end())
            .hint("\"pg_ha status\" shows why."))
    })
}

pub(crate) fn restart_own_group(session: Session) -> Result<()> {
    run_plan(session, "SELECT ha.restart($1)", None, false)
}

/// Starts a restart or reinit, which the controllers carry out, and reports each member's end.
/// With `queue`, waits for those of other commands first.
pub(crate) fn run_plan(mut session: Session, sql: &str, node: Option<&str>, queue: bool) -> Result<()> {
    let started = if queue {
        start_in_turn(&mut session, sql, node)?
    } else {
        Started::new(&session.connection, sql, node)?
    };
    let (began, mut own_plan) = (Instant::now(), started.plan);
    let mut progress = Progress::new("waiting for");
    let mut reported = 0;
    // An outdated catalog may lack the column `progress`.
    let steps = "SELECT r.*, extract(epoch FROM r.requested_at) AS plan, \
                        (SELECT to_jsonb(s) ->> 'progress' FROM ha.status s WHERE s.node_name = r.node_name) AS progress \
                   FROM ha.status_restart r ORDER BY position";
    watch::poll(&mut session, |connection| {
        let rows = connection.query(steps, &[])?;
        let plan = rows
            .iter()
            .next()
            .and_then(|row| row.text("plan").parse::<f64>().ok());
        own_plan = own_plan.or(plan.filter(|_| plan > started.previous));
        if let Some(error) = &started.failure
            && own_plan.is_none()
            && began.elapsed() > EFFECT_TIMEOUT
        {
            return Err(Error::new("the group has not begun the restart")
                .detail(format!("The request ended with: {}", error.message))
                .hint("\"pg_ha status\" shows the group's state. Then run this command again."));
        }
        // Another member may still show an earlier plan, whose steps are done.
        let Some((plan, own)) = plan.zip(own_plan).filter(|(plan, own)| plan >= own) else {
            return Ok(None);
        };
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

/// A request for a restart or reinit that the group has not refused. A plan is known by the time of its request.
struct Started {
    previous: Option<f64>,
    /// None if the member could not be asked for it.
    plan: Option<f64>,
    /// The error that has left the request's outcome open.
    failure: Option<Error>,
}

impl Started {
    fn new(connection: &Connection, sql: &str, node: Option<&str>) -> Result<Started> {
        let latest = || {
            let sql = "SELECT extract(epoch FROM max(requested_at)) FROM ha.status_restart";
            Ok::<_, Error>(
                connection
                    .value(sql, &[])?
                    .and_then(|text| text.parse::<f64>().ok()),
            )
        };
        let previous = latest()?;
        let (plan, failure) = match request(connection, sql, node) {
            Ok(answer) => {
                output::step(&answer);
                (
                    latest().ok().flatten().filter(|plan| Some(*plan) != previous),
                    None,
                )
            }
            Err(error) if error.is_interruption() || error.is_unanswered() => (None, Some(error)),
            Err(error) => return Err(error),
        };
        Ok(Started {
            previous,
            plan,
            failure,
        })
    }
}

pub(crate) fn drop_member(primary: &Connection, name: &str) -> Result<()> {
    // A member cannot be dropped while commits wait for it. None waits for one that is left behind, which may be kept.
    let group = GroupView::read(primary)?;
    if !group.member(name).is_some_and(|member| member.is_left_behind) {
        primary.execute(
            &release::with_consent(primary, "ha.node_set", "$1, 'nosync', 'on'")?,
            &[&name],
        )?;
    }
    let mut poll = Poll::within(SYNC_SET_TIMEOUT);
    loop {
        match primary.execute("SELECT ha.node_drop($1)", &[&name]) {
            Err(error)
                if error
                    .detail
                    .as_ref()
                    .is_some_and(|detail| detail.contains(marker::IN_SYNC_SET)) =>
            {
                if !poll.goes_on() {
                    return Err(error.hint(
                        "Check sync_count and sync_strict in ha.config. The member's option nosync stays on.",
                    ));
                }
            }
            result => return result,
        }
    }
}

/// Starts a plan once no other is in progress. Of several commands that have waited, the group refuses all but one.
fn start_in_turn(session: &mut Session, sql: &str, node: Option<&str>) -> Result<Started> {
    let mut has_waited = await_plan(session)?;
    loop {
        if has_waited {
            std::thread::sleep(PLAN_DELAY);
        }
        let answer = Started::new(&session.connection, sql, node);
        if answer.is_ok() {
            return answer;
        }
        let mut poll = Poll::within(PLAN_DELAY);
        while !await_plan(session)? {
            if !poll.goes_on() {
                return answer;
            }
        }
        has_waited = true;
    }
}

/// Waits until no restart or reinit is in progress. The group carries on with that of an interrupted command.
/// Returns whether there was one.
fn await_plan(session: &mut Session) -> Result<bool> {
    let mut has_waited = false;
    let mut progress = Progress::new("waiting for an earlier restart of");
    watch::poll(session, |connection| {
        // The steps after one that has failed never begin.
        let sql = "SELECT node_name FROM (SELECT * FROM ha.status_restart WHERE state <> 'done' ORDER BY position LIMIT 1) step \
                   WHERE state IN ('waiting', 'restarting')";
        let current = connection.value(sql, &[])?;
        current.iter().for_each(|name| progress.update(None, name));
        has_waited |= current.is_some();
        Ok(current.is_none().then_some(has_waited))
    })
}

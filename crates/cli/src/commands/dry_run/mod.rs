//! `pg_ha switchover --dry-run` and `pg_ha promote --dry-run`: what the change would do, and what stands in its way.
//!
//! They only read. The server decides, with the function that it also asks when the change is requested.

mod forced;
mod planned;

use std::io::IsTerminal;

use pg_ha_model::report::{Effects, Ineligibility};

use crate::cluster::connection::Connection;
use crate::cluster::report;
use crate::cluster::session::Session;
use crate::cluster::sites::{GroupView, MemberStatus};
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, printable};
use crate::terminal::report::{Mark, Report};

/// What a change of primary would do.
#[derive(Debug, Default)]
struct Plan {
    /// Continues "The ... could be done now".
    subject: String,
    steps: Vec<String>,
    /// What to expect, each with a label such as "Pause".
    effects: Vec<(&'static str, String)>,
    obstacles: Vec<String>,
}

impl Plan {
    /// Returns whether the change could be done.
    fn print(&self) -> bool {
        let steps = (1..)
            .zip(&self.steps)
            .map(|(number, text)| format!("{number}. {text}"));
        let effects = self
            .effects
            .iter()
            .map(|(label, text)| format!("{label}: {text}"));
        for lines in [steps.collect::<Vec<_>>(), effects.collect()] {
            let lines: Vec<String> = lines.iter().map(|line| printable(line)).collect();
            if !lines.is_empty() {
                say!("{}\n", lines.join("\n"));
            }
        }
        for obstacle in &self.obstacles {
            Report::default().print(Mark::Obstacle, obstacle, "");
        }
        if !self.obstacles.is_empty() {
            say!("");
        }
        let verdict = if self.obstacles.is_empty() {
            "could"
        } else {
            "could not"
        };
        say!(
            "The {} {verdict} be done now. Nothing was changed.",
            printable(&self.subject)
        );
        self.obstacles.is_empty()
    }
}

/// A row of `ha.explain_failover()`, with the member's option `nofailover` and its entry in the report.
#[derive(Debug, Clone, Default)]
struct Candidate {
    name: String,
    is_eligible: bool,
    reason: String,
    /// What it would lack as the primary. Empty if nothing.
    lacks: String,
    /// The WAL that it has not received.
    bytes_behind: Option<i64>,
    /// 0 if it is never chosen by the group.
    priority: i64,
    /// Only the pause holds it back.
    is_paused: bool,
    effects: Effects,
}

fn candidates(connection: &Connection) -> Result<Vec<Candidate>> {
    let sql = format!(
        "SELECT node_name, eligible, reason, bytes_behind, lacks, \
                CASE WHEN (n.options ->> 'nofailover')::boolean THEN 0 ELSE e.priority END AS priority \
           FROM {} e LEFT JOIN ha.nodes n USING (node_name)",
        report::standbys(connection)?
    );
    let rows = connection.query(&sql, &[])?;
    let report = report::read(connection)?;
    let candidates = rows.iter().map(|row| {
        let (name, reason) = (row.text("node_name"), row.text("reason"));
        let reported = match &report {
            Some(report) => report.candidates.iter().find(|it| it.name == name).cloned(),
            None => Some(report::candidate_in(name, reason)),
        };
        let reported = reported.unwrap_or_default();
        Candidate {
            name: name.to_owned(),
            is_eligible: row.text("eligible") == "t",
            reason: reason.to_owned(),
            lacks: row.text("lacks").to_owned(),
            bytes_behind: row.text("bytes_behind").parse().ok(),
            priority: row.text("priority").parse().unwrap_or(0),
            is_paused: reported.obstacle == Some(Ineligibility::Paused),
            effects: reported.effects,
        }
    });
    Ok(candidates.collect())
}

fn member<'a>(group: &'a GroupView, name: &str) -> Result<&'a MemberStatus> {
    group
        .member(name)
        .ok_or_else(|| Error::new(format!("node \"{name}\" is not a member of the group")))
}

/// Does what the dry run of a planned change of primary says: it refuses a `target` that would be a bad primary, and names
/// the unlogged tables. What cannot be judged is the group's to refuse.
pub(crate) fn check(session: &Session, target: Option<&str>, yes: bool) -> Result<()> {
    let find = || {
        let group = GroupView::read_with_faults(&session.connection).ok()?;
        let is_concerned =
            target.is_none_or(|name| group.member(name).is_some_and(|it| it.role != "primary"));
        let name = &group
            .primary()
            .filter(|primary| is_concerned && primary.takes_writes())?
            .name;
        Some((session.move_to(session.node(name).ok()?).ok()?, group))
    };
    let Some((primary, group)) = find() else {
        return Ok(());
    };
    target.map_or(Ok(()), |target| require_fit(&primary.connection, &group, target))?;
    if let Ok(Some(tables)) = planned::unlogged_tables(&primary.connection) {
        let loss = printable(&format!("Unlogged tables: {tables}"));
        if !yes && std::io::stdin().is_terminal() {
            return output::confirm(&loss, false);
        }
        output::step(&loss);
    }
    Ok(())
}

fn require_fit(primary: &Connection, group: &GroupView, target: &str) -> Result<()> {
    let judge = || {
        let all = candidates(primary).ok()?;
        planned::unfitness(group.member(target)?, all.iter().find(|row| row.name == target)?)
    };
    judge().map_or(Ok(()), |why| {
        let call = format!(
            "SELECT ha.switchover({})",
            pg_ha_model::sql::quote_literal(target)
        );
        Err(Error::new(format!("cannot switch over to \"{target}\""))
            .detail(why)
            .hint(format!(
                "Repair that, or choose another standby. To do it all the same: {call}"
            )))
    })
}

/// Without a name, the target is the best standby. Returns whether the switchover could be done.
pub(crate) fn switchover(session: Session, target: Option<&str>) -> Result<bool> {
    Ok(planned::plan(session.into_group_of(target)?, target)?.print())
}

/// Without a name, the target is the connected member. Returns whether the promotion could be done.
pub(crate) fn promote(session: Session, target: Option<&str>, force: bool) -> Result<bool> {
    let name = target.unwrap_or(&session.name).to_owned();
    match force {
        false => switchover(session, Some(&name)),
        true if name == session.name => Ok(forced::plan(&session)?.print()),
        true => Ok(forced::plan(&session.move_to(session.node(&name)?)?)?.print()),
    }
}

//! The dry run of a forced promotion of the connected member.

use super::{Candidate, Plan, candidates, member};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::sites::{self, GroupView, MemberStatus};
use crate::terminal::error::Result;
use crate::terminal::output;

pub(super) fn plan(session: &Session) -> Result<Plan> {
    let connection = &session.connection;
    let sql = "SELECT WHERE to_regprocedure('ha.explain_promotion()') IS NOT NULL";
    let plan = if connection.exists(sql, &[])? {
        from_server(connection)?
    } else {
        let group = GroupView::read(connection)?;
        from_views(&group, member(&group, &session.name)?, &candidates(connection)?)
    };
    Ok(Plan {
        subject: format!("forced promotion of \"{}\"", session.name),
        ..plan
    })
}

fn from_server(connection: &Connection) -> Result<Plan> {
    let mut plan = Plan::default();
    for row in connection
        .query("SELECT kind, message FROM ha.explain_promotion()", &[])?
        .iter()
    {
        let message = row.text("message").to_owned();
        match row.text("kind") {
            "step" => plan.steps.push(message),
            "obstacle" => plan.obstacles.push(message),
            "loss" => plan.effects.push(("Loss", message)),
            _ => plan.effects.push(("Warning", message)),
        }
    }
    Ok(plan)
}

/// For a catalog before release 0.5.0.
fn from_views(group: &GroupView, target: &MemberStatus, candidates: &[Candidate]) -> Plan {
    let name = &target.name;
    let mut plan = Plan {
        obstacles: obstacle(group, target, candidates).into_iter().collect(),
        ..Plan::default()
    };
    if !target.has_data() {
        return plan;
    }
    plan.steps
        .push(format!("Promote \"{name}\" in a new generation of the group."));
    let others = sites::names(group.members.iter().filter(|member| member.name != *name));
    if !others.is_empty() {
        plan.steps
            .push(format!("Leave {others} behind until they rejoin."));
    }
    let own = candidates.iter().find(|row| row.name == *name);
    let primary = group.primary().filter(|primary| primary.name != *name);
    let loss = match primary.zip(own.and_then(|row| row.bytes_behind)) {
        Some((primary, bytes)) => format!(
            "{} of the WAL that \"{}\" had announced{}, and all that it has committed since.",
            output::bytes(bytes),
            primary.name,
            primary
                .last_seen_ago
                .map_or_else(String::new, |ago| format!(" {} ago", output::duration(ago)))
        ),
        None => "All that the other members have committed without this one.".to_owned(),
    };
    let warning =
        "Members that are only cut off cannot be stopped from here. What they commit later is lost too.";
    plan.effects = vec![("Loss", loss), ("Warning", warning.to_owned())];
    plan
}

fn obstacle(group: &GroupView, target: &MemberStatus, candidates: &[Candidate]) -> Option<String> {
    let name = &target.name;
    if !target.has_data() {
        return Some(format!("\"{name}\" is a witness, and has no data."));
    }
    if ["starting", "stopping", "rewinding", "cloning"].contains(&target.state.as_str()) {
        return Some(format!("The state of \"{name}\" is \"{}\".", target.state));
    }
    if let Some(primary) = group.primary().filter(|primary| primary.takes_writes()) {
        return Some(format!(
            "The primary \"{}\" is working. A switchover loses nothing.",
            primary.name
        ));
    }
    let has_successor = candidates.iter().any(|row| row.is_eligible || row.is_paused());
    let has_primary = group.primary().is_some_and(|primary| !primary.is_absent());
    (group.has_majority() && (has_successor || has_primary))
        .then(|| "The group has a majority, and needs no force.".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::sites::SiteMode;
    use crate::cluster::sites::tests::view;

    fn plan_of(members: &str, is_eligible: bool) -> Plan {
        let group = view(SiteMode::None, members);
        let candidate = Candidate {
            name: "n2".to_owned(),
            is_eligible,
            bytes_behind: Some(20_480),
            ..Candidate::default()
        };
        from_views(&group, group.member("n2").unwrap(), &[candidate])
    }

    #[test]
    fn a_member_without_a_majority_loses_what_it_lacks() {
        let plan = plan_of("n1:unreachable n2:isolated n3:unreachable", false);
        assert!(
            plan.obstacles.is_empty() && plan.effects[0].1.starts_with("20 kB "),
            "{plan:?}"
        );
        assert_eq!(plan.steps[1], "Leave \"n1\", \"n3\" behind until they rejoin.");
    }

    #[test]
    fn force_is_refused_where_the_group_can_help_itself() {
        assert!(plan_of("n1:running n2:streaming", false).obstacles[0].contains("is working"));
        let majority = "n1:unreachable n2:detached n3:detached";
        assert!(plan_of(majority, true).obstacles[0].contains("majority"));
        assert!(plan_of(majority, false).obstacles.is_empty());
    }
}

//! The findings of a member's report that the status lists below its tables. The tables and the doctor have the others
//! in more detail.

use pg_ha_model::report::{Finding, Kind, Report};
use serde_json::Value;

use super::rows::finding;
use crate::cluster::connection::Connection;

/// A line for each member on whether it could become primary. On a primary this runs each member's doctor.
fn reasons(connection: &Connection) -> String {
    let sql = "SELECT string_agg(node_name || ': ' || reason, E'\\n') FROM ha.explain_failover()";
    // The controller answers; while it restarts, the tables are still worth showing.
    connection.value(sql, &[]).ok().flatten().unwrap_or_default()
}

/// The rows for what keeps the group from taking writes or from failing over. `name` is the connected member's.
pub(super) fn rows(connection: &Connection, name: &str, report: &Report, nodes: &[Value]) -> Vec<Value> {
    let subject = format!("group {}", Value::from(report.group.as_str()));
    let row = |of: &Finding| {
        let (found, hint) = texts(connection, report, of, nodes)?;
        Some(finding(name, &subject, &found, Some(&hint)))
    };
    report.findings.iter().filter_map(row).collect()
}

fn texts(
    connection: &Connection,
    report: &Report,
    of: &Finding,
    nodes: &[Value],
) -> Option<(String, String)> {
    let name = &of.subject;
    let primary = report.member(name).filter(|member| member.state == "running");
    Some(match of.kind {
        Kind::LeftBehind => (
            format!("{}; the other rows show the group before it", of.found),
            "Another member is the primary now: run pg_ha status there.".to_owned(),
        ),
        Kind::NoMajority if report.member(name)?.is_remote => (
            format!("{name} cannot reach the region that votes; the other rows show what it heard last"),
            "That region may be working: run pg_ha status there.\n\
             Only if it is stopped for good: pg_ha promote --force, whose --dry-run shows the loss."
                .to_owned(),
        ),
        Kind::NoMajority => (
            format!("{name} cannot reach a majority; the other rows show what it heard last"),
            of.advice.clone(),
        ),
        Kind::NoPrimary | Kind::TooFewStandbys if primary.is_none() => {
            ("no primary takes writes".to_owned(), reasons(connection))
        }
        Kind::Restore => (
            format!("takes no writes: it is being restored on {name}"),
            of.advice.clone(),
        ),
        Kind::LacksSlots => {
            let row = nodes.iter().find(|row| row["node_name"] == *name)?;
            let found = format!("as the primary, {name} {}", row["last_error"].as_str()?);
            (found, of.advice.clone())
        }
        Kind::Paused | Kind::TwoVoters | Kind::ClientsWait => (of.found.clone(), of.advice.clone()),
        _ => return None,
    })
}

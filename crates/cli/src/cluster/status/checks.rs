//! The doctor's findings for a status: those that the server has stored, or else new ones.

use serde_json::{Value, json};

use super::rows::finding;
use crate::cluster::connection::Connection;

#[derive(Default)]
pub(crate) struct Checks {
    pub(crate) findings: Vec<Value>,
    /// In seconds; 0 if the doctor has just run.
    pub(crate) age: f64,
}

pub(crate) fn read(connection: &Connection, name: &str) -> Checks {
    let mut checks = stored(connection).unwrap_or_else(|| run(connection, name));
    for row in &mut checks.findings {
        row["node_name"] = json!(name);
    }
    checks
}

/// An outdated catalog lacks the function.
fn stored(connection: &Connection) -> Option<Checks> {
    let report = connection.value("SELECT ha.recent_findings()", &[]).ok()??;
    let report: Value = serde_json::from_str(&report).ok()?;
    let findings = report["findings"].as_array()?.iter().map(|check| {
        json!({"check_name": check["name"], "found": check["found"], "wanted": check["wanted"],
               "hint": check["hint"].as_str().filter(|hint| !hint.is_empty())})
    });
    Some(Checks {
        findings: findings.collect(),
        age: report["age"].as_f64()?,
    })
}

/// Runs the doctor, with a short wait for nodes that are down.
fn run(connection: &Connection, name: &str) -> Checks {
    // Only a superuser may shorten it.
    let _ = connection.execute("SET ha.connect_timeout = '2s'", &[]);
    let sql = "SELECT check_name, found, wanted, hint FROM ha.doctor() WHERE NOT ok";
    let findings = connection.objects(sql, &[]).unwrap_or_else(|error| {
        let hint = error.hint.as_deref();
        vec![finding(name, "ha.doctor()", &error.message, hint)]
    });
    Checks { findings, age: 0.0 }
}

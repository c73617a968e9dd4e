//! The findings about indexes that a primary has yet to build or drop for replicated DDL.

use serde_json::Value;

use super::rows::finding;
use crate::cluster::connection::Connection;

/// One for each index in `ha.ddl_jobs`, which an outdated catalog lacks.
pub(super) fn findings(connection: &Connection, node: &str) -> Vec<Value> {
    let jobs = connection.objects("SELECT * FROM ha.ddl_jobs WHERE index_name IS NOT NULL", &[]);
    jobs.unwrap_or_default()
        .iter()
        .map(|job| describe(job, node))
        .collect()
}

fn describe(job: &Value, node: &str) -> Value {
    let [index, action, state, error] =
        ["index_name", "action", "state", "error"].map(|column| job[column].as_str().unwrap_or_default());
    let (found, hint) = match state {
        "pending" => (
            format!("its {action} is in progress"),
            "It ends by itself, after the older transactions on that node. See ha.ddl_jobs there.",
        ),
        "built" => (
            "it is built, and becomes valid when all groups have built it".to_owned(),
            "If its CREATE UNIQUE INDEX is no longer running, drop the index and create it again.",
        ),
        _ => (
            format!("its {action} has failed: {error}"),
            match action {
                "drop" => "Remove the cause, and run DROP INDEX on that node.",
                _ => "Remove the cause, and run REINDEX INDEX on that node.",
            },
        ),
    };
    finding(node, &format!("index {index} on {node}"), &found, Some(hint))
}

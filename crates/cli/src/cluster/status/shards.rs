//! The part of `pg_ha status` that only a sharded cluster has: its groups with their shards, and a rebalance.

use serde_json::Value;

use crate::cluster::connection::Connection;
use crate::terminal::error::Result;
use crate::terminal::output::{self, text};

/// Rows of the views, with intervals in seconds.
#[derive(Default)]
pub(crate) struct Shards {
    pub(crate) groups: Vec<Value>,
    /// The last job, or null.
    pub(crate) rebalance: Value,
}

impl Shards {
    pub(super) fn read(connection: &Connection) -> Result<Shards> {
        let sql = "SELECT to_jsonb(g) || jsonb_build_object('oldest_prepared', extract(epoch FROM oldest_prepared)) AS row \
                     FROM ha.status_shard_groups g ORDER BY role <> 'coordinator', group_name";
        let rows = connection.objects(sql, &[])?.into_iter();
        let mut shards = Shards {
            groups: rows.map(|mut row| row["row"].take()).collect(),
            rebalance: Value::Null,
        };
        if shards.is_coordinators() {
            let mut jobs = connection.objects("SELECT * FROM ha.status_rebalance", &[])?;
            shards.rebalance = jobs.pop().unwrap_or_default();
        }
        Ok(shards)
    }

    /// Whether this is the coordinator group's own view, which alone has the rebalance.
    pub(super) fn is_coordinators(&self) -> bool {
        self.groups
            .iter()
            .any(|row| row["is_local"] == true && row["role"] == "coordinator")
    }

    pub(super) fn text(&self) -> String {
        let rows = self.groups.iter().map(|row| {
            let state = text(&row["state"]);
            let is_healthy = state == "active" || state == "draining";
            vec![
                text(&row["group_name"]),
                text(&row["role"]),
                if is_healthy { state } else { state.to_uppercase() },
                text(&row["primary_name"]),
                text(&row["shards"]),
                row["size_bytes"].as_i64().map(output::bytes).unwrap_or_default(),
                prepared(row),
                text(&row["last_error"]),
            ]
        });
        let headings = [
            "Group", "Role", "State", "Primary", "Shards", "Size", "Prepared", "Error",
        ];
        let table = output::table(&headings, &rows.collect::<Vec<_>>());
        match rebalance(&self.rebalance) {
            Some(line) => format!("{table}\n\n{}", output::printable(&line)),
            None => table,
        }
    }
}

fn prepared(row: &Value) -> String {
    match (
        row["prepared_transactions"].as_i64(),
        row["oldest_prepared"].as_f64(),
    ) {
        (Some(count @ 1..), Some(age @ 1.0..)) => format!("{count} ({})", output::duration(age)),
        (Some(count @ 1..), _) => count.to_string(),
        _ => String::new(),
    }
}

/// A line about a job that runs or has failed.
fn rebalance(job: &Value) -> Option<String> {
    let state = match job["state"].as_str()? {
        "finished" | "cancelled" => return None,
        state @ ("failing" | "failed") => state.to_uppercase(),
        state => state.to_owned(),
    };
    let error = job["last_error"]
        .as_str()
        .map(|error| format!("; last error: {error}"));
    Some(format!(
        "Rebalance {state}: {} of {} moves done{}",
        job["moves_done"],
        job["moves"],
        error.unwrap_or_default()
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn trouble_and_a_running_rebalance_are_shown() {
        let mut shards = Shards {
            groups: vec![
                json!({"group_name": "c1", "role": "coordinator", "state": "active", "shards": 0,
                       "prepared_transactions": 0}),
                json!({"group_name": "a1", "role": "shard", "state": "unreachable", "shards": 32, "size_bytes": 20480,
                       "prepared_transactions": 2, "oldest_prepared": 61.0}),
            ],
            rebalance: json!({"state": "running", "moves": 16, "moves_done": 3, "last_error": null}),
        };
        assert_eq!(
            shards.text(),
            "Group  Role         State        Shards  Size   Prepared\n\
             c1     coordinator  active       0\n\
             a1     shard        UNREACHABLE  32      20 kB  2 (61 s)\n\n\
             Rebalance running: 3 of 16 moves done"
        );
        shards.rebalance["state"] = json!("finished");
        assert!(!shards.text().contains("Rebalance"));
    }
}

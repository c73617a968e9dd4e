//! The report of a failed scenario: status views and log lines of its nodes.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;

const LOG_LINES: usize = 30;
const CRASH_LINES: usize = 10;
/// Of each view; a schema of hundreds of tables would bury what matters.
const ROWS: usize = 20;
const VIEWS: [&str; 3] = ["ha.status", "ha.status_subscriptions", "ha.status_tables"];

pub(crate) fn describe(cluster: &Cluster) -> String {
    let mut text = String::new();
    for node in &cluster.nodes {
        text.push_str(&format!(
            "  ---- {} ({}:{})\n",
            node.name, node.address, node.port
        ));
        if node.is_frozen() {
            text.push_str("  frozen, so it is not asked for its status\n");
        } else if !node.is_running() {
            text.push_str("  not running\n");
        } else {
            for view in VIEWS {
                let (answered, view_text) = status(node, &cluster.database, view);
                text.push_str(&indent(&view_text));
                if !answered {
                    break;
                }
            }
        }
        if let Some(crash) = last_crash(&node.log_since(0).unwrap_or_default()) {
            text.push_str("  the last crash of one of its processes:\n");
            text.push_str(&indent(&crash));
        }
        text.push_str(&format!("  the last {LOG_LINES} lines of its log:\n"));
        text.push_str(&indent(&node.log_tail(LOG_LINES)));
    }
    text
}

/// The log lines around the last crash. By the time a scenario fails, recovery has pushed them out of the log's tail.
fn last_crash(log: &str) -> Option<String> {
    let lines: Vec<&str> = log.lines().collect();
    let at = lines
        .iter()
        .rposition(|line| line.contains("terminating any other active server processes"))?;
    Some(lines[at.saturating_sub(CRASH_LINES)..at].join("\n"))
}

/// Returns whether to go on querying this node, and the view's rows. The query runs in its own thread, so that a stuck
/// server cannot block the report.
fn status(node: &Node, database: &str, view: &str) -> (bool, String) {
    let (sender, receiver) = mpsc::channel();
    let (directory, port, name) = (node.directory.clone(), node.port, node.name.clone());
    let (database, sql) = (
        database.to_owned(),
        format!("SELECT to_jsonb(t) FROM {view} AS t"),
    );
    thread::spawn(move || {
        let answer = crate::harness::sql::Session::connect(&directory, port, &database, &name)
            .and_then(|mut session| session.rows(&sql));
        let _receiver_may_be_gone = sender.send(answer);
    });
    match receiver.recv_timeout(Duration::from_secs(5)) {
        Ok(Ok(rows)) => {
            let lines: Vec<&str> = rows.iter().filter_map(|row| row.first()?.as_deref()).collect();
            (
                true,
                format!(
                    "{view}: {} rows\n{}",
                    lines.len(),
                    lines[..lines.len().min(ROWS)].join("\n")
                ),
            )
        }
        Ok(Err(error)) => (
            crate::harness::sql::server_error(&error).is_none_or(|r| r.sqlstate != "3D000"),
            format!("{view}: {error:#}"),
        ),
        Err(_) => (false, format!("{view}: no answer within 5 s")),
    }
}

pub(crate) fn indent(text: &str) -> String {
    text.lines().map(|line| format!("    {line}\n")).collect()
}

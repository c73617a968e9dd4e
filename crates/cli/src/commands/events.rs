//! `pg_ha events`: the events of all members, in the order of their clocks.

use pg_ha_model::Conninfo;
use serde_json::Value;

use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Args)]
pub(crate) struct EventsOptions {
    /// Show this many, the newest last [default: 50, or all with --since]
    #[arg(short = 'n', long, value_name = "COUNT")]
    last: Option<u32>,
    /// Leave out those before this time, such as "2026-03-01 14:05" or "yesterday"
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Returns whether every member has answered.
pub(crate) fn run(parameters: &Conninfo, options: &EventsOptions) -> Result<bool> {
    let session = Session::open(parameters)?.with_current_members();
    let last = options
        .last
        .unwrap_or(if options.since.is_some() { u32::MAX } else { 50 });
    // One server reads the time and prints all, since members can have different time zones.
    let zone = session
        .connection
        .value("SHOW timezone", &[])?
        .unwrap_or_default();
    let since = session.connection.value(
        "SELECT to_json($1::timestamptz) #>> '{}'",
        &[&options.since.as_deref().unwrap_or("-infinity")],
    )?;
    let read = |connection: &Connection, name: &str| {
        connection.execute("SELECT set_config('timezone', $1, false)", &[&zone])?;
        let sql = "SELECT at::timestamptz(3)::text, extract(epoch FROM at) AS epoch, $1::text AS node_name, kind, severity, \
                          message, details \
                     FROM (SELECT * FROM ha.events WHERE at >= $2::timestamptz ORDER BY at DESC LIMIT $3::bigint) e";
        connection.objects(sql, &[&name, &since, &last.to_string()])
    };
    let mut rows = read(&session.connection, &session.name)?;
    let login = &session.login;
    let answers: Vec<(&str, Result<Vec<Value>>)> = std::thread::scope(|scope| {
        let others = session.nodes.iter().filter(|node| node.name != session.name);
        let threads: Vec<_> = others
            .map(|node| (node, scope.spawn(|| read(&login.connect(node)?, &node.name))))
            .collect();
        let panicked = |_| Err(Error::new("internal error"));
        let answers = threads.into_iter();
        answers
            .map(|(node, thread)| (node.name.as_str(), thread.join().unwrap_or_else(panicked)))
            .collect()
    });
    let mut is_complete = true;
    for (name, answer) in answers {
        match answer {
            Ok(more) => rows.extend(more),
            Err(error) => {
                output::step(&format!(
                    "The events of \"{name}\" are missing: {}",
                    error.message
                ));
                is_complete = false;
            }
        }
    }
    let epoch = |row: &Value| row["epoch"].as_f64().unwrap_or_default();
    rows.sort_by(|one, other| epoch(one).total_cmp(&epoch(other)));
    rows.drain(..rows.len().saturating_sub(last as usize));
    let columns = [
        ("at", "Time"),
        ("node_name", "Node"),
        ("severity", "Severity"),
        ("kind", "Kind"),
        ("message", "Message"),
    ];
    output::print_rows(&rows, options.json, &columns, "There are no events.");
    Ok(is_complete)
}

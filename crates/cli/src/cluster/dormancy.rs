//! Dormant multi-master: a database becomes a node in that state, and a join says what waking it will change.

use serde_json::Value;

use super::connection::Connection;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{printable, text};

/// The most objects that one line names.
const SHOWN: usize = 5;

/// Makes a database the first node of a cluster, with multi-master dormant.
pub(crate) fn create_cluster(
    connection: &Connection,
    name: &str,
    dsn: &str,
    region: Option<&str>,
) -> Result<()> {
    connection.execute("BEGIN", &[])?;
    connection.execute(
        "SELECT ha.node_create($1, $2, region => $3)",
        &[&name, &dsn, &region],
    )?;
    connection.execute("SELECT ha.ddl_start_at(0, 'dormant')", &[])?;
    // A restored backup may have the triggers and sequences of a multi-master cluster.
    connection.execute("SELECT ha.cluster_dissolve()", &[])?;
    connection.execute("COMMIT", &[])
}

/// What a join means for the connected database, as lines for the user. Fails if something blocks it.
/// Only a dry run lists the tables that leave, since it names them all.
pub(crate) fn explain_join(connection: &Connection, dry_run: bool) -> Result<String> {
    let sql = "SELECT effect, description, array_remove(array_agg(object ORDER BY ordinality), NULL) AS objects \
                 FROM ha.explain_join() WITH ORDINALITY GROUP BY 1, 2 ORDER BY min(ordinality)";
    let rows = connection.objects(sql, &[])?;
    let lines = |effect: &str| -> Vec<String> {
        rows.iter()
            .filter(|row| row["effect"] == effect)
            .map(line)
            .collect()
    };
    let database = connection.database();
    let blocks = lines("blocks");
    if !blocks.is_empty() {
        return Err(Error::new(format!("cannot join database \"{database}\""))
            .detail(blocks.join("\n"))
            .hint("Put that right on the cluster, and run this command again."));
    }
    let sections = [
        (
            "changes",
            format!("The join wakes multi-master in database \"{database}\":"),
        ),
        (
            "leaves",
            format!("This leaves the region, with the schema and the roles of database \"{database}\":"),
        ),
        (
            "stays local",
            format!("This is not replicated in database \"{database}\":"),
        ),
    ];
    let mut report = String::new();
    for (effect, heading) in sections {
        let lines = lines(effect);
        if !lines.is_empty() && (dry_run || effect != "leaves") {
            report.push_str(&format!(
                "{}\n  - {}\n",
                printable(&heading),
                lines.join("\n  - ")
            ));
        }
    }
    Ok(report)
}

fn line(row: &Value) -> String {
    let objects: Vec<String> = row["objects"]
        .as_array()
        .into_iter()
        .flatten()
        .map(text)
        .collect();
    let description = text(&row["description"]);
    let shown = objects[..objects.len().min(SHOWN)].join(", ");
    printable(&match objects.len() {
        0 => description,
        _ if row["effect"] == "leaves" => format!("{description}: {}", objects.join(", ")),
        _ if row["effect"] == "blocks" => format!("{shown}: {description}"),
        1..=SHOWN => format!("{description}: {shown}"),
        count => format!("{description}: {shown} and {} more", count - SHOWN),
    })
}

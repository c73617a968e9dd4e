//! Diagnostics for nodes that have diverged.

use std::fmt::Write as _;

use crate::harness::cluster::Cluster;
use crate::harness::sql;

/// Describes each node's state of the rows that are not on all nodes.
pub(super) fn differences(cluster: &Cluster) -> String {
    let mut text = String::new();
    // Else each of the many questions would wait for its time-out.
    let locked = "BEGIN; SET LOCAL lock_timeout = '5s'; LOCK t, counters, pairs IN ACCESS SHARE MODE; COMMIT";
    for node in &cluster.nodes {
        if let Err(error) = node.exec(locked)
            && sql::server_error(&error).is_some_and(|server_error| server_error.sqlstate == "55P03")
        {
            return format!("rows cannot be compared: {error:#}\n");
        }
    }
    for node in &cluster.nodes {
        let question = "SELECT relation, operation, remote_origin, message FROM ha.exceptions WHERE state = 'pending' ORDER BY exception_id LIMIT 5";
        let waiting = node.rows(question).unwrap_or_default();
        let _ = writeln!(text, "in quarantine on {}: {}", node.name, sql::show(&waiting));
    }
    for (table, key) in [
        ("t", "id::text"),
        ("counters", "id::text"),
        ("pairs", "concat(a, ' ', b)"),
    ] {
        let mut counts = std::collections::BTreeMap::new();
        for node in &cluster.nodes {
            let rows = node.rows(&format!("SELECT {key}, md5(x::text) FROM {table} x"));
            for row in rows.unwrap_or_default() {
                *counts.entry(row).or_insert(0) += 1;
            }
        }
        let partial = counts
            .into_iter()
            .filter(|(_, count)| *count < cluster.nodes.len());
        let mut keys: std::collections::BTreeSet<String> = partial
            .filter_map(|(row, _)| row.into_iter().next().flatten())
            .collect();
        for node in &cluster.nodes {
            let named = key
                .replace("id", "\"row\" ->> 'id'")
                .replace("a,", "\"row\" ->> 'a',")
                .replace(" b)", " \"row\" ->> 'b')");
            let waiting = format!("SELECT {named} FROM ha.waiting_rows WHERE relation = '{table}'::regclass");
            let rows = node.rows(&waiting).unwrap_or_default();
            keys.extend(
                rows.into_iter()
                    .filter_map(|row| row.into_iter().next().flatten()),
            );
        }
        for wanted in keys {
            let key_in_json = match table {
                "t" | "counters" => "key ->> 'id'",
                _ => "concat(key ->> 'a', ' ', key ->> 'b')",
            };
            let wanted = sql::literal(&wanted);
            let queries = [
                format!(
                    "SELECT 'history', at::time, who, left(before::text, 40), left(after::text, 40) FROM history
                      WHERE '{table}' = 'counters' AND {wanted} IN (id::text, (before).id::text) ORDER BY step DESC LIMIT 40"
                ),
                format!("SELECT 'row', left(x::text, 40), pg_xact_commit_timestamp_origin(xmin) FROM {table} x WHERE {key} = {wanted}"),
                // Only the server can map a digest to its key, but a key has the same digest on all nodes.
                format!(
                    "SELECT 'deletes', string_agg(concat(key, ' ', at), '; ')
                       FROM (SELECT left(encode(key, 'hex'), 4) AS key,
                                    string_agg(concat(deleted_at::time, ' by ', origin), ', ' ORDER BY deleted_at DESC) AS at
                               FROM ha.dead_rows WHERE relation = '{table}'::regclass GROUP BY key) deletes"
                ),
                format!(
                    "SELECT 'waits', \"row\" - 'big', committed_at::time, origin, waiting_since::time,
                            (SELECT string_agg(concat(d.deleted_at::time, ' by ', d.origin), ', ') FROM ha.dead_rows d WHERE d.key = w.key)
                       FROM ha.waiting_rows w WHERE relation = '{table}'::regclass"
                ),
                format!(
                    "SELECT 'conflict', conflict_type, resolution, local_origin, local_commit_ts::time, remote_origin, remote_commit_ts::time, at::time,
                            left((remote_row - 'big')::text, 40)
                       FROM ha.conflicts WHERE relation = '{table}'::regclass AND {key_in_json} = {wanted} ORDER BY conflict_id DESC LIMIT 4"
                ),
            ];
            for node in &cluster.nodes {
                for query in &queries {
                    let rows = match node.rows(query) {
                        Ok(rows) => sql::show(&rows),
                        Err(error) => format!("{error:#}"),
                    };
                    let _ = writeln!(text, "{table} {wanted} on {}: {rows}", node.name);
                }
            }
        }
    }
    text
}

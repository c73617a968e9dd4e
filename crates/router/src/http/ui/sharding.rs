//! The page's lists for a sharded cluster: its groups, the last rebalance and the restore points.

use serde_json::Value;

use super::html::{Html, Tone, html, pill};
use super::tables::{ago, cell, quantity, state, table, with_note};
use crate::http::format;
use crate::http::observed::Snapshot;

/// Nothing unless the cluster is sharded.
pub(super) fn render(snapshot: &Snapshot) -> Html {
    [groups(snapshot), rebalance(snapshot), restore_points(snapshot)]
        .into_iter()
        .collect()
}

fn groups(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("shard_groups").iter().map(|row| {
        let oldest = row["oldest_prepared_seconds"].as_f64();
        let oldest = oldest.map(|age| format!("oldest {}", format::duration(age)));
        [
            with_note(
                &row["group_name"],
                &(row["is_local"] == true).then_some("this group").into(),
            ),
            cell(&row["role"]),
            with_note(state(&row["state"]), &row["last_error"]),
            with_note(&row["primary_name"], &row["address"]),
            quantity(&row["shards"], format::count),
            quantity(&row["size_bytes"], format::bytes),
            with_note(
                quantity(&row["prepared_transactions"], format::count),
                &oldest.into(),
            ),
        ]
    });
    let headings = ["Group", "Role", "State", "Primary", "Shards", "Size", "Prepared"];
    table("Sharded cluster", headings, rows)
}

fn rebalance(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("rebalance").iter().map(|row| {
        [
            cell(&row["job_id"]),
            with_note(state(&row["state"]), &row["last_error"]),
            html!("{} of {}", row["moves_done"], row["moves"]),
            ago(&row["started_at"], snapshot),
            ago(&row["finished_at"], snapshot),
        ]
    });
    table(
        "Last rebalance",
        ["Job", "State", "Moves", "Started", "Ended"],
        rows,
    )
}

fn restore_points(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("restore_points").iter().map(|row| {
        let name = Some(&row["name"]).filter(|name| **name != row["label"]);
        [
            with_note(&row["label"], name.unwrap_or(&Value::Null)),
            ago(&row["at"], snapshot),
            if row["archived"] == true {
                pill(Tone::Good, "by all groups")
            } else {
                pill(Tone::Warning, "not yet")
            },
        ]
    });
    table("Last restore point", ["Point", "Made", "Archived"], rows)
}

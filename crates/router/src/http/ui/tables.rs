//! The page's lists: findings, subscriptions, conflicts, write sets, retained WAL, exceptions, comparisons, pools, backups and events. An
//! empty one is left out.

use pg_ha_router_api::statistics::Statistics;
use serde_json::Value;

use super::html::{Content, Html, html, pill, section, tone};
use crate::http::format;
use crate::http::observed::{Snapshot, name_in};

pub(super) fn table<const N: usize>(
    title: &str,
    headings: [&str; N],
    rows: impl Iterator<Item = [Html; N]>,
) -> Html {
    cell(grid(headings, rows).map(|grid| section(title, grid)))
}

/// None without rows. On a narrow screen each cell shows its own heading.
fn grid<const N: usize>(headings: [&str; N], rows: impl Iterator<Item = [Html; N]>) -> Option<Html> {
    let rows: Vec<Html> = rows
        .map(|cells| {
            let cells = cells.into_iter().zip(headings);
            let cells =
                cells.map(|(cell, heading)| html!("<td data-label=\"{}\"><div>{}</div></td>", heading, cell));
            html!("<tr>{}</tr>", cells.collect::<Html>())
        })
        .collect();
    if rows.is_empty() {
        return None;
    }
    let headings: Html = headings
        .iter()
        .map(|heading| html!("<th>{}</th>", heading))
        .collect();
    let rows: Html = rows.into_iter().collect();
    Some(html!(
        "<div class=\"table\" tabindex=\"0\"><table><thead><tr>{}</tr></thead><tbody>{}</tbody></table></div>",
        headings,
        rows
    ))
}

pub(super) fn cell(content: impl Content) -> Html {
    html!("{}", content)
}

pub(super) fn quantity(value: &Value, show: fn(f64) -> String) -> Html {
    html!("<span class=\"number\">{}</span>", value.as_f64().map(show))
}

pub(super) fn state(value: &Value) -> Html {
    cell(value.as_str().map(|state| pill(tone(state), state)))
}

/// A time in seconds since 1970, relative to now.
pub(super) fn ago(at: &Value, snapshot: &Snapshot) -> Html {
    cell(at.as_f64().map(|at| {
        let age = format::duration((snapshot.now as f64 / 1e6 - at).max(1.0));
        html!(
            "<time title=\"{}\">{} ago</time>",
            format::time((at * 1e6) as i64, ' '),
            age
        )
    }))
}

pub(super) fn with_note(content: impl Content, note: &Value) -> Html {
    html!(
        "{}{}",
        content,
        note.as_str().map(|note| html!("<p class=\"note\">{}</p>", note))
    )
}

pub(super) fn findings(snapshot: &Snapshot) -> Html {
    const TITLE: &str = "Doctor's findings";
    let note = |text: &str| html!("<p class=\"note\">{}</p>", text);
    let Some(age) = snapshot.findings_age else {
        let is_asked = snapshot.is_up() && snapshot.sections.contains_key("server");
        return cell(is_asked.then(|| section(TITLE, note("Checking now."))));
    };
    let rows = snapshot.findings().map(|check| {
        let name = html!("<strong class=\"finding\">{}</strong>", check["check_name"]);
        [name, with_note(&check["found"], &check["hint"])]
    });
    let age = format::duration(age.as_secs_f64().max(1.0));
    match grid(["Check", "Found"], rows) {
        Some(grid) => section(TITLE, html!("{}{}", note(&format!("Checked {age} ago.")), grid)),
        None => section(TITLE, note(&format!("None, checked {age} ago."))),
    }
}

pub(super) fn lost_writes(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("lost_writes").iter().map(|row| {
        [
            cell(name_in(row, "table")),
            quantity(&row["writes"], format::count),
            cell(&row["cure"]),
        ]
    });
    table("Writes lost in a day", ["Table", "Writes", "To lose none"], rows)
}

pub(super) fn conflicts(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("conflicts").iter().map(|row| {
        [
            ago(&row["at"], snapshot),
            cell(name_in(row, "relation")),
            cell(&row["conflict_type"]),
            cell(&row["resolution"]),
        ]
    });
    table("Recent conflicts", ["When", "Table", "Kind", "Resolution"], rows)
}

pub(super) fn subscriptions(snapshot: &Snapshot) -> Html {
    let rows = snapshot.subscriptions().iter().map(|row| {
        [
            cell(name_in(row, "subscription_name")),
            cell(&row["provider_node"]),
            with_note(state(&row["status"]), &row["last_error"]),
            // Without a stream it is not known how far the provider has got.
            match row["status"].as_str() {
                Some("down" | "failed" | "disabled") if row["lag_bytes"] == 0 => cell("unknown"),
                _ => quantity(&row["lag_bytes"], format::bytes),
            },
            quantity(&row["rows_applied"], format::count),
            quantity(&row["conflicts"], format::count),
            quantity(&row["exceptions"], format::count),
        ]
    });
    let headings = [
        "Name",
        "Provider",
        "Status",
        "Lag",
        "Rows",
        "Conflicts",
        "Exceptions",
    ];
    table("Subscriptions", headings, rows)
}

/// The slots that are behind or lost.
pub(super) fn slots(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("slots").iter();
    let rows = rows.filter(|row| row["behind"] == true || row["wal_status"] == "lost");
    let rows = rows.map(|row| {
        [
            cell(&row["slot_name"]),
            cell(&row["subscriber"]),
            if row["wal_status"] == "lost" {
                state(&row["wal_status"])
            } else {
                quantity(&row["retained_bytes"], format::bytes)
            },
            quantity(&row["bytes_left"], format::bytes),
            quantity(&row["seconds_left"], format::duration),
            cell(&row["limited_by"]),
        ]
    });
    let headings = [
        "Slot",
        "Subscriber",
        "Retained",
        "Room left",
        "Time left",
        "Limited by",
    ];
    table("Retained WAL", headings, rows)
}

pub(super) fn exceptions(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("exceptions").iter().map(|row| {
        [
            cell(&row["exception_id"]),
            ago(&row["at"], snapshot),
            cell(name_in(row, "subscription_name")),
            html!("{} on {}", row["operation"], row["relation"]),
            cell(&row["message"]),
        ]
    });
    table(
        "Oldest pending exceptions",
        ["Id", "When", "Subscription", "Change", "Error"],
        rows,
    )
}

pub(super) fn write_sets(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("write_sets").iter().map(|row| {
        [
            cell(name_in(row, "write_set")),
            cell(row["holder"].as_str()),
            quantity(&row["tables"], format::count),
            quantity(&row["moves"], format::count),
            quantity(&row["waiting"], format::count),
            cell(row["blocked_by"].as_str()),
        ]
    });
    let headings = [
        "Write set",
        "Token held by",
        "Tables",
        "Moves here",
        "Sessions waiting",
        "Waiting for",
    ];
    table("Write sets", headings, rows)
}

pub(super) fn comparisons(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("comparisons").iter().map(|row| {
        [
            cell(name_in(row, "node_name")),
            ago(&row["at"], snapshot),
            quantity(&row["tables"], format::count),
            quantity(&row["differences"], format::count),
            quantity(&row["undecided"], format::count),
            quantity(&row["failed"], format::count),
        ]
    });
    let headings = [
        "Compared with",
        "Oldest result",
        "Tables",
        "Rows that differ",
        "Undecided",
        "Failed",
    ];
    table("Comparisons", headings, rows)
}

pub(super) fn pools(router: Option<&Statistics>) -> Html {
    let number = |value: u64| quantity(&value.into(), format::count);
    let rows = router.into_iter().flat_map(|router| &router.pools).map(|pool| {
        [
            cell(&pool.database),
            cell(&pool.role_name),
            cell(&pool.node_name),
            number(pool.clients_active),
            number(pool.clients_waiting),
            number(pool.clients_pinned),
            number(pool.backends_active + pool.backends_idle),
            number(pool.transactions),
        ]
    });
    let headings = [
        "Database",
        "Role",
        "Node",
        "Clients",
        "Waiting",
        "Pinned",
        "Backends",
        "Transactions",
    ];
    table("Router pools", headings, rows)
}

pub(super) fn backups(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("backups").iter().map(|row| {
        [
            cell(&row["backup_id"]),
            ago(&row["at"], snapshot),
            cell(&row["kind"]),
            with_note(state(&row["state"]), &row["error"]),
            quantity(&row["bytes"], format::bytes),
            state(&row["verification"]),
        ]
    });
    table(
        "Recent backups",
        ["Id", "Started", "Kind", "State", "Size", "Verification"],
        rows,
    )
}

pub(super) fn events(snapshot: &Snapshot) -> Html {
    let rows = snapshot.rows("events").iter();
    let rows = rows.map(|row| {
        [
            ago(&row["at"], snapshot),
            state(&row["severity"]),
            cell(&row["message"]),
        ]
    });
    table("Recent events", ["When", "Severity", "Event"], rows)
}

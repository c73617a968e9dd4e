//! The page's lists: subscriptions, conflicts, write sets, retained WAL, exceptions, comparisons, pools, backups and events. An
//! empty one is left out.

use pg_ha_model::slot_name::fingerprint;
use pg_ha_router_api::statistics::Statistics;
use serde_json::Value;

use super::html::{Content, Html, Tone, html, pill, section, tone};
use crate::http::format;
use crate::http::observed::{Snapshot, is_stopped, name_in};

/// A table whose first cell identifies each row.
pub(super) fn table<const N: usize>(
    title: &str,
    headings: [&str; N],
    rows: impl Iterator<Item = [Html; N]>,
) -> Html {
    let rows = rows.map(|cells| (cells.first().map(Html::markup).unwrap_or_default(), cells));
    keyed_table(title, headings, rows)
}

fn keyed_table<const N: usize>(
    title: &str,
    headings: [&str; N],
    rows: impl Iterator<Item = (String, [Html; N])>,
) -> Html {
    cell(grid(headings, rows).map(|grid| section(title, grid)))
}

/// None without rows. The script finds a row by its key when others come and go. On a narrow screen each cell shows its own
/// heading.
pub(super) fn grid<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = (String, [Html; N])>,
) -> Option<Html> {
    let rows: Vec<Html> = rows
        .map(|(key, cells)| {
            let cells = cells.into_iter().zip(headings);
            let cells = cells.map(|(cell, heading)| {
                let class = cell.has_long_word().then_some("long");
                html!(
                    "<td data-label=\"{}\"><div class=\"{}\">{}</div></td>",
                    heading,
                    class,
                    cell
                )
            });
            let key = format!("{:x}", fingerprint(&key));
            html!("<tr data-key=\"{}\">{}</tr>", key, cells.collect::<Html>())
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
        let cells = [
            ago(&row["at"], snapshot),
            cell(name_in(row, "relation")),
            cell(&row["conflict_type"]),
            cell(&row["resolution"]),
        ];
        (row.to_string(), cells)
    });
    keyed_table("Recent conflicts", ["When", "Table", "Kind", "Resolution"], rows)
}

pub(super) fn subscriptions(snapshot: &Snapshot) -> Html {
    let rows = snapshot.subscriptions().iter().map(|row| {
        [
            cell(name_in(row, "subscription_name")),
            cell(&row["provider_node"]),
            with_note(state(&row["status"]), &row["last_error"]),
            if is_stopped(row) && row["lag_bytes"] == 0 {
                cell("unknown")
            } else {
                quantity(&row["lag_bytes"], format::bytes)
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

/// The report's subscriptions that this server does not run itself.
pub(super) fn streams(snapshot: &Snapshot) -> Html {
    let report = snapshot.report();
    let groups = report.groups.iter().flatten();
    let groups = groups.filter(|group| group.primary != snapshot.local.name);
    let streams = groups.flat_map(|group| group.streams.iter().flatten().map(move |stream| (group, stream)));
    let rows = streams.map(|(group, stream)| {
        let name = stream.database.as_ref().map_or_else(
            || stream.subscription.clone(),
            |database| format!("{database}: {}", stream.subscription),
        );
        let status = stream.status.as_str();
        let quarantine = stream
            .has_quarantine
            .then(|| pill(Tone::Warning, "changes in quarantine"));
        let cells = [
            cell(&name),
            cell(&group.primary),
            cell(&stream.provider),
            html!("{} {}", pill(tone(status), status), quarantine),
        ];
        (format!("{} {name}", group.name), cells)
    });
    keyed_table(
        "Other members' subscriptions",
        ["Name", "Runs on", "Provider", "Status"],
        rows,
    )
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
    if snapshot
        .report()
        .backups
        .as_ref()
        .is_some_and(|backups| !backups.is_configured)
    {
        let none = html!(
            "<p class=\"warning\">None. Standbys do not undo a DROP TABLE; see \"pg_ha config set backup.location\".</p>"
        );
        return section("Backups", none);
    }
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
        let cells = [
            ago(&row["at"], snapshot),
            state(&row["severity"]),
            cell(&row["message"]),
        ];
        (row.to_string(), cells)
    });
    keyed_table("Recent events", ["When", "Severity", "Event"], rows)
}

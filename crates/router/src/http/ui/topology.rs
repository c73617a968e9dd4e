//! The page's map of the nodes, by region: the members of this group, and the nodes of other groups.

use std::collections::BTreeMap;

use pg_ha_router_api::topology::{Member, Role};
use serde_json::Value;

use super::html::{Html, element, html, pill, section, tone};
use crate::http::format;
use crate::http::observed::Snapshot;

struct Card<'a> {
    name: &'a str,
    region: &'a str,
    role: &'a str,
    state: &'a str,
    is_primary: bool,
    facts: Vec<String>,
}

pub(super) fn render(snapshot: &Snapshot) -> Html {
    let members = &snapshot.topology.members;
    let is_other = |row: &&Value| !members.iter().any(|member| row["node_name"] == member.name);
    let others = snapshot.rows("nodes").iter().filter(is_other).map(of_node);
    let mut regions: BTreeMap<&str, Vec<Html>> = BTreeMap::new();
    for card in members
        .iter()
        .map(|member| of_member(member, snapshot))
        .chain(others)
    {
        regions.entry(card.region).or_default().push(draw(&card));
    }
    let has_regions = regions.keys().any(|region| !region.is_empty());
    let regions = regions.into_iter().map(|(region, cards)| {
        let title = if region.is_empty() { "no region" } else { region };
        html!(
            "<div class=\"region n{}\">{}{}</div>",
            cards.len().min(4).to_string(),
            has_regions.then(|| html!("<h3>{}</h3>", title)),
            element("div", "nodes", cards.into_iter().collect::<Html>()),
        )
    });
    section("Topology", element("div", "regions", regions.collect::<Html>()))
}

fn of_member<'a>(member: &'a Member, snapshot: &Snapshot) -> Card<'a> {
    let is_local = member.id == snapshot.local.id;
    let is_fenced = is_local && member.role == Role::Primary && snapshot.is_up() && !snapshot.is_primary();
    let facts = [
        (!member.sync_state.is_empty()).then(|| member.sync_state.clone()),
        member
            .lag_bytes
            .map(|lag| format!("lag {}", format::bytes(lag as f64))),
        (member.role == Role::Primary && member.reachable).then(|| format!("timeline {}", member.timeline)),
        member
            .drain
            .filter(|_| member.reachable)
            .map(|_| "draining".to_owned()),
        member.nofailover.then(|| "nofailover".to_owned()),
        member.noloadbalance.then(|| "noloadbalance".to_owned()),
        is_local.then(|| "this node".to_owned()),
    ];
    Card {
        name: &member.name,
        region: &member.region,
        role: match member.role {
            Role::Primary => "primary",
            Role::Standby => "standby",
            Role::Witness => "witness",
        },
        state: if is_fenced { "fenced" } else { &member.state },
        is_primary: member.role == Role::Primary,
        facts: facts.into_iter().flatten().collect(),
    }
}

fn of_node(row: &Value) -> Card<'_> {
    let text = |column: &str| row[column].as_str().unwrap_or_default();
    let lag = row["lag_bytes"]
        .as_f64()
        .map(|lag| format!("lag {}", format::bytes(lag)));
    Card {
        name: text("node_name"),
        region: text("region"),
        role: text("role"),
        state: text("state"),
        is_primary: text("role") == "primary",
        facts: [format!("group {}", text("group_name"))]
            .into_iter()
            .chain(lag)
            .collect(),
    }
}

fn draw(card: &Card<'_>) -> Html {
    html!(
        "<article class=\"node {}\"><div class=\"top\"><strong>{}</strong>{}</div>\
         <p class=\"role\">{}</p><p class=\"facts\">{}</p></article>",
        card.is_primary.then_some("primary"),
        card.name,
        pill(tone(card.state), card.state),
        card.role,
        card.facts.join(" · "),
    )
}

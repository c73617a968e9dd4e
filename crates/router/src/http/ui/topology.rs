//! The page's map of the cluster: its groups, their sites and nodes, and the streams between them.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::report::Fault;
use pg_ha_router_api::topology::{Member, Role};
use serde_json::Value;

use super::html::{Html, Tone, element, html, pill, section, tone};
use crate::http::format;
use crate::http::observed::{Snapshot, is_stopped};

/// One node.
struct Card<'a> {
    name: &'a str,
    region: &'a str,
    role: &'a str,
    state: &'a str,
    /// The member whose WAL it receives.
    upstream: Option<&'a str>,
    /// None for a node of another group, and until the monitor has reported.
    votes: Option<bool>,
    facts: Vec<String>,
}

/// This group, and beside it each other group with its streams to and from this one.
pub(super) fn render(snapshot: &Snapshot) -> Html {
    let (name, members) = (snapshot.topology.group.as_str(), &snapshot.topology.members);
    let mut own: Vec<Card<'_>> = members.iter().map(|member| of_member(member, snapshot)).collect();
    let mut others: BTreeMap<&str, Vec<Card<'_>>> = BTreeMap::new();
    let is_listed = |row: &&Value| {
        row["is_local"] == true || members.iter().any(|member| row["node_name"] == member.name)
    };
    for row in snapshot.rows("nodes").iter().filter(|row| !is_listed(row)) {
        match text(row, "group_name") {
            // A forced promotion has left it behind.
            group if group == name => own.push(of_node(row)),
            group => others.entry(group).or_default().push(of_node(row)),
        }
    }
    let others = others.iter().map(|(other, cards)| {
        let is_theirs = |node: &str| node == *other || cards.iter().any(|card| card.name == node);
        html!(
            "<div class=\"other\">{}{}</div>",
            streams(snapshot, other, is_theirs),
            draw_group(other, cards, &[])
        )
    });
    let others: Vec<Html> = others.collect();
    let others = (!others.is_empty()).then(|| element("div", "others", others.into_iter().collect::<Html>()));
    let map = html!("{}{}", draw_group(name, &own, snapshot.rows("regions")), others);
    section("Topology", element("div", "groups", map))
}

fn text<'a>(row: &'a Value, column: &str) -> &'a str {
    row[column].as_str().unwrap_or_default()
}

fn of_member<'a>(member: &'a Member, snapshot: &'a Snapshot) -> Card<'a> {
    let is_local = member.id == snapshot.local.id;
    let is_fenced = is_local && member.role == Role::Primary && snapshot.is_up() && !snapshot.is_primary();
    let mut rows = snapshot.rows("nodes").iter();
    let row = rows.find(|row| row["node_name"] == member.name);
    let votes = row.and_then(|row| row["votes"].as_bool());
    let reported = snapshot.last_report.member(&member.name);
    let has = |fault| reported.is_some_and(|reported| reported.works() && reported.has(fault));
    let is_reporting = reported.is_some_and(|reported| reported.is_reporting);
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
        (votes == Some(false)).then(|| "no vote".to_owned()),
        member.nofailover.then(|| "nofailover".to_owned()),
        (member.noloadbalance && !is_reporting).then(|| "noloadbalance".to_owned()),
        is_local.then(|| "this node".to_owned()),
    ];
    Card {
        name: &member.name,
        region: &member.region,
        role: match member.role {
            Role::Primary => "primary",
            Role::Standby if is_reporting => "reporting standby",
            Role::Standby => "standby",
            Role::Witness => "witness",
        },
        state: match member.state.as_str() {
            _ if is_fenced => "fenced",
            _ if has(Fault::DiskFull) => "disk full",
            _ if has(Fault::Damaged) => "damaged",
            state => state,
        },
        // The report can be older than the member's role and state.
        upstream: row
            .filter(|_| member.role == Role::Standby && member.reachable)
            .and_then(|row| row["upstream"].as_str()),
        votes,
        facts: facts.into_iter().flatten().collect(),
    }
}

fn of_node(row: &Value) -> Card<'_> {
    Card {
        name: text(row, "node_name"),
        region: text(row, "region"),
        role: text(row, "role"),
        state: text(row, "state"),
        upstream: None,
        votes: None,
        facts: Vec::new(),
    }
}

/// The primary's site comes first. `remote` has a row for each remote region.
fn draw_group(name: &str, cards: &[Card<'_>], remote: &[Value]) -> Html {
    let mut sites: BTreeMap<&str, Vec<&Card<'_>>> = BTreeMap::new();
    for card in cards {
        sites.entry(card.region).or_default().push(card);
    }
    let has_regions = sites.keys().any(|region| !region.is_empty());
    let mut sites = Vec::from_iter(sites);
    sites.sort_by_key(|(_, cards)| !cards.iter().any(|card| card.role == "primary"));
    let sites = sites.iter().map(|(region, cards)| {
        let remote = remote.iter().find(|row| row["region"] == *region);
        let relay = remote.and_then(|row| row["relay"].as_str());
        let nodes = cards.iter().map(|card| draw_node(card, relay == Some(card.name)));
        html!(
            "<div class=\"region n{}\">{}{}</div>",
            cards.len().min(4).to_string(),
            has_regions.then(|| site_heading(region, cards, remote)),
            element("div", "nodes", nodes.collect::<Html>()),
        )
    });
    html!(
        "<div class=\"group\"><h3>Group {}</h3>{}</div>",
        name,
        element("div", "regions", sites.collect::<Html>())
    )
}

/// The region's name, its votes, where its WAL comes from, and for a remote region whether it could take over.
fn site_heading(region: &str, cards: &[&Card<'_>], remote: Option<&Value>) -> Html {
    let votes = cards.iter().filter_map(|card| card.votes.map(usize::from));
    let upstreams = cards.iter().filter_map(|card| card.upstream);
    let outside: BTreeSet<&str> = upstreams
        .filter(|upstream| cards.iter().all(|card| card.name != *upstream))
        .collect();
    let facts = [
        votes.reduce(|sum, vote| sum + vote).map(|votes| match votes {
            0 => "no votes".to_owned(),
            1 => "1 vote".to_owned(),
            _ => format!("{votes} votes"),
        }),
        (!outside.is_empty()).then(|| format!("WAL from {}", Vec::from_iter(outside).join(", "))),
        remote
            .and_then(|row| row["bytes_behind"].as_f64())
            .map(|behind| format!("a takeover loses {}", format::bytes(behind))),
    ];
    let facts: Vec<String> = facts.into_iter().flatten().collect();
    let readiness = remote.map(|row| {
        if row["ready"] == true {
            pill(Tone::Good, "ready")
        } else {
            html!(
                "{}<p class=\"note\">{}</p>",
                pill(Tone::Warning, "not ready"),
                row["reason"]
            )
        }
    });
    html!(
        "<div class=\"site\"><h4>{}</h4><span class=\"facts\">{}</span>{}</div>",
        if region.is_empty() { "no region" } else { region },
        facts.join(" · "),
        readiness,
    )
}

fn draw_node(card: &Card<'_>, is_relay: bool) -> Html {
    html!(
        "<article class=\"node {}\"><div class=\"top\"><strong>{}</strong>{}</div>\
         <p class=\"role\">{}{}</p><p class=\"facts\">{}</p></article>",
        (card.role == "primary").then_some("primary"),
        card.name,
        pill(tone(card.state), card.state),
        if is_relay { "relay" } else { card.role },
        card.upstream
            .map(|upstream| html!(" <span class=\"facts\">← {}</span>", upstream)),
        card.facts.join(" · "),
    )
}

/// An arrow for each subscription to the other group, and for each slot that it reads here.
fn streams(snapshot: &Snapshot, other: &str, is_theirs: impl Fn(&str) -> bool) -> Html {
    let own = snapshot.topology.group.as_str();
    let behind = |bytes: &Value| {
        bytes
            .as_f64()
            .map(|bytes| format!("lag {}", format::bytes(bytes)))
    };
    let subscriptions = snapshot.subscriptions().iter();
    let incoming = subscriptions
        .filter(|row| is_theirs(text(row, "provider_node")))
        .map(|row| {
            let status = text(row, "status");
            let lag = behind(&row["lag_bytes"]).filter(|_| !is_stopped(row));
            draw_stream("in", (other, own), (tone(status), status), lag)
        });
    // A standby has only copies of the slots, which nobody reads.
    let slots = snapshot.rows("slots").iter();
    let outgoing = slots
        .filter(|row| !snapshot.server.in_recovery && row["plugin"] == "pg_ha" && row["temporary"] != true)
        .filter(|row| is_theirs(text(row, "subscriber")))
        .map(|row| {
            let state = match (row["wal_status"] == "lost", row["active"] == true) {
                (true, _) => (Tone::Bad, "slot lost"),
                (false, true) => (Tone::Good, "sending"),
                (false, false) => (Tone::Bad, "not connected"),
            };
            draw_stream("out", (own, other), state, behind(&row["unconfirmed_bytes"]))
        });
    element("div", "streams", incoming.chain(outgoing).collect::<Html>())
}

fn draw_stream(
    direction: &str,
    (from, to): (&str, &str),
    (tone, state): (Tone, &str),
    lag: Option<String>,
) -> Html {
    html!(
        "<div class=\"stream {} {}\"><p class=\"facts\">{} to {}</p><hr><p>{} <span class=\"facts\">{}</span></p></div>",
        direction,
        tone.class(),
        from,
        to,
        state,
        lag,
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::http::observed::tests::{NASTY, snapshot};

    /// The primary's page. The third member is the relay of a remote region, and group "us" has had a failover.
    fn page(status: &str, is_active: bool) -> String {
        let mut snapshot = snapshot(1);
        snapshot.topology.members[2].region = "asia".to_owned();
        let nodes = json!([
            {"node_name": "n1", "group_name": "g", "votes": true},
            {"node_name": "n2", "group_name": "g", "votes": true, "upstream": "n1"},
            {"node_name": NASTY, "group_name": "g", "votes": false, "upstream": "n1"},
            {"node_name": "n4", "group_name": "g", "region": "eu", "role": "standby", "state": "detached"},
            {"node_name": "us2", "group_name": "us", "role": "primary", "state": "running"},
        ]);
        let regions = json!([{"region": "asia", "relay": NASTY, "bytes_behind": 2048, "ready": false, "reason": NASTY}]);
        let subscriptions = json!([
            {"provider_node": "us2", "status": status, "lag_bytes": 3072},
            {"provider_node": "elsewhere", "status": "copying"},
        ]);
        let slots =
            json!([{"plugin": "pg_ha", "subscriber": "us", "active": is_active, "unconfirmed_bytes": 4096}]);
        let sections = [
            ("nodes", nodes),
            ("regions", regions),
            ("subscriptions", subscriptions),
            ("slots", slots),
        ];
        let sections = sections.map(|(name, rows)| (name.to_owned(), Arc::new(rows)));
        snapshot.sections.extend(sections);
        render(&snapshot).into_string()
    }

    fn assert_in_order(page: &str, parts: &[&str]) {
        let mut rest = page;
        for part in parts {
            rest = rest
                .split_once(part)
                .unwrap_or_else(|| panic!("{part}: {page}"))
                .1;
        }
    }

    #[test]
    fn groups_contain_their_sites_and_are_joined_by_streams() {
        let page = page("replicating", true);
        #[rustfmt::skip]
        assert_in_order(&page, &[
            "Group g<", "<h4>eu<", ">2 votes<", "<strong>n2<", "← n1", "<strong>n4<",
            "<h4>asia<", "no votes · WAL from n1 · a takeover loses 2 kB", "not ready", ">relay ", "no vote",
            "stream in good", "us to g", "lag 3 kB", "stream out good", "g to us", "lag 4 kB",
            "Group us<", "<strong>us2<",
        ]);
        assert!(!page.contains("copying") && !page.contains("<b>"), "{page}");
    }

    #[test]
    fn a_stopped_stream_is_marked_and_claims_no_lag() {
        let page = page("down", false);
        assert_in_order(
            &page,
            &["stream in bad", "down", "stream out bad", "not connected"],
        );
        assert!(!page.contains("lag 3 kB"), "{page}");
    }
}

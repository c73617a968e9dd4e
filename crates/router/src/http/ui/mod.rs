//! `/ui`: the status page. It is rendered here, and loads nothing from elsewhere.

mod chart;
mod html;
mod sharding;
mod tables;
mod topology;

use pg_ha_router_api::statistics::Statistics;

use super::format;
use super::observed::{Sample, Snapshot};
use html::{Html, Tone, element, html, pill};

pub(super) const STYLE: &str = include_str!("style.css");
pub(super) const SCRIPT: &str = include_str!("refresh.js");

pub(super) fn render(snapshot: &Snapshot, samples: &[Sample], router: Option<&Statistics>) -> String {
    let (group, name) = (&snapshot.topology.group, &snapshot.local.name);
    let (tone, verdict) = verdict(snapshot);
    let time = format::time(snapshot.now, ' ');
    let content: Html = [
        tables::findings(snapshot),
        topology::render(snapshot),
        sharding::render(snapshot),
        chart::all(samples),
        tables::subscriptions(snapshot),
        tables::write_sets(snapshot),
        tables::slots(snapshot),
        tables::exceptions(snapshot),
        tables::comparisons(snapshot),
        tables::pools(router),
        tables::backups(snapshot),
        tables::events(snapshot),
    ]
    .into_iter()
    .collect();
    // Relative addresses keep the page working behind a proxy that adds a prefix.
    let page = html!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"><title>{} · pg_ha</title>\
         <link rel=\"icon\" href=\"data:,\"><link rel=\"stylesheet\" href=\"ui/style.css\">\
         <script src=\"ui/refresh.js\" defer></script></head><body>\
         <p id=\"offline\" role=\"alert\" hidden>This node does not respond. The page shows its last state.</p>\
         <main><header><span class=\"brand\">pg_ha</span><h1>{}</h1>{}\
         <span class=\"seen\">member of group {}, at {} UTC</span></header>{}{}</main></body></html>",
        name,
        name,
        pill(tone, &verdict),
        group,
        time.get(11..19).unwrap_or_default(),
        summary(snapshot, router),
        content,
    );
    page.into_string()
}

/// The state of the whole, in a few words.
fn verdict(snapshot: &Snapshot) -> (Tone, String) {
    let members = &snapshot.topology.members;
    let unwell = members
        .iter()
        .filter(|member| html::tone(&member.state) != Tone::Good);
    let stopped = |row: &serde_json::Value| row["status"] == "down" || row["status"] == "failed";
    let sharding = sharding::fault(snapshot);
    let (tone, text) = match (snapshot.findings().count(), unwell.count()) {
        _ if !snapshot.is_up() => (Tone::Bad, "this server is down"),
        _ if snapshot.topology.primary.is_none() => (Tone::Bad, "no primary"),
        _ if snapshot.subscriptions().iter().any(stopped) => (Tone::Bad, "replication has stopped"),
        _ if sharding.is_some() => (Tone::Bad, sharding.unwrap_or_default()),
        (_, 1..) => (Tone::Warning, "degraded"),
        (1, _) => (Tone::Warning, "1 finding"),
        (findings @ 2.., _) => return (Tone::Warning, format!("{findings} findings")),
        _ if snapshot.topology.paused => (Tone::Warning, "failover is paused"),
        _ => (Tone::Good, "healthy"),
    };
    (tone, text.to_owned())
}

fn summary(snapshot: &Snapshot, router: Option<&Statistics>) -> Html {
    let topology = &snapshot.topology;
    let primary = topology.primary.and_then(|id| topology.member(id));
    let reachable = topology.members.iter().filter(|member| member.reachable).count();
    let lag = topology
        .members
        .iter()
        .filter_map(|member| member.lag_bytes)
        .max();
    let tiles = [
        Some((
            "Primary",
            primary.map_or("none".to_owned(), |primary| primary.name.clone()),
        )),
        Some(("Members up", format!("{reachable} of {}", topology.members.len()))),
        lag.map(|lag| ("Standby lag", format::bytes(lag as f64))),
        Some(("Epoch", topology.epoch.1.to_string())),
        router.map(|router| ("Router clients", router.clients.to_string())),
    ];
    let tiles = tiles.into_iter().flatten();
    let tiles = tiles.map(|(label, value)| html!("<div><dt>{}</dt><dd>{}</dd></div>", label, value));
    element("dl", "tiles", tiles.collect::<Html>())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::observed::tests::{NASTY, sharded, snapshot};
    use super::*;

    #[test]
    fn the_page_is_titled_with_its_node() {
        let page = render(&snapshot(2), &[], None);
        assert!(
            page.contains("<title>n2 ·") && page.contains("<h1>n2</h1>"),
            "{page}"
        );
        assert!(page.contains("member of group g,"), "{page}");
    }

    #[test]
    fn a_sharded_cluster_is_shown_with_its_faults() {
        let page = render(&sharded(), &[], None);
        for words in [
            "a group is unreachable",
            "2 kB",
            "oldest 2 min",
            "3 of 8",
            "by all groups",
            "not yet",
        ] {
            assert!(page.contains(words), "{words}: {page}");
        }
        assert!(!page.contains("<b>"), "{page}");
        assert!(!render(&snapshot(1), &[], None).contains("Sharded cluster"));
    }

    #[test]
    fn no_text_becomes_markup() {
        let sample = Sample {
            at: Instant::now(),
            lag: [(NASTY.to_owned(), 1.0)].into(),
            rates: None,
        };
        for local in [1, 3] {
            let page = render(&snapshot(local), std::slice::from_ref(&sample), None);
            assert!(!page.contains("<b>") && !page.contains("\"x"), "{page}");
            assert!(
                page.matches("&lt;b&gt;&quot;x\\\n&#39;&amp;").count() > 8,
                "{page}"
            );
        }
    }
}

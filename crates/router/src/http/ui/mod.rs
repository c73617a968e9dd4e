//! `/ui`: the status page. It is rendered here, and loads nothing from elsewhere.

mod chart;
mod html;
mod sharding;
mod tables;
mod topology;
mod verdict;

use pg_ha_router_api::statistics::Statistics;
use pg_ha_router_api::topology::Role;

use super::format;
use super::observed::{Sample, Snapshot};
use html::{Html, element, html};

pub(super) const STYLE: &str = include_str!("style.css");
pub(super) const SCRIPT: &str = include_str!("refresh.js");

pub(super) fn render(snapshot: &Snapshot, samples: &[Sample], router: Option<&Statistics>) -> String {
    let (group, name) = (&snapshot.topology.group, &snapshot.local.name);
    let time = format::time(snapshot.now, ' ');
    let content: Html = [
        verdict::further_findings(snapshot).unwrap_or_default(),
        verdict::doctors_findings(snapshot).unwrap_or_default(),
        topology::render(snapshot),
        sharding::render(snapshot),
        chart::all(samples),
        tables::subscriptions(snapshot),
        tables::streams(snapshot),
        tables::lost_writes(snapshot),
        tables::conflicts(snapshot),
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
         <p id=\"outdated\" role=\"alert\" hidden></p>\
         <main><header><span class=\"brand\">pg_ha</span><h1>{}</h1>{}\
         <span class=\"seen\">member of group {}, at {} UTC</span></header>{}{}{}</main></body></html>",
        name,
        name,
        other_pages(snapshot),
        group,
        time.get(11..19).unwrap_or_default(),
        verdict::render(snapshot),
        summary(snapshot, router),
        content,
    );
    page.into_string()
}

/// Links to the other members' pages. They stay usable when this one is outdated.
fn other_pages(snapshot: &Snapshot) -> Html {
    let others = snapshot
        .topology
        .members
        .iter()
        .filter(|it| it.id != snapshot.local.id);
    let links = others.filter_map(|member| {
        let port = member.http_port?.to_string();
        let host = match member.host.as_str() {
            "" | "/" => return None,
            path if path.starts_with('/') => "localhost".to_owned(),
            address if address.contains(':') => format!("[{address}]"),
            name => name.to_owned(),
        };
        Some(html!("<a href=\"//{}:{}/ui\">{}</a>", host, port, member.name))
    });
    html!(
        "<nav aria-label=\"Other members\">{}</nav>",
        links.collect::<Html>()
    )
}

fn summary(snapshot: &Snapshot, router: Option<&Statistics>) -> Html {
    let topology = &snapshot.topology;
    let primary = topology.primary.and_then(|id| topology.member(id));
    let reachable = topology.members.iter().filter(|member| member.reachable).count();
    // A silent standby is at least as far behind as it was last heard to be.
    let end = topology
        .members
        .iter()
        .map(|member| member.lsn)
        .max()
        .unwrap_or(0);
    let standbys = topology
        .members
        .iter()
        .filter(|it| it.role == Role::Standby && it.replay_lsn != 0);
    let lag = standbys.map(|member| end.saturating_sub(member.replay_lsn)).max();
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
            ">unreachable<",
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
    fn the_lag_includes_a_standby_that_is_silent() {
        let mut snapshot = snapshot(1);
        snapshot.topology.members[0].lsn = 11 << 20;
        snapshot.topology.members[2].replay_lsn = 11 << 20;
        snapshot.topology.members[1].reachable = false;
        snapshot.topology.assess_standbys();
        let tiles = summary(&snapshot, None).into_string();
        assert!(tiles.contains("<dt>Standby lag</dt><dd>11 MB"), "{tiles}");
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

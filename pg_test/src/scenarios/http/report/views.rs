//! The four views of one member's verdict.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use testkit::command::trimmed_output;

use super::{database, pg_ha};
use crate::harness::http;
use crate::harness::node::Node;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) writes: String,
    pub(super) kind: String,
    pub(super) subject: String,
    /// Without the time that it has lasted.
    pub(super) summary: String,
    pub(super) advice: String,
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}

fn timeless(summary: &str) -> String {
    let time = between(summary, ", for ", " now").map(|time| format!(", for {time} now"));
    time.map_or_else(|| summary.to_owned(), |time| summary.replace(&time, ""))
}

pub(super) fn of_page(node: &Node) -> Result<Verdict> {
    let page = http::get(node, "/ui")?.body;
    let shown = between(&page, "<p id=\"verdict\"", "</p>").context("the page has no verdict")?;
    let part = |before: &str, after: &str| {
        let text = between(shown, before, after).unwrap_or_default();
        text.replace("&#39;", "'").replace("&quot;", "\"")
    };
    let kind = part("data-kind=\"", "\"");
    ensure!(
        kind.is_empty() || part("class=\"", "\"") != "good",
        "the page is green: {shown}"
    );
    Ok(Verdict {
        writes: part("data-writes=\"", "\""),
        subject: part("data-subject=\"", "\""),
        summary: timeless(&part("<strong>", "</strong>")),
        // Without a fault the page may point to the doctor's findings.
        advice: if kind.is_empty() {
            String::new()
        } else {
            part("<span>", "</span>")
        },
        kind,
    })
}

fn of_json(object: &str) -> Result<Verdict> {
    let object: Value = serde_json::from_str(object)?;
    let field = |name: &str| object["verdict"][name].as_str().unwrap_or_default().to_owned();
    Ok(Verdict {
        writes: field("writes"),
        kind: field("kind"),
        subject: field("subject"),
        summary: timeless(&field("summary")),
        advice: field("advice"),
    })
}

/// The member's verdict, if all its views have the same.
pub(super) fn agreed(node: &Node) -> Result<Verdict> {
    let name = &node.name;
    let page = of_page(node)?;
    let report = of_json(&node.on(database(node)).text("SELECT ha.report()")?)?;
    ensure!(
        report == page,
        "ha.report() and the page of {name} differ: {report:#?} {page:#?}"
    );
    let labels = format!(
        "writes=\"{}\",kind=\"{}\",subject=\"{}\"}} 1",
        page.writes, page.kind, page.subject
    );
    let metrics = http::get(node, "/metrics")?.body;
    let metric = metrics.lines().find(|line| line.starts_with("pg_ha_verdict{"));
    ensure!(
        metric.is_some_and(|line| line.ends_with(&labels)),
        "{name} has {metric:?} beside {page:#?}"
    );
    let status = of_json(&trimmed_output(&mut pg_ha(node, &["status", "--json"]))?)?;
    ensure!(
        status == page,
        "pg_ha status and the page of {name} differ: {status:#?} {page:#?}"
    );
    Ok(page)
}

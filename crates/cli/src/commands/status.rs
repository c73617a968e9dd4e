//! `pg_ha status`: prints the whole cluster, once or again and again.

use std::io::IsTerminal;
use std::time::Duration;

use clap::builder::TypedValueParser;
use pg_ha_model::report::Kind;
use pg_ha_model::{Conninfo, marker, text};
use serde_json::{Value, json};

use crate::cluster::session::Session;
use crate::cluster::status;
use crate::cluster::status::backups::Backups;
use crate::cluster::status::{checks, render};
use crate::terminal::error::Result;
use crate::terminal::output;

#[derive(Debug, clap::Args)]
pub(crate) struct StatusOptions {
    /// Print one JSON object; with --watch, one per line
    #[arg(long)]
    json: bool,
    /// Repeat every so many seconds, also through a failover
    #[arg(short, long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
          value_parser = clap::value_parser!(u16).range(1..).map(|seconds| Duration::from_secs(seconds.into())))]
    watch: Option<Duration>,
}

pub(crate) fn run(parameters: &Conninfo, options: &StatusOptions) -> Result<()> {
    let mut session = Session::open(parameters)?;
    let Some(interval) = options.watch else {
        return print(&session, options);
    };
    loop {
        if let Err(error) = print(&session, options).or_else(|_| {
            session.reconnect()?;
            print(&session, options)
        }) {
            output::step(&error.to_string());
        }
        std::thread::sleep(interval);
    }
}

fn print(session: &Session, options: &StatusOptions) -> Result<()> {
    let (name, mut report, primary) =
        status::collect(session, session.is_sharded && options.watch.is_none())?;
    let now = session
        .connection
        .value("SELECT now()::timestamptz(0)", &[])?
        .unwrap_or_default();
    let verdict = report.of_group.verdict.clone();
    let advice = verdict.advice.as_deref();
    if !options.json {
        let clear = options.watch.is_some() && std::io::stdout().is_terminal();
        let findings = (!report.findings.is_empty()).then_some("See the findings below.");
        let line = [Some(verdict.summary.as_str()), advice.or(findings)]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(" ");
        say!(
            "{}{}\nConnected to {name} at {now}\n",
            if clear { "\x1b[H\x1b[2J" } else { "" },
            output::printable(&line)
        );
        say!("{}", render::tables(&report));
    }
    // An outdated catalog may lack the view.
    let backups = Backups::read(&session.connection).ok();
    if let Some(backups) = backups.as_ref().filter(|_| !options.json) {
        say!("\n{backups}");
    }
    // After the tables, and not while watching: the checks wait for each node that is down.
    if options.watch.is_none() {
        let own_checks = report.findings.len();
        let of_primary = primary
            .as_ref()
            .map(|primary| checks::read(&primary.connection, &primary.name));
        // A primary's checks include those of the standbys that follow it.
        let follows = |node: &Value| node["is_local"] == true && node["state"] == "streaming";
        if of_primary.is_none() || !report.nodes.iter().any(follows) {
            let own = checks::read(&session.connection, &name);
            report.findings.extend(own.findings);
            report.findings_age = report.findings_age.max(own.age);
        }
        let of_primary = of_primary.unwrap_or_default();
        status::add_new(&mut report.findings, of_primary.findings);
        report.findings_age = report.findings_age.max(of_primary.age);
        for row in report
            .findings
            .iter_mut()
            .skip(own_checks)
            .filter(|_| session.is_sharded)
        {
            row["group_name"] = json!(session.group);
        }
    }
    if report.of_group.finds(Kind::Paused) {
        // The pause has a finding of its own.
        report
            .findings
            .retain(|row| row["check_name"] != marker::FAILOVER_CHECK);
    }
    if !options.json && report.findings_age > 0.0 {
        let age = text::duration(report.findings_age);
        say!("\nThe doctor last ran {age} ago; \"pg_ha doctor\" runs it now.");
    }
    if options.json {
        let mut object = json!({"connected_to": name, "at": now, "nodes": report.nodes,
                            "subscriptions": report.subscriptions, "slots": report.slots,
                            "findings": report.findings, "findings_age": report.findings_age,
                            "backups": backups});
        object["verdict"] = json!(verdict);
        if !report.regions.is_empty() {
            object["regions"] = report.regions.into();
        }
        if !report.lost_writes.is_empty() {
            object["lost_writes"] = report.lost_writes.into();
        }
        if !report.imports.is_empty() {
            object["imports"] = report.imports.into();
        }
        if !report.shards.groups.is_empty() {
            object["shard_groups"] = report.shards.groups.into();
            object["rebalance"] = report.shards.rebalance;
        }
        match options.watch {
            Some(_) => say!("{object}"),
            None => say!("{object:#}"),
        }
    } else if !report.findings.is_empty() {
        say!("\n{}", render::findings(&report.findings, advice));
    } else if options.watch.is_none() {
        let has_warned = verdict.kind.is_some() || backups.is_some_and(|backups| backups.are_missing());
        say!("\nNo {}findings.", if has_warned { "other " } else { "" });
    }
    Ok(())
}

//! Failure story: a new user follows a tutorial, and a step fails or shows something else than the page says.
//!
//! Each page runs from top to bottom, shell steps included. Only its ports and the path of PostgreSQL's programs are
//! replaced. [`page`] describes what a page must look like.

mod page;
mod shell;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};

use self::page::{Action, Step};
use self::shell::Shell;
use crate::harness::node::free_port;
use crate::harness::subcommands;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "tutorials_multi_master",
        "a step of the multi-master tutorial fails, or its result is not the one on the page",
        multi_master,
    )
    .full_only(),
    Scenario::new(
        "tutorials_restore",
        "a step of the restore tutorial fails, or its result is not the one on the page",
        restore,
    ),
    Scenario::new(
        "tutorials_failover",
        "a step of the failover tutorial fails, or its result is not the one on the page",
        failover,
    )
    .weight(2),
    Scenario::new(
        "tutorials_sharding",
        "a step of the sharding tutorial fails, or its result is not the one on the page",
        sharding,
    )
    .needs(&[Need::Citus])
    .weight(2)
    .full_only(),
];

/// Where the pages expect PostgreSQL's programs.
const DOCUMENTED_BIN: &str = "/usr/lib/postgresql/15/bin";

fn multi_master(stage: &Stage) -> Result<()> {
    let text = include_str!("../../../../../docs/tutorials/multi-master.md");
    follow(stage, text, &[("n1", 5501), ("n2", 5504)])
}

fn failover(stage: &Stage) -> Result<()> {
    let text = include_str!("../../../../../docs/tutorials/failover.md");
    follow(stage, text, &[("n1", 5511), ("n2", 5514), ("n3", 5517)])
}

fn restore(stage: &Stage) -> Result<()> {
    let text = include_str!("../../../../../docs/tutorials/restore.md");
    follow(stage, text, &[("n1", 5541), ("restored", 5544)])
}

fn sharding(stage: &Stage) -> Result<()> {
    let text = include_str!("../../../../../docs/tutorials/sharding.md");
    let servers = [
        ("c1", 5521),
        ("a1", 5524),
        ("a2", 5527),
        ("a3", 5530),
        ("b1", 5533),
    ];
    follow(stage, text, &servers)
}

/// Runs a page whose `servers` have these names and ports.
fn follow(stage: &Stage, text: &str, servers: &[(&str, u16)]) -> Result<()> {
    ensure!(
        text.contains(DOCUMENTED_BIN),
        "the page does not put {DOCUMENTED_BIN} on the path"
    );
    // In two passes, because a free port such as 25502 can contain one of the page's.
    let mut text = text.to_owned();
    for (name, documented) in servers {
        text = text.replace(&documented.to_string(), &format!("<port of {name}>"));
        text = text.replace(&(documented + 1000).to_string(), &format!("<router of {name}>"));
    }
    let mut ports = BTreeMap::new();
    for (name, _) in servers {
        let port = free_port()?;
        text = text.replace(&format!("<port of {name}>"), &port.to_string());
        text = text.replace(&format!("<router of {name}>"), &(port + 1000).to_string());
        ports.insert(*name, port);
    }
    let text = text.replace(DOCUMENTED_BIN, &stage.install.bin.display().to_string());

    let steps = page::parse(&text)?;
    let mut shell = Shell::start(stage)?;
    for step in &steps {
        perform(step, &mut shell, &ports)
            .map_err(|error| anyhow::anyhow!("{error:#}\n{}", shell.log_tails()))
            .with_context(|| format!("the block at line {} of the page", step.line))?;
    }
    shell.ensure_nothing_is_left()
}

fn perform(step: &Step, shell: &mut Shell, ports: &BTreeMap<&str, u16>) -> Result<()> {
    let expected = step.output.as_deref().unwrap_or_default();
    let is_shown = |printed: &str| page::has_lines(printed, expected);
    match &step.action {
        Action::Shell(script)
            if ["pg_ha status", "pg_ha doctor"]
                .iter()
                .any(|check| script.starts_with(check)) =>
        {
            repeat(shell, script, &is_shown)
        }
        Action::Shell(script) => {
            let printed = shell.run(script)?;
            subcommands::record_script(script);
            ensure!(
                is_shown(&printed),
                "the output differs from the page's:\n{printed}"
            );
            Ok(())
        }
        Action::Sql { servers, text } => servers.iter().try_for_each(|server| {
            let port = ports
                .get(server.as_str())
                .with_context(|| format!("the page has no server {server:?}"))?;
            let psql = format!("psql -Xq -P footer=off -v ON_ERROR_STOP=1 -p {port} <<'SQL'\n{text}\nSQL");
            match step.output {
                Some(_) => repeat(shell, &psql, &|printed| {
                    printed.split_whitespace().eq(expected.split_whitespace())
                }),
                None => shell.run(&psql).map(drop),
            }
        }),
    }
}

/// The pages tell the reader to repeat a check until it shows the stated result.
fn repeat(shell: &mut Shell, script: &str, is_expected: &dyn Fn(&str) -> bool) -> Result<()> {
    wait::until("the output is the page's", TIMEOUT, || {
        let printed = shell.run(&format!("{{ {script}\n}} || true"))?;
        Ok(Probe::when(is_expected(&printed), printed))
    })
}

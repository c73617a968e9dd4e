//! Failure story: a new user follows a tutorial, and a step fails or shows something else than the page says.
//!
//! Each page runs from top to bottom, shell steps included. Only its ports and the path of PostgreSQL's programs are
//! replaced. [`page`] describes what a page must look like.

mod page;
mod shell;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postgres::{Config, NoTls, SimpleQueryMessage};

use self::page::{Action, Table};
use self::shell::Shell;
use crate::harness::node::free_port;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "tutorials_multi_master",
        "a step of the multi-master tutorial fails, or its result is not the one on the page",
        multi_master,
    ),
    Scenario::new(
        "tutorials_failover",
        "a step of the failover tutorial fails, or its result is not the one on the page",
        failover,
    )
    .weight(2)
    .full_only(),
];

/// Where the pages expect PostgreSQL's programs.
const DOCUMENTED_BIN: &str = "/usr/lib/postgresql/15/bin";
const DATABASE: &str = "shop";

fn multi_master(stage: &Stage) -> Result<()> {
    let text = include_str!("../../../../../docs/tutorials/multi-master.md");
    follow(stage, text, &[("n1", 5501), ("n2", 5502)])
}

fn failover(stage: &Stage) -> Result<()> {
    let text = include_str!("../../../../../docs/tutorials/failover.md");
    follow(stage, text, &[("n1", 5511), ("n2", 5512), ("n3", 5513)])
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
    }
    let mut ports = BTreeMap::new();
    for (name, _) in servers {
        let port = free_port()?;
        text = text.replace(&format!("<port of {name}>"), &port.to_string());
        ports.insert(*name, port);
    }
    let text = text.replace(DOCUMENTED_BIN, &stage.install.bin.display().to_string());

    let steps = page::parse(&text)?;
    let mut shell = Shell::start(stage)?;
    for step in &steps {
        perform(&step.action, &mut shell, &ports)
            .map_err(|error| anyhow::anyhow!("{error:#}\n{}", shell.log_tails()))
            .with_context(|| format!("the block at line {} of the page", step.line))?;
    }
    shell.ensure_nothing_is_left()
}

fn perform(action: &Action, shell: &mut Shell, ports: &BTreeMap<&str, u16>) -> Result<()> {
    let (servers, statements, expected) = match action {
        Action::Shell(script) => return shell.run(script),
        Action::Sql {
            servers,
            statements,
            expected,
        } => (servers, statements, expected),
    };
    for server in servers {
        let port = *ports
            .get(server.as_str())
            .with_context(|| format!("the page has no server {server:?}"))?;
        let Some(expected) = expected else {
            query(port, statements).with_context(|| format!("on {server}"))?;
            continue;
        };
        // The pages tell the reader to repeat a query until it shows the stated result.
        wait::until(&format!("{server} shows {expected:?}"), TIMEOUT, || {
            let found = query(port, statements)?;
            Ok(Probe::when(found == *expected, format!("{found:?}")))
        })?;
    }
    Ok(())
}

/// Runs each statement in its own transaction, as psql does, and returns the last result.
fn query(port: u16, statements: &[String]) -> Result<Table> {
    let mut client = Config::new()
        .host("127.0.0.1")
        .port(port)
        .user("postgres")
        .dbname(DATABASE)
        .connect_timeout(Duration::from_secs(10))
        .connect(NoTls)?;
    let mut table = Table::new();
    for statement in statements {
        table.clear();
        for message in client.simple_query(statement).context(statement.clone())? {
            match message {
                SimpleQueryMessage::RowDescription(columns) => {
                    table.push(columns.iter().map(|column| column.name().to_owned()).collect());
                }
                SimpleQueryMessage::Row(row) => {
                    let cell = |index| row.get(index).unwrap_or_default().to_owned();
                    table.push((0..row.len()).map(cell).collect());
                }
                _ => {}
            }
        }
    }
    Ok(table)
}

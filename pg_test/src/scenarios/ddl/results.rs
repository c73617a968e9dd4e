//! Guards against DDL whose replay depends on what only the origin's session or node has. It then stops the stream,
//! gives other rows, or gives a role rights that it lacks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::{Context, Result, bail, ensure};

use super::support::{all_equal, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::{self, Session};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "ddl_results",
    "DDL of an ordinary role has another result on another node, or fails there",
    results,
)
.full_only()];

/// Runs the script's steps. Each node, role and database has one session, which lasts.
struct Script<'c> {
    cluster: &'c Cluster,
    sessions: BTreeMap<&'static str, Session>,
    last_node: usize,
}

impl Script<'_> {
    /// `place` is `n1`, `n1 as ROLE` or `n1 in DATABASE`.
    fn session(&mut self, place: &'static str) -> Result<&mut Session> {
        let words: Vec<&str> = place.split(' ').collect();
        let number = words[0].trim_start_matches('n').parse()?;
        if std::mem::replace(&mut self.last_node, number) != number {
            self.cluster.sync_all()?;
        }
        let node = self.cluster.node(number)?;
        Ok(match self.sessions.entry(place) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(match words[1..] {
                [] => node.session()?,
                ["in", database] => {
                    let mut session = node.on(database).session()?;
                    session.exec("SET ha.replicate_ddl = off")?;
                    session
                }
                ["as", role] => {
                    let mut session = node.session()?;
                    session.exec(&format!("SET SESSION AUTHORIZATION {role}"))?;
                    session
                }
                _ => bail!("unknown place"),
            }),
        })
    }

    fn step(&mut self, header: &'static str, text: &str) -> Result<()> {
        let cluster = self.cluster;
        if let Some(wanted) = header.strip_prefix("all show ") {
            cluster.sync_all()?;
            return cluster.expect_all(text, wanted);
        }
        if header == "all agree" {
            cluster.sync_all()?;
            let wanted = sql::show(&cluster.node(1)?.rows(text)?);
            return cluster.node(2)?.expect(text, &wanted);
        }
        let Some((place, words)) = header.split_once(" refuses ") else {
            return self.session(header)?.exec(text);
        };
        let error = self.session(place)?.exec(text).err().context("it succeeded")?;
        let error = sql::server_error(&error).context("no answer of the server")?;
        ensure!(
            error.sqlstate == "0A000" && error.full_text().contains(words),
            "{error}"
        );
        Ok(())
    }
}

fn results(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).with("allow_in_place_tablespaces", "on");
    let cluster = three(stage, plan, "SELECT")?;
    let mut script = Script {
        cluster: &cluster,
        sessions: BTreeMap::new(),
        last_node: 1,
    };
    let steps = include_str!("results.sql").split("\n-- ").skip(1);
    for (header, text) in steps.filter_map(|step| step.split_once('\n')) {
        let text = text.replace(":database", &cluster.database);
        script
            .step(header, &text)
            .with_context(|| format!("{header}: {text}"))?;
    }
    for session in script.sessions.values_mut() {
        session.exec("DISCARD TEMP")?;
    }
    all_equal(&cluster)
}

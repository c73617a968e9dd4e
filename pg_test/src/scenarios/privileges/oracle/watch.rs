//! The oracle's servers: two nodes and a plain server, whose logs are divided among the steps.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};

use super::lists::{Cell, Script};
use super::verdict::{Kind, Report, Step};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::sql::{self, ServerError, Session};
use crate::runner::scenario::Stage;
use crate::scenarios::privileges::probes::{STOPPED, log_in};
use crate::scenarios::privileges::sightings::{Sighting, catch_up};

pub(super) struct Watch<'a> {
    pub(super) stage: &'a Stage,
    pub(super) cluster: &'a Cluster,
    pub(super) plain: &'a Node,
    pub(super) cells: &'a [Cell],
    pub(super) is_joined: bool,
    pub(super) steps: Vec<Step>,
    pub(super) report: Report,
    /// How far each server's log is read, by its port.
    positions: BTreeMap<u16, u64>,
    quarantined: BTreeSet<sql::Row>,
}

/// Runs each cell's script in new sessions, which have folded no expression yet. Returns the errors.
fn run_scripts<'a>(
    node: &Node,
    cells: &'a [Cell],
    script: &dyn Fn(&Cell) -> Script,
) -> Result<Vec<(&'a Cell, ServerError)>> {
    let (mut sessions, mut errors) = (BTreeMap::<_, Session>::new(), Vec::new());
    for cell in cells {
        for (role, statement) in script(cell) {
            let session = match sessions.entry(role) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(log_in(node, role)?),
            };
            if let Err(error) = session.exec(&statement) {
                errors.push((cell, sql::server_error(&error).ok_or(error)?));
                sessions.remove(role);
                break;
            }
        }
    }
    Ok(errors)
}

impl<'a> Watch<'a> {
    pub(super) fn new(stage: &'a Stage, cluster: &'a Cluster, plain: &'a Node, cells: &'a [Cell]) -> Self {
        Watch {
            stage,
            cluster,
            plain,
            cells,
            is_joined: false,
            steps: Vec::new(),
            report: Report::default(),
            positions: BTreeMap::new(),
            quarantined: BTreeSet::new(),
        }
    }

    /// A step in which the plain server and these nodes run the same scripts.
    pub(super) fn compare(
        &mut self,
        name: &str,
        kind: Kind,
        nodes: &[usize],
        script: impl Fn(&Cell) -> Script,
    ) -> Result<()> {
        self.run_on_plain(name, &script)?;
        nodes
            .iter()
            .try_for_each(|number| self.run(name, *number, &script))?;
        self.end_replicated(name, kind)
    }

    pub(super) fn run_on_plain(&self, name: &str, script: impl Fn(&Cell) -> Script) -> Result<()> {
        match run_scripts(self.plain, self.cells, &script)?.first() {
            Some((cell, error)) => {
                anyhow::bail!("{name} fails on the plain server for {}: {error}", cell.label(""))
            }
            None => Ok(()),
        }
    }

    /// Runs scripts on a node, as a part of a step.
    pub(super) fn run(&mut self, name: &str, number: usize, script: impl Fn(&Cell) -> Script) -> Result<()> {
        for (cell, error) in run_scripts(self.cluster.node(number)?, self.cells, &script)? {
            if !(cell.is_mixed() && error.sqlstate == "42501") {
                self.add_error(
                    name,
                    cell,
                    &format!("fails with {}: {}", error.sqlstate, error.message),
                );
            }
        }
        Ok(())
    }

    pub(super) fn add_error(&mut self, step: &str, cell: &Cell, error: &str) {
        self.report
            .add(&error.replace(&cell.schema, "cell"), step, &cell.label("any"));
    }

    /// Ends a step when both nodes have applied it.
    pub(super) fn end_replicated(&mut self, name: &str, kind: Kind) -> Result<()> {
        let caught_up = if self.is_joined {
            catch_up(self.cluster)
        } else {
            Ok(())
        };
        self.end(name, kind)?;
        caught_up.with_context(|| name.to_owned())?;
        let query =
            "SELECT split_part(relation, '.', 1), message FROM ha.exceptions WHERE message IS NOT NULL";
        for node in &self.cluster.nodes {
            for row in node.rows(query)? {
                let [Some(schema), Some(message)] = row.as_slice() else {
                    continue;
                };
                if self.quarantined.insert(row.clone()) {
                    let fault = format!("is quarantined: {message}");
                    match self.cells.iter().find(|cell| cell.schema == *schema) {
                        Some(cell) => self.add_error(name, cell, &fault),
                        None => self.report.add(&fault, name, ""),
                    }
                }
            }
        }
        Ok(())
    }

    /// Ends a step, which gets all that the servers have logged since the previous one.
    pub(super) fn end(&mut self, name: &str, kind: Kind) -> Result<()> {
        let mut log = String::new();
        for node in &self.cluster.nodes {
            log.push_str(&self.read_on(node)?);
        }
        let on_plain = Sighting::all_in(&self.read_on(self.plain)?);
        self.add_step(name, kind, &log, on_plain);
        Ok(())
    }

    pub(super) fn add_step(&mut self, name: &str, kind: Kind, log: &str, on_plain: BTreeSet<Sighting>) {
        // The last defence must never be needed.
        for line in log.lines().filter(|line| line.contains(STOPPED)) {
            let message = line.split_once("cannot call").map_or(line, |(_, rest)| rest);
            let message: String = message
                .chars()
                .filter(|it| !it.is_ascii_digit())
                .take(100)
                .collect();
            self.report
                .add(&format!("a safeguard says: cannot call{message}"), name, "");
        }
        self.steps.push(Step {
            name: name.to_owned(),
            kind,
            is_joined: self.is_joined,
            sightings: Sighting::all_in(log),
            on_plain,
        });
    }

    /// The whole lines that are new in a server's log.
    pub(super) fn read_on(&mut self, node: &Node) -> Result<String> {
        let position = self.positions.entry(node.port).or_default();
        let mut log = node.log_since(*position)?;
        log.truncate(log.rfind('\n').map_or(0, |end| end + 1));
        *position += log.len() as u64;
        Ok(log)
    }
}

//! A spec of PostgreSQL's isolation suite, as schedules of steps.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

/// Ends every session's schedule, since a transaction that stays open would keep the token.
const RELEASE: &str = "ROLLBACK; SELECT pg_advisory_unlock_all()";

#[derive(Clone)]
pub(super) struct Step {
    pub(super) session: usize,
    pub(super) sql: String,
}

#[derive(Default)]
pub(super) struct Spec {
    pub(super) setup: Vec<String>,
    pub(super) teardown: String,
    pub(super) sessions: usize,
    /// Each is the names of its steps.
    pub(super) permutations: Vec<String>,
    steps: HashMap<String, Step>,
    session_setups: Vec<Step>,
    session_teardowns: Vec<Step>,
}

/// Takes the next word, quoted name or block of SQL.
fn token<'a>(text: &mut &'a str) -> Option<&'a str> {
    loop {
        let rest = text.trim_start();
        let first = rest.chars().next()?;
        let (token, rest) = match first {
            '#' => rest.split_once('\n')?,
            '{' => rest[1..].split_once('}')?,
            '"' => rest[1..].split_once('"')?,
            _ => rest.split_at(rest.find(|c: char| c.is_whitespace() || c == '{')?),
        };
        *text = rest;
        if first != '#' {
            return Some(token.trim());
        }
    }
}

impl Spec {
    pub(super) fn empty(sessions: usize) -> Spec {
        Spec {
            sessions,
            ..Spec::default()
        }
    }

    pub(super) fn read(suite: &Path, name: &str) -> Result<Spec> {
        let text = fs::read_to_string(suite.join(format!("specs/{name}.spec")))?;
        let (mut spec, mut text) = (Spec::default(), text.as_str());
        while let Some(keyword) = token(&mut text).filter(|word| *word != "permutation") {
            let mut next = || token(&mut text).map(str::to_owned).context("the spec ends early");
            match (keyword, next()?, spec.sessions.checked_sub(1)) {
                ("session", ..) => spec.sessions += 1,
                ("setup", sql, None) => spec.setup.push(sql),
                ("teardown", sql, None) => spec.teardown = sql,
                ("setup", sql, Some(session)) => spec.session_setups.push(Step { session, sql }),
                ("teardown", sql, Some(session)) => spec.session_teardowns.push(Step { session, sql }),
                ("step", name, Some(session)) => {
                    _ = spec.steps.insert(
                        name,
                        Step {
                            session,
                            sql: next()?,
                        },
                    )
                }
                _ => bail!("unknown keyword {keyword:?}"),
            }
        }
        // A spec that lists no permutations stands for all, which its expected output has.
        spec.permutations = fs::read_to_string(suite.join(format!("expected/{name}.out")))?
            .lines()
            .filter_map(|line| Some(line.strip_prefix("starting permutation: ")?.to_owned()))
            .collect();
        ensure!(!spec.permutations.is_empty(), "the spec has no permutations");
        Ok(spec)
    }

    /// A permutation's steps, between the setups and teardowns of the sessions.
    pub(super) fn schedule(&self, permutation: &str) -> Result<Vec<Step>> {
        let mut steps = self.session_setups.clone();
        for name in permutation.split_whitespace() {
            steps.push(
                self.steps
                    .get(name)
                    .with_context(|| format!("no step {name}"))?
                    .clone(),
            );
        }
        steps.extend_from_slice(&self.session_teardowns);
        steps.extend((0..self.sessions).map(|session| Step {
            session,
            sql: RELEASE.to_owned(),
        }));
        Ok(steps)
    }
}

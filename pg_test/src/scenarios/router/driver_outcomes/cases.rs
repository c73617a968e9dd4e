//! The cases of the oracles: drivers by patterns by requests by moments.
//!
//! A first run of each pattern records its requests, its value and its rows. Then one client for each [`Moment`] of each
//! request runs the pattern [`RUNS`] times, and is held at that request of its first run.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use testkit::drivers::Driver;

use super::clients::{self, Client, Programs, Run, Seen};
use super::relay::{Moment, Request};
use crate::harness::node::Node;
use crate::harness::wait;

/// The later runs show whether the same pool answers.
pub(super) const RUNS: usize = 3;
/// So many clients move at once.
pub(super) const BATCH: usize = 32;
/// After this time the router has ended the implicit transaction of a client that has prepared a statement without a Sync.
const PREPARE_TIME: Duration = Duration::from_millis(400);
/// A loader has cases for its first requests only. At least 50 of its 55 rows follow those.
const LOADER_REQUESTS: usize = 6;

/// Whether the pattern skips each row that fails, commits, and returns the number of the others.
pub(super) fn is_loader(pattern: &str) -> bool {
    pattern.starts_with("skip_rows")
}

/// What a pattern does without a fault.
pub(super) struct Recording {
    requests: Vec<Request>,
    /// How many of them open the pool.
    opening: usize,
    pub(super) run: Run,
}

/// A client that stands at a moment of one request of its pattern.
pub(super) struct Case {
    pub(super) client: Client,
    pub(super) recording: Arc<Recording>,
    /// Counted from 1, after those that open the pool.
    request: usize,
    pub(super) moment: Moment,
    /// Its rows were stored before that request.
    pub(super) has_committed: bool,
}

impl Case {
    pub(super) fn pattern(&self) -> String {
        format!("{}/{}", self.client.driver, self.client.pattern)
    }

    pub(super) fn place(&self) -> String {
        format!("{} {}", self.request, self.moment.name())
    }

    pub(super) fn describe(&self, runs: &[Run]) -> String {
        let request = &self.recording.requests[self.recording.opening + self.request - 1];
        let mut text = format!(
            "{} {} ({} {}):",
            self.pattern(),
            self.place(),
            request.tags,
            request.text
        );
        for run in runs {
            _ = write!(text, " {:?} with {} rows;", run.seen, run.stored.ids.len());
        }
        text + &self.client.tap.disconnection().unwrap_or_default()
    }
}

/// The patterns that `PG_HA_DRIVERS` names, as in `jdbc,pgx/ping,/lock`. Without it, all.
pub(super) struct Selection(Option<Vec<(String, String)>>);

impl Selection {
    pub(super) fn from_environment() -> Selection {
        let Ok(list) = std::env::var("PG_HA_DRIVERS") else {
            return Selection(None);
        };
        let items = list
            .split(',')
            .map(|item| item.split_once('/').unwrap_or((item, "")));
        Selection(Some(
            items
                .map(|(driver, pattern)| (driver.to_owned(), pattern.to_owned()))
                .collect(),
        ))
    }

    pub(super) fn is_partial(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn drivers(&self) -> Vec<Driver> {
        Vec::from_iter(
            Driver::ALL
                .into_iter()
                .filter(|driver| self.has_driver(driver.name)),
        )
    }

    fn has_driver(&self, name: &str) -> bool {
        let Some(items) = &self.0 else { return true };
        items
            .iter()
            .any(|(driver, _)| ["", name].contains(&driver.as_str()))
    }

    fn has_pattern(&self, driver_name: &str, name: &str) -> bool {
        let Some(items) = &self.0 else { return true };
        items.iter().any(|(driver, pattern)| {
            ["", driver_name].contains(&driver.as_str()) && ["", name].contains(&pattern.as_str())
        })
    }

    pub(super) fn has_line(&self, line: &str) -> bool {
        let pattern = line.split_once(':').and_then(|(name, _)| name.split_once('/'));
        pattern.is_some_and(|(driver, pattern)| self.has_pattern(driver, pattern))
    }
}

/// Each client has several sockets in this process. Call it before the servers start, which inherit the limit.
pub(super) fn allow_many_files() -> Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, most, most)?)
}

/// Returns the cases for these moments, each held at its request. `entry` is the server whose router admits the clients.
pub(super) fn prepare(
    programs: &mut Programs,
    selection: &Selection,
    moments: &[Moment],
    primary: &Node,
    entry: &Node,
) -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    for (recorded, recording) in record(programs, selection, primary, entry)? {
        let most = if is_loader(&recorded.pattern) {
            LOADER_REQUESTS
        } else {
            usize::MAX
        };
        for (request, sent) in (1..=most).zip(&recording.requests[recording.opening..]) {
            // A block has its backend.
            for &moment in moments
                .iter()
                .filter(|moment| !(sent.is_in_block && Moment::OF_WAIT.contains(moment)))
            {
                let suffix = format!("{request}_{}", moment.name());
                cases.push(Case {
                    client: programs.client(recorded.driver, &recorded.pattern, &suffix),
                    recording: Arc::clone(&recording),
                    request,
                    moment,
                    has_committed: false,
                });
            }
        }
    }
    clients::create_roles(
        &Vec::from_iter(cases.iter().map(|case| &case.client)),
        primary,
        entry,
    )?;
    hold_at_requests(programs, &cases)?;
    wait::let_run(PREPARE_TIME)?;
    let writers = primary.rows("SELECT DISTINCT client FROM orders")?.concat();
    for case in &mut cases {
        case.has_committed = writers.iter().flatten().any(|role| *role == case.client.role);
    }
    Ok(cases)
}

/// Runs each pattern without a fault.
fn record(
    programs: &mut Programs,
    selection: &Selection,
    primary: &Node,
    entry: &Node,
) -> Result<Vec<(Client, Arc<Recording>)>> {
    // One client only opens its pool. What that sends is left out.
    let mut pairs = Vec::new();
    for driver in selection.drivers() {
        for pattern in programs.patterns(driver.name) {
            if selection.has_pattern(driver.name, pattern) {
                pairs
                    .push(["opened", "recorded"].map(|suffix| programs.client(driver.name, pattern, suffix)));
            }
        }
    }
    ensure!(!pairs.is_empty(), "no pattern is selected");
    clients::create_roles(&Vec::from_iter(pairs.iter().flatten()), primary, entry)?;
    for batch in pairs.chunks(BATCH / 2) {
        for [opened, recorded] in batch {
            programs.launch(opened, 0)?;
            programs.launch(recorded, 1)?;
        }
        programs.await_ends(&Vec::from_iter(batch.iter().flatten()))?;
    }

    let runs = programs.runs(primary)?;
    let mut recordings = Vec::new();
    for [opened, recorded] in pairs {
        let requests = recorded.tap.requests();
        let opening = opened.tap.requests().len();
        let run = match runs.get(&recorded.role).map(Vec::as_slice) {
            Some([run]) if matches!(run.seen, Seen::Value(_)) && requests.len() > opening => run.clone(),
            other => bail!(
                "without a fault, {} has sent {requests:?}, with the result {other:?}",
                recorded.role
            ),
        };
        recordings.push((
            recorded,
            Arc::new(Recording {
                requests,
                opening,
                run,
            }),
        ));
    }
    Ok(recordings)
}

/// Starts the clients, and lets each run up to its request.
fn hold_at_requests(programs: &mut Programs, cases: &[Case]) -> Result<()> {
    for batch in cases.chunks(BATCH) {
        for case in batch {
            case.client.tap.hold(case.recording.opening + case.request);
            programs.launch(&case.client, RUNS)?;
        }
        let clients: Vec<&Client> = batch.iter().map(|case| &case.client).collect();
        programs.await_each(&clients, "has come to its request", |client| client.tap.is_held())?;
    }
    for case in cases {
        let recorded = &case.recording.requests[..case.recording.opening + case.request];
        let requests = case.client.tap.requests();
        ensure!(
            tags(&requests) == tags(recorded),
            "{} has sent {requests:?}, unlike its recording: {recorded:?}",
            case.client.role
        );
    }
    Ok(())
}

fn tags(requests: &[Request]) -> Vec<&str> {
    requests.iter().map(|request| request.tags.as_str()).collect()
}

//! The runner: runs scenarios in parallel, up to the job limit, and then repeats those that failed, one at a time.

mod history;
pub(crate) mod report;
pub(crate) mod results;
pub(crate) mod scenario;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use testkit::results::Outcome;

use crate::harness::install::Install;
use crate::harness::{cleanup, wrong_rows};
use crate::runner::history::History;
use crate::runner::results::{Ending, Recorder, Totals};
use crate::runner::scenario::{Scenario, Stage};

/// More failures than this have a common cause, and repeating them would only take time.
const MOST_REPEATS: usize = 10;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Options {
    pub(crate) seed: u64,
    pub(crate) long: bool,
    pub(crate) jobs: usize,
    /// No scenario starts after it, nor one that is known to last beyond it.
    pub(crate) deadline: Option<Instant>,
}

/// Scenarios that share the job slots.
struct Batch<'a> {
    install: &'a Arc<Install>,
    options: Options,
    history: &'a History,
    recorder: &'a Recorder,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Scenario>,
    /// Each with the end of its time limit.
    running: Vec<(Scenario, Instant)>,
    ended: Vec<(Scenario, Outcome)>,
}

pub(crate) fn run(
    install: &Arc<Install>,
    mut scenarios: Vec<Scenario>,
    options: Options,
    recorder: &Recorder,
) -> Totals {
    let history = History::of(recorder.earlier_attempts().iter());
    history.sort(&mut scenarios);
    if options.long {
        history.sort_by_attempts(&mut scenarios);
    }
    let batch = |waiting, options| {
        let queue = Queue {
            waiting,
            ..Queue::default()
        };
        let batch = Batch {
            install,
            options,
            history: &history,
            recorder,
            queue: Mutex::new(queue),
            changed: Condvar::new(),
        };
        batch.run()
    };
    let first = batch(scenarios, options);
    let failed = first.iter().filter(|(_, outcome)| *outcome == Outcome::Failed);
    let mut failed: Vec<Scenario> = failed.map(|(scenario, _)| *scenario).collect();
    failed.retain(|scenario| scenario.has_second_attempt);
    let mut repeats = Vec::new();
    if (1..=MOST_REPEATS).contains(&failed.len()) && !cleanup::interrupted() {
        results::announce_repeats(failed.len());
        let alone = Options {
            jobs: 1,
            deadline: None,
            ..options
        };
        repeats = batch(failed, alone);
    }
    Totals::of(&first, &repeats)
}

impl Batch<'_> {
    fn run(&self) -> Vec<(Scenario, Outcome)> {
        thread::scope(|scope| {
            for _ in 0..self.options.jobs {
                scope.spawn(|| self.work());
            }
            scope.spawn(|| self.enforce_time_limits());
        });
        std::mem::take(&mut self.queue().ended)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self) {
        while let Some((scenario, limit)) = self.next() {
            let started = Instant::now();
            let directories =
                [&self.install.base, &self.install.on_disk].map(|base| base.join(scenario.name));
            for directory in &directories {
                // Those of an earlier attempt.
                let _absent = std::fs::rename(directory, directory.with_extension("failed"));
            }
            let mut ending = run_scenario(&scenario, self.install, self.options);
            if ending.outcome == Outcome::Passed {
                for directory in directories {
                    cleanup::release(&cleanup::Resource::Directory(directory), self.install.keep);
                }
            } else if Instant::now() > limit {
                ending
                    .text
                    .insert_str(0, "its servers were killed at its time limit\n");
            }
            let mut queue = self.queue();
            queue.running.retain(|(other, _)| other.name != scenario.name);
            // After an interruption a failure says nothing about the product.
            if !cleanup::interrupted() {
                // Under the lock, so that the lines of different scenarios never mix.
                self.recorder
                    .report(&scenario, &ending, started.elapsed(), self.options);
                queue.ended.push((scenario, ending.outcome));
            }
            drop(queue);
            self.changed.notify_all();
        }
    }

    /// Starts the first waiting scenario for which there are job slots. None when no more will start.
    fn next(&self) -> Option<(Scenario, Instant)> {
        let slots = |scenario: &Scenario| scenario.weight.min(self.options.jobs);
        let mut queue = self.queue();
        loop {
            self.drop_what_cannot_start(&mut queue);
            if queue.waiting.is_empty() {
                self.changed.notify_all();
                return None;
            }
            let used: usize = queue.running.iter().map(|(scenario, _)| slots(scenario)).sum();
            let fits = |scenario| used + slots(scenario) <= self.options.jobs;
            if let Some(at) = queue.waiting.iter().position(fits) {
                let scenario = queue.waiting.remove(at);
                let limit = Instant::now() + self.history.time_limit(&scenario, self.options.long);
                queue.running.push((scenario, limit));
                return Some((scenario, limit));
            }
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn drop_what_cannot_start(&self, queue: &mut Queue) {
        if cleanup::interrupted() {
            queue.waiting.clear();
        }
        let Some(deadline) = self.options.deadline else {
            return;
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let fits = |scenario: &Scenario| self.history.fits(scenario, left);
        if queue.running.is_empty() && queue.ended.is_empty() && !queue.waiting.iter().any(fits) {
            // Every run gets one scenario further, however little time it has.
            queue.waiting.truncate(1);
        } else {
            queue.waiting.retain(fits);
        }
    }

    /// Kills the servers of a scenario that hangs, so that its call returns.
    fn enforce_time_limits(&self) {
        let mut queue = self.queue();
        while !(queue.running.is_empty() && queue.waiting.is_empty()) {
            for (scenario, _) in queue.running.iter().filter(|(_, limit)| Instant::now() > *limit) {
                cleanup::end_processes_of(scenario.name);
            }
            let waited = self.changed.wait_timeout(queue, Duration::from_secs(1));
            (queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }
}

fn run_scenario(scenario: &Scenario, install: &Arc<Install>, options: Options) -> Ending {
    let ending = |outcome, text: &str, servers| Ending {
        outcome,
        text: text.to_owned(),
        servers,
    };
    if let Some(reason) = scenario.needs.iter().find_map(|need| need.missing(install)) {
        return ending(Outcome::Skipped, reason, String::new());
    }
    if !scenario.stock && !install.has_extension {
        let reason = "pg_ha is not installed there: set PG_HA_INSTALL to a server that has it";
        return ending(Outcome::Failed, reason, String::new());
    }
    let install = match scenario.user.map(|user| install.run_by(user)) {
        None => Arc::clone(install),
        Some(Ok(install)) => Arc::new(install),
        Some(Err(error)) => return ending(Outcome::Failed, &format!("{error:#}"), String::new()),
    };
    let stage = Stage::new(scenario, &install, options.seed, options.long);
    let reason = match catch_unwind(AssertUnwindSafe(|| (scenario.run)(&stage))) {
        Ok(Ok(())) => return ending(Outcome::Passed, &stage.take_measured().join("\n"), String::new()),
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => "the scenario itself panicked (see above)".to_owned(),
    };
    let outcome = if reason.contains(wrong_rows::MARK) {
        Outcome::WrongRows
    } else {
        Outcome::Failed
    };
    ending(outcome, &reason, stage.describe())
}

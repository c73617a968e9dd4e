//! The governor: chooses the number of writers by measuring.
//!
//! More writers are slower if the cores are busy, if all transactions change one row, or if conflicts keep stopping
//! the runs. None of that is predicted. While there is a backlog, the governor now and then tries twice or half as many
//! for a moment, and keeps the faster number. One writer is the applier alone.

use std::time::Duration;

/// The uninterrupted work that makes one measurement. A shorter backlog never starts a writer.
const SAMPLE: Duration = Duration::from_millis(50);

/// The samples between two trials that changed nothing. The number doubles with each.
const MIN_PAUSE: u32 = 4;
const MAX_PAUSE: u32 = 64;

/// More writers must be this much faster, since they take more processor time.
const MIN_GAIN: f64 = 1.1;

/// The applier attends to nothing else during a run, but each end of a run leaves writers idle.
const RUN_TIME: Duration = Duration::from_millis(20);

/// The most transactions of a run.
pub const MAX_RUN: usize = 1024;

/// The state of one stream's choice.
#[derive(Debug)]
pub struct Governor {
    /// The best known number, and its bytes per second.
    chosen: usize,
    rate: Option<f64>,
    trial: Option<usize>,
    tries_more: bool,
    pause: u32,
    samples_since_trial: u32,
    bytes: usize,
    time: Duration,
}

impl Default for Governor {
    fn default() -> Governor {
        Governor {
            chosen: 1,
            rate: None,
            trial: None,
            tries_more: true,
            pause: 0,
            samples_since_trial: 0,
            bytes: 0,
            time: Duration::ZERO,
        }
    }
}

impl Governor {
    /// The number of writers to use now.
    pub fn writers(&self) -> usize {
        self.trial.unwrap_or(self.chosen)
    }

    /// Discards the current sample, because the queue was empty or the writers were not ready.
    pub fn interrupt(&mut self) {
        (self.bytes, self.time) = (0, Duration::ZERO);
    }

    /// Records that so much of the stream was applied in this time. `limit` is the most writers that can be had.
    pub fn record(&mut self, bytes: usize, time: Duration, limit: usize) {
        if self.writers() > limit {
            *self = Governor::default();
        }
        self.bytes += bytes;
        self.time += time;
        if self.time < SAMPLE {
            return;
        }
        let rate = self.bytes as f64 / self.time.as_secs_f64();
        self.interrupt();
        let known = self.rate.unwrap_or(rate);
        match self.trial.take() {
            None => {
                self.rate = Some(f64::midpoint(known, rate));
                self.samples_since_trial = self.samples_since_trial.saturating_add(1);
            }
            Some(tried) if rate >= known * if tried > self.chosen { MIN_GAIN } else { 1.0 } => {
                (self.chosen, self.rate) = (tried, Some(rate));
                // It goes on in this direction at once, if it can.
                self.pause = if self.neighbour(limit).is_some() {
                    0
                } else {
                    MIN_PAUSE
                };
            }
            Some(_) => {
                self.tries_more = !self.tries_more;
                self.pause = (2 * self.pause).clamp(MIN_PAUSE, MAX_PAUSE);
            }
        }
        if self.samples_since_trial >= self.pause {
            self.tries_more ^= self.neighbour(limit).is_none();
            (self.trial, self.samples_since_trial) = (self.neighbour(limit), 0);
        }
    }

    fn neighbour(&self, limit: usize) -> Option<usize> {
        let next = match self.tries_more {
            true => limit.min(2 * self.chosen),
            false => self.chosen.div_ceil(2),
        };
        (next != self.chosen).then_some(next)
    }
}

/// The most transactions of the next run, if the last one committed so many in this time.
pub fn next_run_length(committed: usize, time: Duration) -> usize {
    let factor = RUN_TIME.div_duration_f64(time).min(4.0);
    MAX_RUN.min((committed as f64 * factor) as usize)
}

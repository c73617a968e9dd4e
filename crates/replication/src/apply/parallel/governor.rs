//! The governor: chooses the number of writers by measuring.
//!
//! More writers are slower if the cores are busy, if all transactions change one row, or if conflicts keep stopping
//! the runs. None of that is predicted. While there is a backlog, the governor now and then tries twice or half as many
//! for a moment, and keeps the faster number. One writer is the applier alone.

use std::time::Duration;

/// The uninterrupted work that makes one measurement.
const SAMPLE: Duration = Duration::from_millis(50);

/// The samples before the first trial, and between two that changed nothing. The number grows with each.
const MIN_PAUSE: u32 = 4;
const MAX_PAUSE: u32 = 64;

/// More writers must be this much faster, since they take more processor time.
const MIN_GAIN: f64 = 1.1;

/// A trial of more writers that reaches less than this share of the known rate is repeated less often.
const CLEAR_LOSS: f64 = 0.75;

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
    is_warming_up: bool,
}

impl Default for Governor {
    fn default() -> Governor {
        Governor {
            chosen: 1,
            rate: None,
            trial: None,
            tries_more: true,
            pause: MIN_PAUSE,
            samples_since_trial: 0,
            bytes: 0,
            time: Duration::ZERO,
            is_warming_up: false,
        }
    }
}

impl Governor {
    /// The number of writers to use now.
    pub fn writers(&self) -> usize {
        self.trial.unwrap_or(self.chosen)
    }

    /// Discards the current sample, because the queue was empty.
    pub fn interrupt(&mut self) {
        (self.bytes, self.time) = (0, Duration::ZERO);
    }

    /// Discards the current sample and the next record: a new writer spends its first run on filling its caches.
    pub fn warm_up(&mut self) {
        self.interrupt();
        self.is_warming_up = true;
    }

    /// Records that so much of the stream was applied in this time. `limit` is the most writers that can be had.
    pub fn record(&mut self, bytes: usize, time: Duration, limit: usize) {
        if self.writers() > limit {
            *self = Governor::default();
        }
        if std::mem::take(&mut self.is_warming_up) {
            return;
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
            Some(tried) => {
                let is_clear = tried > self.chosen && rate < known * CLEAR_LOSS;
                let growth = if is_clear { 8 } else { 2 };
                self.tries_more = !self.tries_more;
                self.pause = (growth * self.pause).clamp(MIN_PAUSE, MAX_PAUSE);
            }
        }
        if self.samples_since_trial >= self.pause {
            self.tries_more ^= self.neighbour(limit).is_none();
            (self.trial, self.samples_since_trial) = (self.neighbour(limit), 0);
        }
    }

    fn neighbour(&self, limit: usize) -> Option<usize> {
        let next = if self.tries_more {
            limit.min(2 * self.chosen)
        } else {
            self.chosen.div_ceil(2)
        };
        (next != self.chosen).then_some(next)
    }
}

/// The most transactions of the next run, if the last one committed so many in this time.
pub fn next_run_length(committed: usize, time: Duration) -> usize {
    let factor = RUN_TIME.div_duration_f64(time).min(4.0);
    MAX_RUN.min((committed as f64 * factor) as usize)
}

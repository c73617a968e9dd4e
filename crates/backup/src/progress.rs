//! Progress reports: lines on standard error for a person, or messages on standard output for the backup worker.

use std::cell::Cell;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use pg_ha_backup_policy::job::Message;

pub(crate) struct Progress {
    for_worker: bool,
    last: Cell<Instant>,
}

/// Writes a message for the backup worker. If the worker is gone, a signal ends this program.
pub(crate) fn send(message: &Message) {
    let line = serde_json::to_string(message).unwrap_or_default() + "\n";
    let _worker_gone = std::io::stdout().write_all(line.as_bytes());
}

/// A size for a person.
pub(crate) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1 << 20))
}

impl Progress {
    pub(crate) fn new(for_worker: bool) -> Progress {
        Progress {
            for_worker,
            last: Cell::new(Instant::now()),
        }
    }

    /// Reports that a step begins.
    pub(crate) fn step(&self, text: &str) {
        self.last.set(Instant::now());
        if self.for_worker {
            send(&Message::Progress(text.to_owned()));
        } else {
            eprintln!("{text}");
        }
    }

    /// Reports how far a step is, unless the last report is recent.
    pub(crate) fn update(&self, text: impl FnOnce() -> String) {
        let seconds = if std::io::stderr().is_terminal() { 2 } else { 5 };
        if self.last.get().elapsed() >= Duration::from_secs(seconds) {
            self.step(&text());
        }
    }
}

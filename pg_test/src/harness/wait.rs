//! Waiting for conditions, and the only place where anything sleeps.
//!
//! A scenario never guesses how long something takes: it says what must become true and by when. When it does
//! not, the error says what was waited for and what was seen last; the runner adds the status rows and the last
//! log lines of every node, taken at that moment.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::harness::cleanup;
use crate::harness::sql::{self, SessionCacheGuard};

/// Long enough for a busy two-core machine; a test that waits this long has failed, it is not slow.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

const POLLING_INTERVAL: Duration = Duration::from_millis(20);
/// The interval after a probe failed: each connection attempt costs a starting server a process.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) enum Probe<T> {
    Ready(T),
    /// The state that was observed instead.
    NotYet(String),
}

impl Probe<()> {
    pub(crate) fn when(condition: bool, seen: impl Into<String>) -> Self {
        if condition {
            Probe::Ready(())
        } else {
            Probe::NotYet(seen.into())
        }
    }
}

/// The polling interval for short-lived states.
const SHORT_INTERVAL: Duration = Duration::from_millis(1);

/// Like `until`, for a short-lived state.
pub(crate) fn until_fast<T>(
    what: &str,
    limit: Duration,
    probe: impl FnMut() -> Result<Probe<T>>,
) -> Result<T> {
    poll(what, limit, SHORT_INTERVAL, probe)
}

/// Polls until the probe is ready. An error from the probe counts as "not yet" (servers restart under test) and
/// is what was seen last.
pub(crate) fn until<T>(what: &str, limit: Duration, probe: impl FnMut() -> Result<Probe<T>>) -> Result<T> {
    poll(what, limit, POLLING_INTERVAL, probe)
}

/// Like `until`, with another polling interval.
pub(crate) fn poll<T>(
    what: &str,
    limit: Duration,
    interval: Duration,
    mut probe: impl FnMut() -> Result<Probe<T>>,
) -> Result<T> {
    let (started, limit) = (Instant::now(), testkit::slowed(limit));
    let _session_cache = SessionCacheGuard::new();
    loop {
        let mut pausing = interval;
        let seen = match probe() {
            Ok(Probe::Ready(value)) => return Ok(value),
            Ok(Probe::NotYet(seen)) => seen,
            Err(error) if is_permanent(&error) => {
                return Err(error.context(format!("while waiting until {what}")));
            }
            Err(error) => {
                pausing = interval.max(RECONNECT_INTERVAL.min(interval * 10));
                format!("an error: {error:#}")
            }
        };
        if cleanup::interrupted() {
            bail!("interrupted while waiting until {what}");
        }
        if started.elapsed() >= limit {
            bail!(
                "waited {:.0} s until {what}; last seen: {seen}",
                limit.as_secs_f64()
            );
        }
        pause(testkit::slowed(pausing));
    }
}

/// A statement that is wrong in itself, or names what does not exist (class 42), will not come right by waiting.
fn is_permanent(error: &anyhow::Error) -> bool {
    sql::server_error(error).is_some_and(|server_error| server_error.sqlstate.starts_with("42"))
}

/// Something must stay true for a while: the opposite of `until`, for "this must not happen".
pub(crate) fn holds(what: &str, time: Duration, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let end = Instant::now() + time;
    let _session_cache = SessionCacheGuard::new();
    loop {
        if let Err(error) = check() {
            bail!(
                "this had to hold for {:.1} s: {what}; but: {error:#}",
                time.as_secs_f64()
            );
        }
        if cleanup::interrupted() {
            bail!("interrupted while checking that {what}");
        }
        if Instant::now() >= end {
            return Ok(());
        }
        pause(POLLING_INTERVAL);
    }
}

/// Lets load run on for a (random) time before the next fault. This is the length of an exposure, never a guess
/// about when something will be finished.
pub(crate) fn let_run(time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    while Instant::now() < end {
        if cleanup::interrupted() {
            bail!("interrupted");
        }
        pause(POLLING_INTERVAL.min(end.saturating_duration_since(Instant::now())));
    }
    Ok(())
}

/// For loops that retry.
pub(crate) fn pause(time: Duration) {
    std::thread::sleep(time);
}

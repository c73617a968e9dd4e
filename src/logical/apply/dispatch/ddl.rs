//! DDL in the dispatcher. A statement that fails stops the stream: later changes depend on it.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_replication::apply::quarantine::{self, ErrorClass};
use pg_ha_replication::protocol::codec::Logical;

use super::{ApplierError, Dispatcher};
use crate::logical::catalog::ddl_log::{self, END_MESSAGE, Entry, State};
use crate::logical::catalog::schema_mode;
use crate::logical::ddl::{bookkeeping, freezer, lost, replay, roles, skip, trial};
use crate::pg::error::{Report, sqlstate_text};
use crate::pg::{bgworker, latch, run_as};

/// The longest time between two looks at the DDL position.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time between two requests for DDL that has not arrived, in case a failover has lost it.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// The time that the stream gets between two waits for the table of a new index.
const INDEX_RETRY_INTERVAL: Duration = Duration::from_secs(3);

impl Dispatcher {
    /// See [`freezer::lock_on_standbys`].
    pub(super) fn lock_frozen_tables(&self) {
        if self.transaction.open.as_ref().is_some_and(|open| !open.skip) {
            freezer::lock_on_standbys();
        }
    }

    /// Handles a transactional message with an entry, or with the end of its attempt.
    pub(super) fn ddl(&mut self, logical: &Logical<'_>) -> Result<(), ApplierError> {
        let Some(open) = &self.transaction.open else {
            return Ok(());
        };
        trial::stop();
        if open.skip && (open.skipped.is_none() || logical.prefix == END_MESSAGE) {
            return Ok(());
        }
        if logical.prefix == END_MESSAGE {
            if self.transaction.has_ddl {
                bookkeeping::announce_position();
            }
            return bgworker::with_latest_snapshot(|| end_attempt(logical)).map_err(Into::into);
        }
        if logical.prefix == ddl_log::ROWS_MESSAGE {
            replay::receive_rows(logical.content);
            return Ok(());
        }
        let mut entry: Entry = serde_json::from_slice(logical.content).map_err(ApplierError::Message)?;
        trial::defer_slow_index(&mut entry);
        if open.skip {
            self.transaction.skipped_ddl.push(entry);
            return Ok(());
        }
        let subscribed = entry.runs_in(&self.stream.replication_sets);
        if subscribed {
            self.await_other_databases(&entry);
        }
        self.transaction.has_ddl = true;
        // DDL rejects tables that are open or have pending trigger events.
        self.tables.close();
        run_as::fire_deferred();
        let (is_skipped, hint) = (skip::is_skipped(&entry), skip::hint(&entry));
        let outcome = bgworker::catch_within(|| {
            let state = replay::replay(&entry, subscribed && !is_skipped)?;
            if subscribed && is_skipped && state.is_some() {
                skip::assign_sets(&entry)?;
            }
            Ok(state)
        });
        let error = match outcome {
            Ok(Ok(state)) => {
                if state == Some(State::Building) {
                    self.stream.index_due_at = Some(Instant::now());
                }
                return Ok(());
            }
            Ok(Err(error)) => error,
            Err(caught) if quarantine::classify(&sqlstate_text(caught.sqlstate)) == ErrorClass::Transient => {
                return Err(ApplierError::Raised(caught));
            }
            Err(caught) => Report::from(caught),
        };
        let error = hint.iter().fold(error, |error, hint| error.more_hint(hint));
        let context = format!("could not apply {} of node \"{}\"", entry.tag, entry.origin);
        let statement: String = entry.command.chars().take(200).collect();
        Err(ApplierError::Bookkeeping(
            error
                .prefixed(&context)
                .more_detail(&format!("The statement is: {statement}.")),
        ))
    }

    /// Waits for the entries of other databases that concern the same roles.
    fn await_other_databases(&self, entry: &Entry) {
        let (shared, after) = (self.stream.shared, entry.run().map_or(&[][..], |run| &run.after));
        let mut waited = false;
        while let Some(missing) = roles::missing(after) {
            shared.set_waiting(&format!("waiting for {missing}"));
            latch::wait(if std::mem::replace(&mut waited, true) {
                MAX_POLL_INTERVAL
            } else {
                Duration::from_millis(5)
            });
            if shared.receiver_pid.load(Acquire) == 0 {
                bgworker::exit(0);
            }
        }
        if waited {
            shared.set_action("streaming");
        }
    }

    /// Logs the entries of a transaction that `ha.sub_skip_lsn` names, so that later DDL can follow.
    pub(super) fn log_skipped_ddl(&mut self) -> Result<(), ApplierError> {
        let skipped = std::mem::take(&mut self.transaction.skipped_ddl);
        for entry in &skipped {
            replay::replay(entry, false).map_err(ApplierError::Bookkeeping)?;
        }
        Ok(())
    }

    /// Handles the end of an attempt that was rolled back, or the provider's DDL position. Between transactions.
    pub(super) fn ddl_notice(&mut self, logical: &Logical<'_>) -> Result<(), Report> {
        if logical.prefix == END_MESSAGE {
            trial::stop();
            return bgworker::read(|| end_attempt(logical));
        }
        if logical.prefix == ddl_log::TRIAL_MESSAGE {
            return trial::run(logical.content, &self.stream.replication_sets);
        }
        let position = String::from_utf8_lossy(logical.content).parse().unwrap_or(0);
        let mut pause = Duration::from_millis(1);
        let (mut waited, mut fetched_at) = (false, Instant::now());
        // The provider's next changes may need DDL that another subscription is about to bring.
        while bgworker::in_transaction(|| schema_mode::is_automatic() && ddl_log::position() < position)? {
            if pause == MAX_POLL_INTERVAL && !std::mem::replace(&mut waited, true) {
                self.stream
                    .shared
                    .set_waiting(&format!("waiting for DDL {position} of another node"));
            }
            if fetched_at.elapsed() >= FETCH_INTERVAL {
                lost::fetch(
                    self.stream.subscription_id,
                    &self.stream.replication_sets,
                    position,
                )?;
                fetched_at = Instant::now();
            }
            latch::wait(pause);
            pause = (pause * 5 / 4).min(MAX_POLL_INTERVAL);
            bgworker::handle_interrupts(0);
            if self.stream.shared.receiver_pid.load(Acquire) == 0 {
                bgworker::exit(0);
            }
        }
        if waited {
            self.stream.shared.set_action("streaming");
        }
        // The next entry would otherwise have to build the index, if another applier has only just logged it.
        self.stream.index_due_at = Some(Instant::now());
        self.begin_index()
    }

    /// Creates the index of a CREATE INDEX CONCURRENTLY that was logged but not run. Between transactions.
    pub(crate) fn begin_index(&mut self) -> Result<(), Report> {
        if self
            .stream
            .index_due_at
            .take_if(|due| *due <= Instant::now())
            .is_some()
            && !replay::begin_index()?
        {
            self.stream.index_due_at = Some(Instant::now() + INDEX_RETRY_INTERVAL);
        }
        Ok(())
    }

    /// The longest time until the next call of [`Self::begin_index`].
    pub(crate) fn index_interval(&self) -> Duration {
        self.stream
            .index_due_at
            .map_or(Duration::MAX, |_| INDEX_RETRY_INTERVAL)
    }
}

/// Ends the freeze of an attempt, and takes back its vote.
fn end_attempt(end: &Logical<'_>) -> Result<(), crate::pg::spi::Error> {
    let attempt = String::from_utf8_lossy(end.content);
    freezer::end(&attempt, end.lsn.0)?;
    if ddl_log::vote().holder.is_some_and(|holder| holder.id == attempt) {
        ddl_log::release_vote(&attempt)
    } else {
        Ok(())
    }
}

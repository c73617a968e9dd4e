//! Lost writes: counts the writes that have lost a conflict in this database, for the group's report.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_model::report::LostWrites;
use pg_ha_replication::conflict::LOST_WRITES;

use crate::pg::{bgworker, spi};
use crate::shmem::layout::Database;
use crate::shmem::{self, fence};

/// The tables that are listed, those with the most first.
const MAX_TABLES: usize = 3;
/// Between two counts while conflicts happen. The pause is also at least this multiple of a count's duration.
const INTERVAL: Duration = Duration::from_secs(5);
const PAUSE_FACTOR: u32 = 200;
/// Between two counts without new conflicts. A lost write counts for a day.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);

/// The supervisor's state for this task.
#[derive(Default)]
pub(super) struct LostWriteCounter {
    /// When the last count has ended, and how long it took.
    last: Option<(Instant, Duration)>,
    /// The appliers' conflicts at the last two counts. One may have been counted before its transaction had committed.
    conflicts: [u64; 2],
}

impl LostWriteCounter {
    pub(super) fn maintain(&mut self, database: &Database) {
        let subscriptions = database.subscriptions.iter();
        let conflicts: u64 = subscriptions.map(|entry| entry.conflicts.load(Relaxed)).sum();
        let is_due = self.last.is_none_or(|(at, took)| {
            let has_news = self.conflicts != [conflicts; 2];
            at.elapsed() >= (took * PAUSE_FACTOR).max(if has_news { INTERVAL } else { EXPIRY_INTERVAL })
        });
        let is_fenced = shmem::area().is_none_or(|area| fence::closed(&area.fence).is_some());
        if !is_due || is_fenced || database.subscription_count() == 0 {
            return;
        }
        let began = Instant::now();
        // After a failure the last result stays.
        if let Ok(tables) = bgworker::with_setting(c"lock_timeout", c"100ms", || bgworker::read(count)) {
            database.lost_writes.set(&tables);
            self.conflicts = [conflicts, self.conflicts[0]];
        }
        self.last = Some((Instant::now(), began.elapsed()));
    }
}

fn count() -> Result<Vec<LostWrites>, spi::Error> {
    // Planning the query costs more than asking this first.
    if spi::read("SELECT 1 FROM ha.conflicts LIMIT 1", &[], |_| Ok(()))?.is_empty() {
        return Ok(Vec::new());
    }
    let mut tables = spi::read(LOST_WRITES, &[], |row| {
        Ok(LostWrites {
            database: None,
            table: row.get(1)?,
            writes: row.get(2)?,
        })
    })?;
    tables.truncate(MAX_TABLES);
    Ok(tables)
}

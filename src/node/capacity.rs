//! The server's limits for replication, and how much of each is in use.

use pg_ha_join::request::Capacity;
use pgrx::JsonB;

use crate::pg::spi::{self, Error};
use crate::shmem::databases;

/// The background workers that the other replicated databases keep: a supervisor each, and two for each subscription.
pub(crate) fn workers_of_other_databases() -> usize {
    databases::others()
        .map(|database| 1 + 2 * database.subscription_count())
        .sum()
}

pub(crate) fn read() -> Result<Capacity, Error> {
    let workers = i32::try_from(workers_of_other_databases()).unwrap_or(i32::MAX);
    let found = spi::read_one(include_str!("capacity.sql"), &[workers.into()], |row| {
        row.get::<JsonB>(1)
    })?;
    serde_json::from_value(found.map(|JsonB(value)| value).unwrap_or_default()).map_err(|error| {
        Error::Content {
            table: "pg_settings",
            reason: error.to_string(),
        }
    })
}

/// The unused part of `max_worker_processes`. A process of an unknown type counts as a background worker.
pub(crate) fn free_background_workers() -> Result<usize, Error> {
    let free = spi::read_one(
        "SELECT pg_catalog.current_setting('max_worker_processes')::bigint - pg_catalog.count(*) \
           FROM pg_catalog.pg_stat_activity \
          WHERE backend_type NOT IN ('client backend', 'walsender', 'autovacuum launcher', 'autovacuum worker', \
                                     'background writer', 'checkpointer', 'walwriter', 'archiver', 'walsummarizer', \
                                     'io worker')",
        &[],
        |row| row.get::<i64>(1),
    )?;
    Ok(free.and_then(|free| usize::try_from(free).ok()).unwrap_or(0))
}

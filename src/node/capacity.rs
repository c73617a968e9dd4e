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

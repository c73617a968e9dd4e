//! The amount of WAL that a server writes.

use std::time::Duration;

use anyhow::{Result, bail};
use testkit::instance::Instance;

use super::DATABASE;

/// Background work has ended when a pause this long adds less WAL than a page.
const QUIET_TIME: Duration = Duration::from_millis(300);
const PAGE: f64 = 8192.0;

/// The bytes of WAL so far.
pub(super) fn position(server: &Instance) -> Result<f64> {
    Ok(server
        .sql(DATABASE, "SELECT pg_current_wal_insert_lsn() - '0/0'")?
        .parse()?)
}

/// The position once the server's background work has ended.
pub(super) fn quiet_position(server: &Instance) -> Result<f64> {
    let mut latest = position(server)?;
    for _ in 0..100 {
        std::thread::sleep(QUIET_TIME);
        let earlier = std::mem::replace(&mut latest, position(server)?);
        if latest - earlier < PAGE {
            return Ok(latest);
        }
    }
    bail!("{} does not stop writing WAL", server.name)
}

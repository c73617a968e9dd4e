//! The clock floor file: a recent floor, which a server must not fall behind if it restarts with a different clock.
//!
//! It is written before a watermark message announces that all commits up to a time have been made. It also covers the
//! remote transactions applied until then.

use std::path::PathBuf;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

use crate::node::state_dir::{Error, directory, lock, read_sealed, write_sealed};
use crate::shmem;

fn path() -> PathBuf {
    directory().join("clock-floor")
}

/// The stored floor, in microseconds since 2000; none if there is no such file.
pub(crate) fn load() -> Result<Option<i64>, Error> {
    let path = path();
    let Some(payload) = read_sealed(&path)? else {
        return Ok(None);
    };
    let bytes = <[u8; 8]>::try_from(payload.as_slice()).map_err(|_| Error::Damaged {
        path,
        reason: format!("{} bytes instead of 8", payload.len()),
    })?;
    Ok(Some(i64::from_le_bytes(bytes)))
}

/// Raises it to at least this time; durable on return. Each database's supervisor does this.
pub(crate) fn save(time: i64) -> Result<(), Error> {
    let Some(saved) = shmem::area().map(|area| &area.saved_clock_floor) else {
        return Ok(());
    };
    if saved.load(Acquire) >= time {
        return Ok(());
    }
    let _lock = lock("clock-floor.lock", Duration::from_secs(1))?;
    // The newest floor, which may spare the next supervisor its write.
    let time = super::floor().max(time);
    if saved.load(Acquire) < time {
        write_sealed(&path(), &time.to_le_bytes())?;
        saved.store(time, Release);
    }
    Ok(())
}

//! Quarantine files, in which earlier releases kept the changes of large transactions. Standbys do not have them, so
//! the applier moves them into the database.
//!
//! A file is a sequence of records, one for each change.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::PathBuf;

use pg_ha_model::record;

use crate::logical::catalog::exceptions;
use crate::node::state_dir::{Error, own_directory, remove};
use crate::pg::error::SqlResult;
use crate::pg::external_fd::FileSlot;
use crate::pg::{bgworker, session};

fn path(subscription_id: i32, transaction_id: i64) -> PathBuf {
    own_directory().join(format!("exception-{subscription_id}-{transaction_id}"))
}

/// Moves a subscription's files into the database, and removes those that nothing refers to. Between transactions.
pub(crate) fn move_to_database(subscription_id: i32) -> SqlResult<()> {
    let spooled = || bgworker::read(|| exceptions::spooled(subscription_id));
    for id in spooled()? {
        // A former primary may have it.
        if path(subscription_id, id).exists()
            && let Err(error) = bgworker::read(|| store(subscription_id, id))
        {
            error.log_as("pg_ha could not move a quarantined transaction into the database");
        }
    }
    Ok(keep_only(subscription_id, &spooled()?)?)
}

fn store(subscription_id: i32, id: i64) -> SqlResult<()> {
    if !exceptions::lock(id)? {
        return Ok(());
    }
    let mut number = 0;
    each(subscription_id, id, |frame| -> SqlResult<()> {
        number += 1;
        Ok(exceptions::set_change(id, number, frame)?)
    })?;
    session::flush_at_commit();
    Ok(exceptions::set_stored(id)?)
}

/// Visits all changes in a file, in order.
pub(crate) fn each<E: From<Error>>(
    subscription_id: i32,
    transaction_id: i64,
    mut visit: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let path = path(subscription_id, transaction_id);
    let damaged = |reason: String| Error::Damaged {
        path: path.clone(),
        reason,
    };
    let _slot = FileSlot::take();
    let mut file = BufReader::new(File::open(&path).map_err(Error::io("open", &path))?);
    let (mut length, mut sealed) = ([0; 8], Vec::new());
    loop {
        match file.read_exact(&mut length) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(Error::io("read", &path)(error).into()),
        }
        let wanted = usize::try_from(u64::from_le_bytes(length)).unwrap_or(usize::MAX);
        if wanted > record::MAX_PAYLOAD_BYTES + record::HEADER_BYTES {
            return Err(damaged(format!("a record of {wanted} bytes")).into());
        }
        sealed.resize(wanted, 0);
        file.read_exact(&mut sealed).map_err(Error::io("read", &path))?;
        let frame = record::unseal(&sealed).map_err(|reason| damaged(reason.to_string()))?;
        visit(frame)?;
    }
}

/// Removes a file that nothing refers to any more.
pub(crate) fn remove_file(subscription_id: i32, transaction_id: i64) -> Result<(), Error> {
    remove(&path(subscription_id, transaction_id))
}

/// Removes a subscription's files except those of these transactions. A crash may have left others.
fn keep_only(subscription_id: i32, transactions: &[i64]) -> Result<(), Error> {
    let directory = own_directory();
    let prefix = format!("exception-{subscription_id}-");
    let entries = match fs::read_dir(&directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(Error::io("read", &directory)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(Error::io("read", &directory))?;
        let name = entry.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix(&prefix))
            .and_then(|number| number.parse().ok());
        if number.is_some_and(|number: i64| !transactions.contains(&number)) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

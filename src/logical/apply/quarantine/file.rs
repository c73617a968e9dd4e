//! Quarantine files, which hold the changes of large quarantined transactions; see `ha.exception_max_size`.
//!
//! A file is complete and flushed before the transaction that refers to it commits, and is never changed afterwards.
//! It is a sequence of records, one for each change.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::PathBuf;

use pg_ha_model::record;

use crate::node::state_dir::{
    Error, ensure_own_directory, own_directory, private_file, remove, sync_directory,
};
use crate::pg::external_fd::FileSlot;

fn path(subscription_id: i32, transaction_id: i64) -> PathBuf {
    own_directory().join(format!("exception-{subscription_id}-{transaction_id}"))
}

/// A file that is being written.
pub(crate) struct Writer {
    file: BufWriter<File>,
    path: PathBuf,
    _slot: FileSlot,
}

impl Writer {
    pub(crate) fn create(subscription_id: i32, transaction_id: i64) -> Result<Writer, Error> {
        ensure_own_directory()?;
        let path = path(subscription_id, transaction_id);
        let slot = FileSlot::take();
        let file = private_file()
            .create(true)
            .truncate(true)
            .open(&path)
            .map_err(Error::io("create", &path))?;
        Ok(Writer {
            file: BufWriter::new(file),
            path,
            _slot: slot,
        })
    }

    /// Adds a change.
    pub(crate) fn append(&mut self, frame: &[u8]) -> Result<(), Error> {
        let sealed = record::seal(frame).map_err(|reason| Error::Damaged {
            path: self.path.clone(),
            reason: reason.to_string(),
        })?;
        let written = u64::try_from(sealed.len()).unwrap_or(u64::MAX).to_le_bytes();
        self.file
            .write_all(&written)
            .and_then(|()| self.file.write_all(&sealed))
            .map_err(Error::io("write", &self.path))
    }

    /// Flushes the complete file, so that it survives a crash.
    pub(crate) fn finish(self) -> Result<(), Error> {
        let failed = Error::io("write", &self.path);
        let file = match self.file.into_inner() {
            Ok(file) => file,
            Err(error) => return Err(failed(error.into_error())),
        };
        file.sync_all().map_err(failed)?;
        self.path.parent().map_or(Ok(()), sync_directory)
    }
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
pub(crate) fn keep_only(subscription_id: i32, transactions: &[i64]) -> Result<(), Error> {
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

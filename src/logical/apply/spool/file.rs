//! Spool files, which hold streamed transactions until they commit.
//!
//! After a crash the provider sends those transactions again, so a file need not outlive its process. It is unlinked
//! as soon as it is open, and the operating system frees its space however the process ends.

use std::fs::{self, File};
use std::io::{self, IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::node::state_dir::{Error, ensure_own_directory, private_file};
use crate::pg::external_fd::FileSlot;

/// The frames of one transaction, each with its length before it.
pub(crate) struct SpoolFile {
    file: File,
    /// The former path, for messages.
    path: PathBuf,
    _slot: FileSlot,
}

impl SpoolFile {
    /// An empty file.
    pub(crate) fn create(subscription_id: i32, xid: u32) -> Result<SpoolFile, Error> {
        let path = ensure_own_directory()?.join(format!("spool-{subscription_id}-{xid}"));
        let slot = FileSlot::take();
        let file = private_file()
            .read(true)
            .create(true)
            .truncate(true)
            .open(&path)
            .map_err(Error::io("create", &path))?;
        fs::remove_file(&path).map_err(Error::io("remove the name of", &path))?;
        Ok(SpoolFile {
            file,
            path,
            _slot: slot,
        })
    }

    /// The space that a frame takes in a file.
    pub(crate) fn size_of(frame: &[u8]) -> u64 {
        (size_of::<u32>() + frame.len()) as u64
    }

    /// Appends a frame. After an error the file is of no use any more.
    pub(crate) fn append(&mut self, frame: &[u8]) -> Result<(), Error> {
        let length = u32::try_from(frame.len())
            .map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))
            .map_err(Error::io("write", &self.path))?
            .to_le_bytes();
        // One call for both as a rule; what it leaves is written after it.
        let written = self
            .file
            .write_vectored(&[IoSlice::new(&length), IoSlice::new(frame)])
            .map_err(Error::io("write", &self.path))?;
        let rest = match written.checked_sub(length.len()) {
            Some(of_frame) => self.file.write_all(&frame[of_frame..]),
            None => self
                .file
                .write_all(&length[written..])
                .and_then(|()| self.file.write_all(frame)),
        };
        rest.map_err(Error::io("write", &self.path))
    }

    /// Reads the frame at `offset` and advances it to the next one; false at the end.
    pub(crate) fn read(&self, offset: &mut u64, frame: &mut Vec<u8>) -> Result<bool, Error> {
        let mut length = [0; 4];
        match self.file.read_exact_at(&mut length, *offset) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            Err(error) => return Err(Error::io("read", &self.path)(error)),
        }
        frame.resize(u32::from_le_bytes(length) as usize, 0);
        self.file
            .read_exact_at(frame, *offset + length.len() as u64)
            .map_err(Error::io("read", &self.path))?;
        *offset += (length.len() + frame.len()) as u64;
        Ok(true)
    }
}

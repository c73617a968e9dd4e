//! A patch: the member `PATH.pages` of an incremental backup's tar file.
//!
//! It has the size of the file in 8 bytes, one byte that is 1 if the file begins as the full backup's, and then pages, each
//! behind its number in 8 bytes. A tar member's length precedes it, so a file with many changes has several patches.

use std::io::{self, Read};

use crate::PAGE;
use crate::hashes::read_array;

/// Ends the name of a patch.
pub const SUFFIX: &str = ".pages";
const HEAD_BYTES: usize = 9;

/// What each patch of a file says about it.
#[derive(Debug, Clone, Copy)]
pub struct Head {
    pub size: u64,
    /// The pages that no patch has are the full backup's.
    pub builds_on_full: bool,
}

impl Head {
    pub(crate) fn bytes(self) -> Vec<u8> {
        [&self.size.to_le_bytes()[..], &[u8::from(self.builds_on_full)]].concat()
    }
}

pub(crate) fn append(patch: &mut Vec<u8>, number: u64, page: &[u8]) {
    patch.extend_from_slice(&number.to_le_bytes());
    patch.extend_from_slice(page);
}

/// A patch that is being read.
pub struct Patch<R> {
    pub head: Head,
    input: R,
    left: u64,
    page: Vec<u8>,
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its pages do not fit its size")
}

impl<R: Read> Patch<R> {
    /// `length` is that of the tar member.
    pub fn open(mut input: R, length: u64) -> io::Result<Patch<R>> {
        let left = length.checked_sub(HEAD_BYTES as u64).ok_or_else(damaged)?;
        let head = Head {
            size: u64::from_le_bytes(read_array(&mut input)?),
            builds_on_full: read_array(&mut input)? == [1],
        };
        Ok(Patch {
            head,
            input,
            left,
            page: Vec::new(),
        })
    }

    /// The next page, with its position in the file.
    pub fn next_page(&mut self) -> io::Result<Option<(u64, &[u8])>> {
        if self.left == 0 {
            return Ok(None);
        }
        let position = u64::from_le_bytes(read_array(&mut self.input)?).saturating_mul(PAGE as u64);
        let rest = self.head.size.checked_sub(position).filter(|rest| *rest > 0);
        let length = rest.ok_or_else(damaged)?.min(PAGE as u64);
        self.left = self.left.checked_sub(8 + length).ok_or_else(damaged)?;
        self.page.resize(length as usize, 0);
        self.input.read_exact(&mut self.page)?;
        Ok(Some((position, &self.page)))
    }
}

//! Backups of changed pages, as a filter of the tar stream of `pg_basebackup`.
//!
//! A full backup stores the stream as it is, and a [hash](hashes) of each page. An incremental one stores the same
//! directories and links, and in place of each file its [patches](patch): the pages whose hash differs. Hashes decide, and
//! not LSNs, because pages of the visibility and free space maps change and keep theirs. So the result is the stream's
//! files byte for byte, whichever member and timeline the two backups come from.
#![forbid(unsafe_code)]

pub mod hashes;
pub mod patch;
pub mod split;

/// The unit of comparison. Nothing depends on its being the server's block size.
pub const PAGE: usize = 8192;

/// A checksum without a key.
#[must_use]
pub fn checksum(content: &[u8]) -> u128 {
    twox_hash::XxHash3_128::oneshot(content)
}

//! Data pages as they are on disk, read without the server's buffers and without a database.

use std::ffi::CStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use pg_ha_failover::scrub::Page;
use pgrx::pg_sys;

use super::{compat, server};

pub(crate) const PAGE_BYTES: usize = pg_sys::BLCKSZ as usize;
/// The pages in each of a relation's files.
pub(crate) const FILE_PAGES: u32 = pg_sys::RELSEG_SIZE;
/// The pages that are read at once.
pub(crate) const CHUNK_PAGES: u32 = 128;

/// Room for a chunk, aligned for direct reads.
#[repr(C, align(4096))]
pub(crate) struct Chunk([u8; CHUNK_PAGES as usize * PAGE_BYTES]);

/// Where a read gets its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The disk itself, which leaves the kernel's cache as it is.
    Disk,
    /// The kernel's cache, as for a query.
    Cache,
}

pub(crate) fn have_checksums() -> bool {
    server::setting("data_checksums").is_some_and(|value| value == "on")
}

/// The directory of a database in a tablespace, within the data directory.
pub(crate) fn directory(tablespace: u32, database: u32) -> String {
    let database = if tablespace == pg_sys::GLOBALTABLESPACE_OID.to_u32() {
        0
    } else {
        database
    };
    // SAFETY: formats two numbers into a new text, which is copied and freed.
    unsafe {
        let path = pg_sys::GetDatabasePath(database.into(), tablespace.into());
        let copy = CStr::from_ptr(path).to_string_lossy().into_owned();
        pg_sys::pfree(path.cast());
        copy
    }
}

/// The file that has a page, within the data directory.
pub(crate) fn path(page: Page) -> String {
    let first = format!("{}/{}", directory(page.tablespace, page.database), page.relation);
    match page.block / FILE_PAGES {
        0 => first,
        segment => format!("{first}.{segment}"),
    }
}

fn open(page: Page, source: Source) -> io::Result<File> {
    let path = server::data_directory().join(path(page));
    let flags = if source == Source::Disk { libc::O_DIRECT } else { 0 };
    match OpenOptions::new().read(true).custom_flags(flags).open(&path) {
        // This file system has no direct reads.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => File::open(path),
        opened => opened,
    }
}

impl Chunk {
    pub(crate) fn new() -> Box<Chunk> {
        // SAFETY: zeros are valid bytes.
        unsafe { Box::new_zeroed().assume_init() }
    }

    /// Reads up to `count` pages of one file, and returns how many there are.
    pub(crate) fn read(&mut self, first: Page, count: u32, source: Source) -> io::Result<u32> {
        let length = count.min(CHUNK_PAGES) as usize * PAGE_BYTES;
        let offset = u64::from(first.block % FILE_PAGES) * PAGE_BYTES as u64;
        let read = open(first, source)?.read_at(&mut self.0[..length], offset)?;
        Ok((read / PAGE_BYTES) as u32)
    }

    pub(crate) fn first_page(&self) -> &[u8] {
        &self.0[..PAGE_BYTES]
    }

    /// Whether the page at `index` has never been written.
    pub(crate) fn is_new(&self, index: u32) -> bool {
        let header = &self.0[index as usize * PAGE_BYTES..][..size_of::<pg_sys::PageHeaderData>()];
        header.iter().all(|byte| *byte == 0)
    }

    /// Whether the server would accept the page at `index` as this block.
    pub(crate) fn is_valid(&mut self, index: u32, block: u32) -> bool {
        let page = &mut self.0[index as usize * PAGE_BYTES..][..PAGE_BYTES];
        // SAFETY: a whole page, aligned as its chunk is.
        unsafe { compat::storage::is_page_valid(page.as_mut_ptr(), block) }
    }
}

/// Whether the server has a newer version of the page, with which it will overwrite the file's.
pub(crate) fn is_dirty(page: Page) -> bool {
    const BM_DIRTY: u64 = 1 << 23;
    let wanted = [page.tablespace, page.database, page.relation, 0, page.block];
    // SAFETY: the descriptors stay in shared memory, and each begins with a tag of these five numbers in every version.
    // Without the lock a descriptor may be changing, which costs at most another look at the page.
    unsafe {
        (0..pg_sys::NBuffers as usize).any(|index| {
            let descriptor = &raw const (*pg_sys::BufferDescriptors.add(index)).bufferdesc;
            descriptor.cast::<[u32; 5]>().read_volatile() == wanted
                && compat::storage::buffer_state(descriptor) & BM_DIRTY != 0
        })
    }
}

/// The pages of main forks that the server has in its buffers, in order.
pub(crate) fn buffered() -> Vec<Page> {
    // SAFETY: as in `is_dirty`. A descriptor that is changing names a wrong page, which is read in vain.
    let tags = (0..unsafe { pg_sys::NBuffers } as usize).map(|index| unsafe {
        let descriptor = &raw const (*pg_sys::BufferDescriptors.add(index)).bufferdesc;
        descriptor.cast::<[u32; 5]>().read_volatile()
    });
    let of_main_forks = tags.filter(|[_, _, relation, fork, _]| *relation != 0 && *fork == 0);
    let mut pages = Vec::from_iter(
        of_main_forks.map(|[tablespace, database, relation, _, block]| Page {
            tablespace,
            database,
            relation,
            block,
        }),
    );
    pages.sort_unstable();
    pages
}

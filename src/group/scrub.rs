//! The scrub worker: reads a slice of the data pages, confirms what a query has found, looks at the damaged pages
//! again, and [compares](comparison) the files with another member's. [`super::upkeep`] starts it for each such round. It
//! reads the pages without a lock, snapshot or buffer.

pub(crate) mod comparison;
pub(crate) mod successor;

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use pg_ha_failover::scrub::gaps::Gap;
use pg_ha_failover::scrub::{MAX_MARKS, Mark, Pace, Page, Record};
use pgrx::prelude::*;
use serde_json::json;

use crate::node::events::{self, Severity};
use crate::node::{identity, state_dir};
use crate::pg::pages::{self, CHUNK_PAGES, Chunk, FILE_PAGES, PAGE_BYTES, Source};
use crate::pg::{self, bgworker, latch, server, spi};
use crate::{guc, shmem};

/// Between two reads of a page that fails. A read can overlap the server's write.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(50);

fn path() -> PathBuf {
    state_dir::directory().join("scrub")
}

/// Without the file, the next pass finds the damage again.
pub(crate) fn load() -> Record {
    state_dir::read_json(&path()).ok().flatten().unwrap_or_default()
}

/// What a mark is in, for people.
pub(crate) fn object_of(mark: &Mark) -> String {
    let file = || format!("file \"{}\"", pages::path(mark.page));
    mark.object.clone().unwrap_or_else(file)
}

/// An object of which this member is known to lack pages.
pub(crate) fn incomplete_object() -> Option<String> {
    load().marks.iter().find(|mark| mark.missing > 0).map(object_of)
}

/// The time since a moment. One in the future is of a clock that was wrong, and counts as long ago.
pub(super) fn since(time: i64) -> Duration {
    u64::try_from(pg::now().saturating_sub(time)).map_or(Duration::MAX, Duration::from_micros)
}

/// Takes a message of the server about a page that has failed its verification.
pub(crate) fn suspect(message: &str) {
    if let Some((area, page)) = shmem::area().zip(Page::suspected_by(message, FILE_PAGES)) {
        area.scrub.suspect(page);
        area.controller_latch.set();
    }
}

fn numbers_in(directory: &str) -> Vec<u32> {
    let entries = fs::read_dir(server::data_directory().join(directory));
    let entries = entries.into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Each tablespace with each database that has a directory there, in the order of a pass.
pub(super) fn directories() -> Vec<(u32, u32)> {
    let mut all = vec![(pg_sys::GLOBALTABLESPACE_OID.to_u32(), 0)];
    for tablespace in numbers_in("pg_tblspc")
        .into_iter()
        .chain([pg_sys::DEFAULTTABLESPACE_OID.to_u32()])
    {
        let any = pages::directory(tablespace, 0);
        let databases = numbers_in(any.rsplit_once('/').map_or("", |(parent, _)| parent));
        all.extend(databases.into_iter().map(|database| (tablespace, database)));
    }
    all.sort_unstable();
    all
}

/// The first page of each file in such a directory, in order.
fn files((tablespace, database): (u32, u32)) -> Vec<Page> {
    let directory = pages::directory(tablespace, database);
    let entries = fs::read_dir(server::data_directory().join(&directory));
    let first = |entry: fs::DirEntry| {
        Page::first_of(
            &format!("{directory}/{}", entry.file_name().to_str()?),
            FILE_PAGES,
        )
    };
    let mut files: Vec<Page> = entries
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(first)
        .collect();
    files.sort_unstable();
    files
}

/// The first page of each file, in order, from the directory of this page on.
pub(super) fn files_from(start: Page) -> impl Iterator<Item = Page> {
    let directories = directories().into_iter();
    let later = directories.filter(move |directory| *directory >= (start.tablespace, start.database));
    later.flat_map(files)
}

fn size(file: Page) -> u64 {
    bgworker::handle_interrupts(0);
    fs::metadata(server::data_directory().join(pages::path(file))).map_or(0, |found| found.len())
}

/// The result of one read of a page.
#[derive(PartialEq, Eq)]
enum Reading {
    /// Or gone.
    Sound,
    Invalid(Vec<u8>),
    /// The disk reports an error.
    Unreadable,
}

struct Round {
    record: Record,
    chunk: Box<Chunk>,
    /// The database that this worker has opened.
    database: Option<u32>,
}

impl Round {
    fn save(&self) {
        if let Some(area) = shmem::area() {
            area.scrub.publish(&self.record);
            area.controller_latch.set();
        }
        if let Err(error) = state_dir::write_json(&path(), &self.record) {
            log!("pg_ha scrub: {error}");
        }
    }

    fn read(&mut self, page: Page, source: Source) -> Reading {
        match self.chunk.read(page, 1, source) {
            Ok(1) if !self.chunk.is_valid(0, page.block) => {
                Reading::Invalid(self.chunk.first_page().to_vec())
            }
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Reading::Unreadable,
            _ => Reading::Sound,
        }
    }

    /// The disk and the kernel's cache can each have the damage alone.
    fn failure(&mut self, page: Page) -> Reading {
        match self.read(page, Source::Cache) {
            Reading::Sound => self.read(page, Source::Disk),
            failure => failure,
        }
    }

    /// Marks a page that fails twice in the same way. After a crash or a base backup, a torn page stays on disk until
    /// the server writes its buffer.
    fn confirm(&mut self, page: Page) {
        let marks = &self.record.marks;
        if marks.len() >= MAX_MARKS || marks.iter().any(|mark| mark.page == page) {
            return;
        }
        let first = self.failure(page);
        if first == Reading::Sound || pages::is_dirty(page) {
            return;
        }
        latch::pause(CONFIRMATION_DELAY);
        bgworker::handle_interrupts(0);
        if self.failure(page) == first {
            self.mark(page, 0);
        }
    }

    /// Records a damaged page, or so many `missing` ones.
    fn mark(&mut self, page: Page, missing: u32) {
        let marks = &mut self.record.marks;
        if marks.len() >= MAX_MARKS || marks.iter().any(|mark| mark.covers(page)) {
            return;
        }
        marks.push(Mark {
            page,
            object: None,
            missing,
        });
        self.save();
        let state = if missing == 0 { "damaged" } else { "missing" };
        let message = format!("block {} of \"{}\" is {state}", page.block, pages::path(page));
        log!("pg_ha scrub: {message}");
        if self.record.marks.len() == 1 {
            events::record("page_damaged", Severity::Error, &message, json!(page));
        }
    }

    /// Keeps the first run of zeros among the pages that were just read, unless it goes on from the last one.
    fn note_zeros(&mut self, first: Page, read: u32) {
        let Some(start) = (0..read).find(|index| self.chunk.is_new(*index)) else {
            return;
        };
        let count = (start..read)
            .take_while(|index| self.chunk.is_new(*index))
            .count() as u32;
        let first = Page {
            block: first.block + start,
            ..first
        };
        let zeros = &mut self.record.zeros;
        let is_full = zeros.len() >= MAX_MARKS;
        match zeros.last_mut() {
            Some(last) if last.end() == first && !first.block.is_multiple_of(FILE_PAGES) => {
                last.count += count
            }
            _ if is_full || !shmem::is_group_of_several() => {}
            _ => zeros.push(Gap { first, count }),
        }
    }

    /// Checks up to `count` pages of one file, and returns how many it has.
    fn check(&mut self, first: Page, count: u32, source: Source) -> u32 {
        bgworker::handle_interrupts(0);
        let (count, failed): (u32, Vec<u32>) = match self.chunk.read(first, count, source) {
            Ok(read) => {
                self.note_zeros(first, read);
                let is_invalid = |index: &u32| !self.chunk.is_valid(*index, first.block + index);
                (read, (0..read).filter(is_invalid).collect())
            }
            Err(error) if error.kind() == ErrorKind::NotFound => (0, Vec::new()),
            Err(_) => (count, (0..count).collect()),
        };
        for index in failed {
            let block = first.block + index;
            self.confirm(Page { block, ..first });
        }
        count
    }

    /// A query reads several pages at once, and may have named only the last.
    fn check_suspect(&mut self) {
        if let Some(last) = shmem::area().and_then(|area| area.scrub.take_suspect()) {
            let before = (last.block % FILE_PAGES).min(CHUNK_PAGES - 1);
            let block = last.block - before;
            self.check(Page { block, ..last }, before + 1, Source::Cache);
        }
    }

    fn forget_sound_pages(&mut self) {
        let mut marks = std::mem::take(&mut self.record.marks);
        let had_marks = !marks.is_empty();
        marks.retain(|mark| match mark.gap() {
            Some(gap) => self.has_hole(gap),
            None => self.failure(mark.page) != Reading::Sound,
        });
        self.record.marks = marks;
        self.report_if_sound(had_marks);
    }

    fn report_if_sound(&self, had_marks: bool) {
        if had_marks && self.record.marks.is_empty() {
            let message = "the damaged pages are sound again, or gone";
            events::record("pages_sound", Severity::Info, message, json!({}));
        }
    }

    /// Opens a database, or any for the shared catalogs. False if this worker has opened another.
    fn connect(&mut self, database: u32) -> bool {
        if self.database.is_none() {
            let first = identity::on_disk().ok().flatten().map(|own| own.database_oid);
            self.database = Some(database).filter(|oid| *oid != 0).or(first);
            self.database.inspect(|oid| bgworker::connect(*oid));
        }
        self.database.is_some_and(|oid| database == 0 || database == oid)
    }

    /// Goes on with the pass, for about so many bytes.
    fn read_slice(&mut self, bytes: u64) {
        let start = self.record.next;
        let mut left = (bytes / PAGE_BYTES as u64).max(1);
        for file in files_from(start) {
            let end = Page {
                block: file.block.saturating_add(FILE_PAGES),
                ..file
            };
            let mut next = file.max(start);
            let mut pages_left = if next < end {
                size(file) / PAGE_BYTES as u64
            } else {
                0
            }
            .saturating_sub((next.block % FILE_PAGES).into());
            while pages_left > 0 {
                if left == 0 {
                    self.record.next = next;
                    return;
                }
                self.check_suspect();
                let count = left.min(pages_left).min(CHUNK_PAGES.into());
                self.check(next, count as u32, Source::Disk);
                next.block += count as u32;
                left -= count;
                pages_left -= count;
            }
        }
        self.record.next = Page::default();
    }

    fn go_on(&mut self, interval: Duration) {
        let record = &mut self.record;
        let mut pace = Pace {
            total_bytes: record.total_bytes,
            interval,
        };
        let elapsed = since(record.sliced_at);
        if elapsed < pace.pause() {
            return;
        }
        record.sliced_at = pg::now();
        if pace.is_size_outdated(since(record.measured_at)) {
            pace.total_bytes = directories().into_iter().flat_map(files).map(size).sum();
            record.total_bytes = pace.total_bytes;
            record.measured_at = pg::now();
        }
        self.read_slice(pace.slice(elapsed));
    }

    /// Looks up the marks of one database. That comes last and is tried once, since the catalogs may be what is damaged.
    fn name_marks(&mut self) {
        let unnamed = self.record.marks.iter().find(|mark| mark.object.is_none());
        let Some(database) = unnamed.map(|mark| mark.page.database) else {
            return;
        };
        if self.database.is_some() && !self.connect(database) {
            return;
        }
        let is_here = |mark: &&mut Mark| mark.page.database == database;
        for mark in self.record.marks.iter_mut().filter(is_here) {
            mark.object = Some(object_of(mark));
        }
        self.save();
        if !self.connect(database) {
            return;
        }
        for mark in self.record.marks.iter_mut().filter(is_here) {
            mark.object = describe(mark.page).or(mark.object.take());
        }
        self.save();
    }
}

/// The relation that has a page, and the table that it belongs to.
fn describe(page: Page) -> Option<String> {
    let sql = "SELECT concat_ws(' of ', pg_describe_object('pg_class'::regclass, r, 0), \
                      (SELECT pg_describe_object('pg_class'::regclass, indrelid, 0) FROM pg_index WHERE indexrelid = r), \
                      (SELECT pg_describe_object('pg_class'::regclass, oid, 0) FROM pg_class WHERE reltoastrelid = r)) \
                      || format(' in database %I', current_database()) \
                 FROM pg_filenode_relation($1, $2) r WHERE r IS NOT NULL";
    let arguments = [page.tablespace, page.relation].map(|oid| pg_sys::Oid::from(oid).into());
    bgworker::read(|| spi::read_one(sql, &arguments, |row| row.get::<String>(1))).ok()?
}

/// The worker's main function.
pub(crate) fn run() {
    let Ok(_only_worker) = state_dir::lock("scrub.lock", Duration::ZERO) else {
        return;
    };
    bgworker::set(c"ignore_checksum_failure", c"off");
    let mut round = Round {
        record: load(),
        chunk: Chunk::new(),
        database: None,
    };
    round.check_suspect();
    round.forget_sound_pages();
    if let Some(interval) = guc::scrub_interval().filter(|_| pages::have_checksums()) {
        round.go_on(interval);
    }
    round.save();
    round.compare();
    round.name_marks();
    if let Some(area) = shmem::area().filter(|_| !comparison::is_due()) {
        area.scrub
            .is_comparison_asked
            .store(false, std::sync::atomic::Ordering::Release);
    }
}

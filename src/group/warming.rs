//! The warming worker: a standby fetches the list of the pages that the primary has in memory, and has the kernel read them
//! ahead. [`super::upkeep`] starts it for each round. It takes no lock and no buffer.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use pg_ha_failover::scrub::Page;
use pg_ha_failover::warming;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::scrub;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::exchange::Topic;
use crate::node::peer::handshake::invalid;
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::pages::{self, FILE_PAGES, PAGE_BYTES};
use crate::pg::{bgworker, latch, page_cache, server};
use crate::shmem::mailbox::request;

/// One answer covers about so many pages of the primary's files, and this many files.
const PAGES_OF_ANSWER: usize = 2 << 20;
const FILES_OF_ANSWER: usize = 20_000;
/// After an answer the worker waits this many times as long, so that it takes little of the primary's time.
const REST_FACTOR: u32 = 50;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// A shorter time that the reading is ahead of its pace is not waited for.
const LEAST_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Question {
    /// What the primary has in its buffers.
    Buffers,
    /// What its kernel has cached, from this file on.
    Cached(Page),
}

#[derive(Default, Serialize, Deserialize)]
struct Answer {
    /// The first page of each file, with [runs](warming::encode) of its pages in Base64.
    files: Vec<(Page, String)>,
    next: Option<Question>,
}

impl Answer {
    fn add(&mut self, file: Page, pages: impl Iterator<Item = u32>) {
        let runs = warming::runs(pages);
        self.files
            .extend((!runs.is_empty()).then(|| (file, BASE64.encode(&warming::encode(&runs)))));
    }
}

fn first_of_file(page: Page) -> Page {
    let block = page.block / FILE_PAGES * FILE_PAGES;
    Page { block, ..page }
}

/// A file, and which of its pages are cached. None if the file is gone.
fn open(file: Page) -> Option<(File, Vec<bool>)> {
    let opened = File::open(server::data_directory().join(pages::path(file))).ok()?;
    let cached = page_cache::cached_pages(&opened).ok()?;
    Some((opened, cached))
}

/// Answers [`Topic::Memory`].
pub(crate) fn respond(question: Value) -> SqlResult<Value> {
    let mut answer = Answer::default();
    match serde_json::from_value(question).map_err(|error| invalid("request", &error))? {
        Question::Buffers => {
            let buffered = pages::buffered();
            for of_file in buffered.chunk_by(|one, other| first_of_file(*one) == first_of_file(*other)) {
                answer.add(
                    first_of_file(of_file[0]),
                    of_file.iter().map(|page| page.block % FILE_PAGES),
                );
            }
            answer.next = Some(Question::Cached(Page::default()));
        }
        Question::Cached(start) => {
            let mut pages = 0;
            for (count, file) in scrub::files_from(start).filter(|file| *file >= start).enumerate() {
                server::check_for_interrupts();
                if pages >= PAGES_OF_ANSWER || count >= FILES_OF_ANSWER {
                    answer.next = Some(Question::Cached(file));
                    break;
                }
                let Some((_, cached)) = open(file) else { continue };
                pages += cached.len();
                answer.add(
                    file,
                    (0..)
                        .zip(cached)
                        .filter_map(|(page, is_cached)| is_cached.then_some(page)),
                );
            }
        }
    }
    Ok(json!(answer))
}

struct Round {
    /// How many more pages fit into the memory.
    room: usize,
    /// The pages of the primary's buffers, which have been counted.
    counted: BTreeMap<Page, Vec<Range<u32>>>,
    /// When the reads so far have used up their time.
    due: Instant,
}

impl Round {
    /// Waits for the pace. Returns false once this server has been promoted, whose clients need the disk and the worker's slot.
    fn keeps_pace(&mut self, cost: Duration) -> bool {
        self.due = self.due.max(Instant::now()) + cost;
        loop {
            bgworker::handle_interrupts(0);
            let ahead = self.due.saturating_duration_since(Instant::now());
            if ahead < LEAST_PAUSE || !server::in_recovery() {
                return server::in_recovery();
            }
            latch::pause(ahead.min(10 * LEAST_PAUSE));
        }
    }

    /// Reads a file's pages ahead, as far as there is room. Returns whether the round goes on.
    fn read(&mut self, file: Page, wanted: &[Range<u32>]) -> bool {
        let counted = self.counted.get(&file).map_or(&[][..], Vec::as_slice);
        let is_new = |page: &u32| {
            let run = counted.get(counted.partition_point(|run| run.end <= *page));
            run.is_none_or(|run| !run.contains(page))
        };
        let wanted = warming::runs(wanted.iter().cloned().flatten().filter(is_new).take(self.room));
        self.room -= wanted.iter().map(ExactSizeIterator::len).sum::<usize>();
        if let Some((opened, cached)) = (!wanted.is_empty()).then(|| open(file)).flatten() {
            for pages in warming::requests(&wanted, &cached) {
                page_cache::read_ahead(&opened, &pages);
                if !self.keeps_pace(warming::cost(pages.end - pages.start)) {
                    return false;
                }
            }
        }
        self.room > 0 && self.keeps_pace(Duration::ZERO)
    }

    fn follow(&mut self, primary: &mut Peer) -> SqlResult<()> {
        let mut next = Some(Question::Buffers);
        while let Some(question) = next {
            let began = Instant::now();
            let answer: Answer = Topic::Memory.ask(primary, question)?;
            let rest = began.elapsed() * REST_FACTOR;
            for (file, runs) in answer.files {
                let runs = warming::decode(&BASE64.decode(runs.as_bytes()).unwrap_or_default(), FILE_PAGES);
                if !self.read(file, &runs) {
                    return Ok(());
                }
                if matches!(question, Question::Buffers) {
                    self.counted.insert(file, runs);
                }
            }
            let rest = rest.saturating_sub(began.elapsed());
            next = answer
                .next
                .filter(|_| matches!(question, Question::Buffers) || self.keeps_pace(rest));
        }
        Ok(())
    }
}

/// The worker's main function. `primary` is that member's node id.
pub(crate) fn run(primary: u32) {
    let round = || -> SqlResult<()> {
        let Some(member) = request::members()?
            .into_iter()
            .find(|member| member.node_id == primary)
        else {
            return Ok(());
        };
        let mut peer = Peer::connect(&member.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
        peer.set_timeout(ANSWER_TIMEOUT)?;
        let megabytes = server::setting("shared_memory_size").and_then(|size| size.parse::<u64>().ok());
        let room = warming::room(page_cache::memory(), megabytes.unwrap_or(0) << 20);
        let mut round = Round {
            room: (room / PAGE_BYTES as u64) as usize,
            counted: BTreeMap::new(),
            due: Instant::now(),
        };
        round.follow(&mut peer)
    };
    // The primary may be stopping for a switchover, or run `Release::PREVIOUS`. The doctor reports one that cannot be reached.
    if let Err(error) = round() {
        pgrx::debug1!("pg_ha warming: {error}");
    }
}

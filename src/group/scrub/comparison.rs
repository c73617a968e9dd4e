//! The comparison of this member's files with another member's, which finds [gaps](pg_ha_failover::scrub::gaps).
//!
//! Replay, drops and truncations make the files differ for a while. A page therefore counts as missing only if the other
//! member has it with an LSN that this one has passed, and this one's catalog has the relation, without a lock on it.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use pg_ha_failover::scrub::gaps::{self, Gap, Lookup};
use pg_ha_failover::scrub::{MAX_MARKS, Mark, Page};
use pg_ha_model::Lsn;
use pgrx::pg_sys::Oid;

use super::{Round, since, size};
use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::SqlResult;
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::pages::{self, CHUNK_PAGES, FILE_PAGES, PAGE_BYTES, Source};
use crate::pg::{self, bgworker, latch, lock, server, spi, wal};
use crate::shmem::layout::MemberView;
use crate::shmem::mailbox::request;
use crate::{guc, shmem};

/// How long the other member may take for its list of files, and to replay this one's WAL.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the doctor or a switchover waits for a comparison.
const ASKER_TIMEOUT: Duration = Duration::from_secs(1);

/// The files of main forks that are not empty, and the init forks. `$1` is a tablespace's directory for this version.
const LISTING: &str = "\
    SELECT path, size / $2::int \
      FROM (SELECT 'global' UNION ALL \
            SELECT root || '/' || d.oid \
              FROM (SELECT 'base' UNION ALL SELECT concat_ws('/', 'pg_tblspc', oid, $1::text) FROM pg_tablespace) r (root), \
                   pg_database d WHERE datconnlimit <> -2 AND datallowconn) directories (directory), \
           pg_ls_dir(directory, true, false) name, concat(directory, '/', name) path, pg_stat_file(path, true) \
     WHERE name ~ '^[0-9]+([.][0-9]+|_init)?$' AND (size > 0 OR name ~ '_init')";

const POSITION: &str = "\
    SELECT (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END) - '0/0'";

/// The node id of the member to compare with: a near one, and the primary before a standby. None unless both are on the
/// group's history.
fn reference() -> Option<u32> {
    fn is_current(member: &MemberView) -> bool {
        member.role.as_str() != "witness"
            && ["running", "streaming", "delayed"].contains(&member.state.as_str())
    }
    shmem::area()?.group.read(|group| {
        let members = group
            .members
            .iter()
            .take(group.count as usize)
            .filter(|member| is_current(member));
        let own = members.clone().find(|member| member.is_local)?;
        let others = members.filter(|member| !member.is_local && member.state.as_str() != "delayed");
        let best = others.min_by_key(|member| {
            let is_far = member.region.as_str() != own.region.as_str();
            (
                member.damaged_pages > 0,
                is_far,
                member.role.as_str() != "primary",
            )
        });
        best.map(|member| member.node_id)
    })
}

fn is_due_if(is_asked: bool) -> bool {
    let Some((area, interval)) = shmem::area().zip(guc::scrub_interval()) else {
        return false;
    };
    let cost = Duration::from_micros(area.scrub.comparison_cost.load(Relaxed));
    since(area.scrub.compared_at.load(Acquire)) >= gaps::pause(cost, interval, is_asked)
        && reference().is_some()
}

/// The first comparison after a start is due at once.
pub(crate) fn is_due() -> bool {
    shmem::area().is_some_and(|area| is_due_if(area.scrub.is_comparison_asked.load(Relaxed)))
}

/// Has the worker compare now, unless it has just done so, and waits briefly for the result.
pub(crate) fn refresh() {
    if let Some(area) = shmem::area().filter(|_| is_due_if(true)) {
        area.scrub.is_comparison_asked.store(true, Relaxed);
        area.controller_latch.set();
        latch::poll(ASKER_TIMEOUT, || !area.scrub.is_comparison_asked.load(Acquire));
    }
}

/// Whether a comparison has begun after this time and has ended, or none is possible. Otherwise it asks for one.
pub(crate) fn is_newer_than(time: i64) -> bool {
    let Some(area) = shmem::area().filter(|_| guc::scrub_interval().is_some() && reference().is_some())
    else {
        return true;
    };
    if area.scrub.compared_at.load(Acquire) >= time {
        return !area.scrub.is_comparison_asked.load(Acquire);
    }
    area.scrub.is_comparison_asked.store(true, Relaxed);
    area.controller_latch.set();
    false
}

fn own_position() -> Lsn {
    if server::in_recovery() {
        return wal::replayed();
    }
    // The record of a rollback that has removed a file may not be flushed yet.
    let end = Lsn(wal::end_of_records());
    wal::flush_soon(end);
    end
}

fn position(other: &mut Peer) -> SqlResult<Lsn> {
    let position = other
        .query(POSITION, &[])?
        .value()
        .and_then(|text| text.parse().ok());
    Ok(Lsn(position.unwrap_or(0)))
}

fn listing(other: &mut Peer) -> SqlResult<Vec<(String, u32)>> {
    let directory = pages::directory(u32::MAX, 0);
    let version = directory.rsplit('/').nth(1).unwrap_or_default();
    let rows = other.query(LISTING, &[version, &PAGE_BYTES.to_string()])?;
    let file = |row: Vec<Option<String>>| {
        let [path, length] = <[_; 2]>::try_from(row).ok()?;
        Some((path?, length?.parse().ok()?))
    };
    Ok(rows.into_iter().filter_map(file).collect())
}

/// Whether the other member has this page as of a position that this one has passed.
fn is_owed(other: &mut Peer, page: Page, own_position: Lsn) -> SqlResult<bool> {
    let offset = u64::from(page.block % FILE_PAGES) * PAGE_BYTES as u64;
    let sql = "SELECT encode(pg_read_binary_file($1, $2, 8, true), 'hex')";
    let header = other
        .query(sql, &[&pages::path(page), &offset.to_string()])?
        .value();
    let header = HEXLOWER.decode(header.unwrap_or_default().as_bytes());
    Ok(gaps::is_owed(&header.unwrap_or_default(), own_position))
}

/// Whether the connected database has the page's relation. None while that is being changed, as by a truncation.
fn has_relation(page: Page) -> SqlResult<Option<bool>> {
    let arguments = [page.tablespace, page.relation].map(|oid| Oid::from(oid).into());
    let sql = "SELECT r::oid FROM pg_filenode_relation($1, $2) r JOIN pg_class c ON c.oid = r WHERE relpersistence = 'p'";
    bgworker::read(|| {
        let relation = spi::read_one(sql, &arguments, |row| row.get::<Oid>(1))?;
        SqlResult::Ok(relation.map_or(Some(false), |relation| lock::if_readable(&[relation], || true)))
    })
}

impl Round {
    /// The part of a gap from its first page that is absent or all zeros.
    fn first_hole(&mut self, gap: Gap) -> Option<Gap> {
        let mut rest = gap;
        while rest.count > 0 {
            bgworker::handle_interrupts(0);
            let wanted = rest.count.min(CHUNK_PAGES);
            let read = self.chunk.read(rest.first, wanted, Source::Cache).unwrap_or(0);
            let written = (0..read).take_while(|index| !self.chunk.is_new(*index)).count() as u32;
            rest.first.block += written;
            rest.count -= written;
            if written < wanted {
                return Some(rest);
            }
        }
        None
    }

    pub(super) fn has_hole(&mut self, gap: Gap) -> bool {
        self.first_hole(gap).is_some()
    }

    /// That part, unless the server has yet to write its first page from a buffer.
    fn still_open(&mut self, gap: Gap) -> Option<Gap> {
        let rest = self.first_hole(gap)?;
        let is_buffered =
            matches!(self.chunk.read(rest.first, 1, Source::Cache), Ok(1)) && pages::is_dirty(rest.first);
        (!is_buffered && self.lacks(rest.first)).then_some(rest)
    }

    fn lacks(&mut self, page: Page) -> bool {
        !matches!(self.chunk.read(page, 1, Source::Cache), Ok(1)) || self.chunk.is_new(0)
    }

    /// Compares if that is due. It may connect this worker to a database.
    pub(super) fn compare(&mut self) {
        let Some(shared) = shmem::area().map(|area| &area.scrub).filter(|_| is_due()) else {
            return;
        };
        // First, since a database that cannot be opened ends the worker.
        shared.compared_at.store(pg::now(), Release);
        if let Err(error) = reference().map_or(Ok(()), |node| self.compare_with(node)) {
            error.log_as("pg_ha scrub: could not compare the files with another member's");
        }
        self.save();
    }

    fn compare_with(&mut self, node: u32) -> SqlResult<()> {
        let began = Instant::now();
        let Some(member) = request::members()?
            .into_iter()
            .find(|member| member.node_id == node)
        else {
            return Ok(());
        };
        let mut other = Peer::connect(&member.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
        other.set_timeout(LISTING_TIMEOUT)?;
        let listing = listing(&mut other)?;
        let before = own_position();
        let own_length = |file| (size(file) / PAGE_BYTES as u64) as u32;
        let mut found = gaps::shorter_files(&listing, FILE_PAGES, own_length);
        if let Some(area) = shmem::area() {
            area.scrub
                .comparison_cost
                .store(began.elapsed().as_micros() as u64, Relaxed);
        }
        found.append(&mut self.record.zeros);
        found.splice(..0, self.record.marks.iter().filter_map(Mark::gap));
        let open = found.into_iter().filter_map(|gap| self.still_open(gap));
        let open = Vec::from_iter(open.take(10 * MAX_MARKS));
        let after = own_position();
        if !open.is_empty()
            && !latch::try_poll(REPLAY_TIMEOUT, || SqlResult::Ok(position(&mut other)? >= after))?
        {
            return Ok(());
        }
        let mut owed: Vec<Gap> = Vec::new();
        for gap in open {
            if !owed.iter().any(|known| known.first == gap.first) && is_owed(&mut other, gap.first, before)? {
                owed.push(gap);
            }
        }
        let is_open = |mark: &Mark| owed.iter().any(|gap| mark.covers(gap.first));
        let had_marks = !self.record.marks.is_empty();
        self.record
            .marks
            .retain(|mark| mark.missing == 0 || is_open(mark));
        self.report_if_sound(had_marks);
        self.mark_gaps(&mut other, &owed, before)
    }

    /// Asks the catalog about the gaps of one database, since a worker can open only one. The databases take turns.
    fn mark_gaps(&mut self, other: &mut Peer, owed: &[Gap], before: Lsn) -> SqlResult<()> {
        let earlier = self.record.lookup.take();
        let retried = earlier.filter(|lookup| owed.iter().any(|gap| gap.first.database == lookup.database));
        let drawn = owed.get(pg::now() as usize % owed.len().max(1));
        let Some(database) = retried
            .map(|it| it.database)
            .or(drawn.map(|gap| gap.first.database))
        else {
            return Ok(());
        };
        let gaps = owed.iter().filter(|gap| gap.first.database == database);
        if retried.is_some_and(|lookup| lookup.has_failed(pg::now(), before)) {
            gaps.for_each(|gap| self.mark(gap.first, gap.count));
            return Ok(());
        }
        self.record.lookup = Some(retried.unwrap_or(Lookup {
            database,
            since: pg::now(),
            other_position: position(other)?.0,
        }));
        self.save();
        if !self.connect(database) {
            return Ok(());
        }
        for gap in gaps {
            match has_relation(gap.first)? {
                Some(true) if is_owed(other, gap.first, before)? && self.lacks(gap.first) => {
                    self.mark(gap.first, gap.count);
                }
                Some(false) => self.record.marks.retain(|mark| !mark.covers(gap.first)),
                Some(true) | None => {}
            }
        }
        self.record.lookup = None;
        Ok(())
    }
}

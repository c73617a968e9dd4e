//! The token worker's part in read leases: it asks for this group's, puts them in force, and grants those of others.

use std::collections::HashMap;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::Duration;

use pg_ha_replication::consistency::followers::Followers;
use pg_ha_replication::consistency::lease::{Carried, HONOURED_FOR, LEASE_DURATION, Pace, RENEWAL_INTERVAL};
use pg_ha_replication::consistency::token::GroupId;

use super::observe::{Catalog, Row};
use crate::logical::catalog::tokens::{self as catalog, Grants, LeaseRequest, Move};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, boottime, server};
use crate::shmem;
use crate::shmem::leases::{self, Leases};
use crate::shmem::peer_group::HeardRequest;

/// What the worker remembers of another group.
#[derive(Default)]
struct Reader {
    pace: Pace,
    request: HeardRequest,
    keeps_up: bool,
}

#[derive(Default)]
pub(super) struct Lessor {
    asked_at: u64,
    readers: HashMap<GroupId, Reader>,
    /// The write sets whose tokens were here at the last step.
    held: Vec<i64>,
}

fn send(prefix: &str, content: &impl serde::Serialize) -> SqlResult<u64> {
    Ok(bgworker::in_transaction(|| {
        let end = catalog::emit(prefix, content, false);
        server::flush_wal(end);
        end
    })?)
}

/// The token's last move, if its recipient seems not to have it.
fn relayed(row: &Row, now: u64) -> Option<Move> {
    let last_write = row.shared.relay.read(|relay| relay.due(row.token.number, now))?;
    Some(Move {
        last_write: Some(last_write),
        ..Move::bare(row.id, row.token)
    })
}

impl Lessor {
    /// Call it before a write set is opened. `granted` has each slot's `granted_until`. Returns the time until the next step.
    pub(super) fn step(
        &mut self,
        shared: &Leases,
        catalog: &Catalog,
        followers: &Followers,
        here: GroupId,
        granted: &[u64],
    ) -> SqlResult<Duration> {
        let unlisted = shared.unlisted_until.load(Acquire);
        if unlisted > boottime::now_ms() {
            let ticket = shared.ticket(unlisted);
            shared.honoured.write(|honoured| {
                catalog
                    .other_groups()
                    .for_each(|group| honoured.add(group, ticket, unlisted))
            });
        }
        // Other groups do not wait for one that joins or has parted.
        let is_closed = shmem::database().is_some_and(|database| database.is_closed.load(Acquire));
        let mut least = u64::MAX;
        for row in &catalog.rows {
            let until = match row.token.holder == here {
                _ if is_closed || !row.is_complete() => 0,
                true => u64::MAX,
                false => granted[row.slot],
            };
            row.shared.lease.set(until);
            least = least.min(until);
        }
        shared.own.set(least);
        if catalog.other_groups().next().is_none() {
            return Ok(Duration::from_secs(1));
        }
        self.answer(shared, catalog, followers, here)?;
        let now = boottime::now_ms();
        if now >= self.asked_at + RENEWAL_INTERVAL.0 {
            self.asked_at = now;
            let applied = catalog
                .running_streams()
                .map(|(group, stream)| (group, stream.applied_lsn.load(Acquire)));
            let request = LeaseRequest {
                ticket: shared.ticket(now),
                applied: applied.collect(),
                relayed: catalog.rows.iter().filter_map(|row| relayed(row, now)).collect(),
            };
            let can_read = !is_closed && catalog.has_contact && catalog.rows.iter().all(Row::is_complete);
            if can_read && shared.has_succeeded() && !request.applied.is_empty() {
                send(catalog::LEASE_REQUEST_MESSAGE, &request)?;
            }
        }
        Ok(Duration::from_millis(self.asked_at + RENEWAL_INTERVAL.0 - now))
    }

    /// Answers the new requests. For a token that has just come, it answers the last ones again.
    fn answer(
        &mut self,
        shared: &Leases,
        catalog: &Catalog,
        followers: &Followers,
        here: GroupId,
    ) -> SqlResult<()> {
        let held = catalog.rows.iter().filter(|row| row.token.holder == here);
        let write_sets: Vec<i64> = held.clone().map(|row| row.id).collect();
        let has_arrived = write_sets.iter().any(|id| !self.held.contains(id));
        self.held.clone_from(&write_sets);
        let (now, mut asking, mut readers) = (boottime::now_ms(), Vec::new(), Vec::new());
        for (group, stream) in catalog.running_streams() {
            let (request, reader) = (
                stream.peer.lease_request.read(|last| *last),
                self.readers.entry(group).or_default(),
            );
            let is_new = std::mem::replace(&mut reader.request, request) != request;
            if is_new {
                reader.keeps_up = reader.pace.keeps_up(request.applied, now);
                asking.push(group);
            }
            let until = request.heard_at + HONOURED_FOR.0;
            if reader.keeps_up && until > now && (is_new || has_arrived) {
                stream.peer.keeps_up_until.store(until, Release);
                // The giver's next commit would wait until this lease has run out.
                if held
                    .clone()
                    .any(|row| catalog.is_unheard_by_giver(row, group, followers))
                {
                    continue;
                }
                readers.push((group, request.ticket));
                // Before the message: a commit that does not find the lease precedes it in the stream.
                if !write_sets.is_empty() {
                    shared
                        .honoured
                        .write(|honoured| honoured.add(group, request.ticket, until));
                }
            }
        }
        if !asking.is_empty() || !readers.is_empty() {
            let end = send(catalog::LEASE_MESSAGE, &Grants { readers, write_sets })?;
            for group in asking {
                self.readers.entry(group).or_default().pace.answered(end, now);
            }
        }
        Ok(())
    }
}

/// Turns the holder into a reader, before it commits a move. Returns the leases that the move must carry, if they are known.
pub(super) fn give_up(row: &Row, is_leaving: bool) -> Option<Vec<Carried>> {
    let (shared, now) = (leases::get()?, boottime::now_ms());
    let until = if row.is_complete() && !is_leaving {
        now + LEASE_DURATION.0
    } else {
        0
    };
    row.shared.granted_until.fetch_max(until, AcqRel);
    row.shared.lease.shorten(until);
    shared.own.shorten(until);
    let mut carried = shared.honoured.read(|honoured| honoured.running(now));
    carried.extend((until > 0).then(|| Carried {
        reader: row.token.holder,
        ticket: shared.ticket(now),
        left_ms: HONOURED_FOR.0,
    }));
    // At a shutdown, the worker may not have added the unlisted ones.
    let is_complete = !is_leaving || shared.unlisted_until.load(Acquire) <= now;
    is_complete.then_some(carried)
}

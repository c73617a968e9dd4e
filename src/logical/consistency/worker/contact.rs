//! The first contact with the other groups after a start. They may have removed this group by force while it was down, and
//! given its tokens to another. So it uses none until it has heard from them, unless one of its members has kept running.

use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::{Duration, Instant};

use super::observe::Catalog;
use crate::node::catalog::{self, Node};
use crate::node::peer::connection::{Peer, Purpose};
use crate::pg::error::SqlResult;
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::{self, bgworker, spi};
use crate::shmem::{self, tokens::Tokens};

/// The time between two looks at the group's other members.
const INTERVAL: Duration = Duration::from_secs(2);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Contact {
    /// The end of the WAL when the worker started.
    start: u64,
    next_look: Instant,
    has_looked: bool,
}

impl Contact {
    pub(super) fn new() -> Contact {
        Contact {
            start: pg::flushed_wal(),
            next_look: Instant::now(),
            has_looked: false,
        }
    }

    /// Sets [`Tokens::has_contact`] when it is due.
    pub(super) fn step(&mut self, shared: &Tokens, catalog: &Catalog) -> SqlResult<()> {
        let mut has_contact = shared.has_contact.load(Acquire) || catalog.has_heard_since(self.start);
        if Instant::now() >= self.next_look
            && shmem::is_group_of_several()
            && catalog.other_groups().next().is_some()
        {
            // The streams usually connect before the other members need to be asked.
            let asks_others = std::mem::replace(&mut self.has_looked, true);
            if has_contact {
                bgworker::read(record)?;
            } else {
                has_contact = bgworker::read(|| has_kept_running(asks_others))?;
            }
            self.next_look = Instant::now() + INTERVAL;
        }
        if has_contact {
            shared.has_contact.store(true, Release);
        }
        Ok(())
    }
}

/// Notes that the members that run now do so in a group with contact. That is due when a standby has connected.
fn record() -> SqlResult<()> {
    let sql = "INSERT INTO ha.token_contact SELECT true, now() \
                WHERE EXISTS (SELECT FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid) \
                               WHERE datid IS NULL AND r.state = 'streaming' \
                                 AND a.backend_start > coalesce((SELECT at FROM ha.token_contact), '-infinity')) \
                   ON CONFLICT (only_row) DO UPDATE SET at = excluded.at";
    spi::execute(sql, &[])?;
    Ok(())
}

/// Whether this server, or another member, was started before the recorded contact.
fn has_kept_running(asks_others: bool) -> SqlResult<bool> {
    let sql = "SELECT pg_postmaster_start_time() < at, extract(epoch FROM at)::text FROM ha.token_contact";
    let recorded: Option<(bool, String)> = spi::read_one(sql, &[], columns!(_, _))?;
    let (Some((is_older, at)), Some(local)) = (recorded, shmem::local_node()) else {
        return Ok(false);
    };
    if is_older || !asks_others {
        return Ok(is_older);
    }
    let own = local.node_id.cast_signed();
    let members = catalog::group_of(|node| node.node_id == own)?;
    let mut others = members
        .iter()
        .filter(|node| node.node_id != own && node.has_data());
    Ok(others.any(|member| has_run_since(member, &at)))
}

fn has_run_since(member: &Node, epoch: &str) -> bool {
    let sql = "SELECT (extract(epoch FROM pg_catalog.pg_postmaster_start_time()) < $1::numeric)::text";
    Peer::connect_within(
        &member.dsn,
        Purpose::Sql,
        InterruptMode::Interruptible,
        MEMBER_TIMEOUT,
    )
    .and_then(|mut peer| peer.query(sql, &[epoch]))
    .is_ok_and(|rows| rows.value().as_deref() == Some("true"))
}

//! What the token worker knows: the write sets as last read, and the state of the streams.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Acquire;

use pg_ha_model::Millis;
use pg_ha_model::marker::FIRST_CONTACT;
use pg_ha_replication::consistency::followers::Followers;
use pg_ha_replication::consistency::lease::HONOURED_FOR;
use pg_ha_replication::consistency::policy::{Facts, REQUEST_INTERVAL};
use pg_ha_replication::consistency::token::{GroupId, Token};

use crate::logical::catalog::{strict_checks, tokens as catalog};
use crate::node::release::has_catalog;
use crate::pg::error::SqlResult;
use crate::pg::{boottime, spi};
use crate::shmem::layout::Subscription;
use crate::shmem::tokens::{self, TokenSlot};
use crate::shmem::{Status, subscription};

/// A group that is further behind does not ask. Nobody could write while it catches up.
const MAX_BACKLOG_BYTES: u64 = 8 << 20;

/// A request counts while its sender's stream brings something. That is stricter than the judgement of silence, for which
/// an answer to a new connection is enough.
const MAX_PAUSE: Millis = Millis(4 * REQUEST_INTERVAL.0);

pub(super) struct Row {
    pub(super) id: i64,
    pub(super) slot: usize,
    pub(super) shared: &'static TokenSlot,
    pub(super) token: Token,
    /// See [`TokenSlot::arrival`].
    pub(super) arrival: u32,
    pub(super) covers_database: bool,
    /// Why this group lacks writes that it has received.
    obstacle: Option<String>,
    /// The token is here, but the group lacks [`tokens::Tokens::has_contact`].
    is_in_doubt: bool,
}

struct Group {
    id: GroupId,
    name: String,
    subscription_id: Option<i32>,
}

pub(super) struct Catalog {
    pub(super) rows: Vec<Row>,
    /// This group's.
    name: String,
    others: Vec<Group>,
    pub(super) can_lose_commits: bool,
    pub(super) has_contact: bool,
}

/// The progress of this group's appliers: each one's position, and when it was last seen to move or to be idle.
#[derive(Default)]
pub(super) struct Appliers(HashMap<GroupId, (u64, u64)>);

impl Appliers {
    pub(super) fn observe(&mut self, catalog: &Catalog, now: u64) {
        for (group, stream) in catalog.running_streams() {
            let (applied, known) = (stream.applied_lsn.load(Acquire), self.0.entry(group).or_default());
            if applied != known.0 || applied >= stream.received_lsn.load(Acquire) {
                *known = (applied, now);
            }
        }
    }

    fn is_stuck(&self, group: GroupId, now: u64) -> bool {
        self.0.get(&group).is_some_and(|(_, at)| now >= at + MAX_PAUSE.0)
    }
}

impl Row {
    pub(super) fn is_complete(&self) -> bool {
        self.obstacle.is_none() && !self.is_in_doubt
    }
}

impl Group {
    fn stream(&self) -> Option<&'static Subscription> {
        subscription::find(self.subscription_id?)
    }

    fn running_stream(&self) -> Option<&'static Subscription> {
        self.stream()
            .filter(|stream| stream.status() == Status::Replicating)
    }

    fn is_heard(&self) -> bool {
        self.running_stream()
            .is_some_and(|stream| boottime::now_ms() < stream.contact.received_at() + MAX_PAUSE.0)
    }

    fn has_backlog(&self) -> bool {
        self.running_stream().is_some_and(|stream| {
            stream
                .provider_lsn
                .load(Acquire)
                .saturating_sub(stream.applied_lsn.load(Acquire))
                > MAX_BACKLOG_BYTES
        })
    }
}

impl Catalog {
    pub(super) fn read(here: GroupId) -> SqlResult<Catalog> {
        if !has_catalog() {
            return Ok(Catalog {
                rows: Vec::new(),
                name: String::new(),
                others: Vec::new(),
                can_lose_commits: false,
                has_contact: false,
            });
        }
        let mut others = spi::read(
            "SELECT node_id, group_name::text, subscription_id \
               FROM ha.node_catalog LEFT JOIN ha.subscription_catalog ON provider_node_id = node_id \
              WHERE kind IN ('data', 'former')",
            &[],
            columns!(Group: id, name, subscription_id),
        )?;
        let own = others.extract_if(.., |group| group.id == here).last();
        let rows = spi::read(include_str!("write_sets.sql"), &[], |row| {
            let (id, slot, obstacle) = (row.get(1)?, row.get::<i32>(2)? as usize, row.maybe(7)?);
            let token = Token {
                number: row.get(3)?,
                holder: row.get(4)?,
                giver: row.get(5)?,
            };
            let arrival = row.get::<i64>(6)? as u32;
            let covers_database = row.get(8)?;
            Ok(tokens::slot(slot).map(|shared| Row {
                id,
                slot,
                shared,
                token,
                arrival,
                covers_database,
                obstacle,
                is_in_doubt: false,
            }))
        })?;
        let rows: Vec<Row> = rows.into_iter().flatten().collect();
        // A group that has left its cluster, or has outlived it, holds all tokens.
        for row in rows
            .iter()
            .filter(|row| others.is_empty() && row.token.holder != here)
        {
            catalog::store(row.id, row.token.handed_to(here), None)?;
        }
        let can_lose_commits = !others.is_empty() && strict_checks::can_lose_commits()?;
        Ok(Catalog {
            rows,
            name: own.map(|group| group.name).unwrap_or_default(),
            others,
            can_lose_commits,
            has_contact: false,
        })
    }

    pub(super) fn set_contact(&mut self, has_contact: bool, here: GroupId) {
        self.has_contact = has_contact;
        for row in &mut self.rows {
            row.is_in_doubt = !has_contact && row.token.holder == here;
        }
    }

    /// Whether all other groups stream to this one, or one that has contact itself has applied its WAL beyond `start`. Only
    /// such a group asks for leases, and two groups that were removed together must not vouch for each other.
    pub(super) fn has_heard_since(&self, start: u64) -> bool {
        let vouches =
            |(_, stream): (_, &Subscription)| stream.peer.lease_request.read(|last| last.applied) > start;
        let mut providers = self.others.iter().filter(|group| group.subscription_id.is_some());
        providers.all(Group::is_heard) || self.running_streams().any(vouches)
    }

    pub(super) fn other_groups(&self) -> impl Iterator<Item = GroupId> {
        self.others.iter().map(|group| group.id)
    }

    pub(super) fn running_streams(&self) -> impl Iterator<Item = (GroupId, &'static Subscription)> {
        self.others
            .iter()
            .filter_map(|group| Some((group.id, group.running_stream()?)))
    }

    /// How far each other group has reported to have applied this one's stream.
    pub(super) fn reports(&self) -> impl Iterator<Item = (GroupId, u64)> {
        let reported = |stream: &Subscription| {
            let confirmed = stream.confirmation.read(|known| known.lsn);
            confirmed.max(stream.peer.lease_request.read(|last| last.applied))
        };
        (self.others.iter()).map(move |group| (group.id, group.stream().map_or(0, reported)))
    }

    /// How far this group has applied the streams of these.
    pub(super) fn applied_of(&self, groups: &[GroupId]) -> Vec<(GroupId, u64)> {
        let applied = |id: &GroupId| Some((*id, self.group(*id)?.stream()?.applied_lsn.load(Acquire)));
        groups.iter().filter_map(applied).collect()
    }

    /// Whether the token's giver could take it back now, but not after a write of `group`. Only its requests for leases
    /// can say that this has changed.
    pub(super) fn is_unheard_by_giver(&self, row: &Row, group: GroupId, followers: &Followers) -> bool {
        let (giver, now) = (row.token.giver, boottime::now_ms());
        self.group(giver).and_then(Group::stream).is_some_and(|stream| {
            stream.peer.unheard.read(|unheard| unheard.contains(group))
                && now < stream.peer.lease_request.read(|last| last.heard_at) + HONOURED_FOR.0
                && followers.advances(giver, now)
        })
    }

    /// The requesters that may get the token once they have shown that they can use it.
    pub(super) fn candidates(&self, row: &Row, followers: &Followers) -> Vec<GroupId> {
        self.requesters(row)
            .filter(|group| !self.is_unheard_by_giver(row, *group, followers))
            .collect()
    }

    /// Whether a session or another group waits for a token that cannot move at once, or a read lease for an obstacle's end.
    pub(super) fn is_wanted(&self) -> bool {
        self.rows.iter().any(|row| {
            row.shared.waiting.load(Acquire) > 0
                || !row.is_complete()
                || self.requesters(row).any(|group| group != row.token.holder)
        })
    }

    fn requesters(&self, row: &Row) -> impl Iterator<Item = GroupId> {
        self.others
            .iter()
            .filter(|group| row.shared.is_requested_by(group.id) && group.is_heard())
            .map(|group| group.id)
    }

    fn group(&self, id: GroupId) -> Option<&Group> {
        self.others.iter().find(|group| group.id == id)
    }

    pub(super) fn facts(
        &self,
        row: &Row,
        here: GroupId,
        successor: Option<GroupId>,
        has_long_writer: bool,
        is_confirming: bool,
    ) -> Facts {
        // The part of a holder gives its token to a survivor, which this group may not know of yet.
        let can_receive = self
            .group(row.token.holder)
            .is_none_or(|holder| holder.running_stream().is_some() && !holder.has_backlog());
        Facts {
            now: boottime::now_ms(),
            here,
            token: row.token,
            is_complete: row.is_complete(),
            is_awaited: row.shared.waiting.load(Acquire) > 0,
            can_receive: can_receive && !self.can_lose_commits,
            successor: successor.filter(|_| !self.can_lose_commits),
            has_long_writer,
            is_confirming,
            retry_by: row.shared.retry_by.load(Acquire),
            round_trip: row.shared.round_trip.load(Acquire),
        }
    }

    /// What a waiting session or group waits for, as words that follow "waiting for". Empty if there is none.
    pub(super) fn blocked_by(
        &self,
        row: &Row,
        facts: &Facts,
        followers: &Followers,
        appliers: &Appliers,
        long_writers: &[i32],
    ) -> String {
        const ASYNC: &str = "this group's sync policy to be other than async";
        if let Some(obstacle) = &row.obstacle {
            return obstacle.clone();
        }
        if row.is_in_doubt {
            return FIRST_CONTACT.to_owned();
        }
        if row.token.holder == facts.here {
            let writers = long_writers.iter().map(|pid| match pid {
                0 => "a prepared transaction".to_owned(),
                _ => format!("the transaction of process {pid}"),
            });
            return match self.requesters(row).next().and_then(|id| self.group(id)) {
                None => String::new(),
                Some(_) if self.can_lose_commits => ASYNC.to_owned(),
                Some(_) if !long_writers.is_empty() => writers.collect::<Vec<_>>().join(", "),
                Some(_) if facts.successor.is_some() => "running transactions".to_owned(),
                Some(requester) => match self.group(row.token.giver) {
                    Some(giver) if self.is_unheard_by_giver(row, requester.id, followers) => {
                        format!("changes to arrive {}", link(&requester.name, &giver.name))
                    }
                    _ => format!("group \"{}\" to apply the earlier writes", requester.name),
                },
            };
        }
        match self.group(row.token.holder) {
            _ if !facts.is_awaited => String::new(),
            _ if self.can_lose_commits => ASYNC.to_owned(),
            None => "ha.node_part() to recover the token of a parted group".to_owned(),
            Some(holder) => self.obstacle_towards(holder, row, facts, followers, appliers),
        }
    }

    /// What keeps the token of another group from coming here.
    fn obstacle_towards(
        &self,
        holder: &Group,
        row: &Row,
        facts: &Facts,
        followers: &Followers,
        appliers: &Appliers,
    ) -> String {
        let inbound = |group: &Group| {
            format!(
                "group \"{}\", from which no changes arrive {}",
                group.name,
                link(&group.name, &self.name)
            )
        };
        let outbound = |group: &Group| {
            format!(
                "group \"{}\", which applies no changes {}",
                group.name,
                link(&self.name, &group.name)
            )
        };
        let Some(stream) = holder.running_stream() else {
            return inbound(holder);
        };
        // The holder's stream can wait for the move of another write set's token.
        if stream.peer.awaits_move.load(Acquire)
            && let Some(missing) =
                (self.others.iter()).find(|group| group.id != holder.id && !group.is_heard())
        {
            return inbound(missing);
        }
        match self.group(row.token.giver) {
            _ if holder.has_backlog() => {
                format!("group \"{}\", whose changes are not applied yet", holder.name)
            }
            _ if !holder.is_heard() => inbound(holder),
            // Its reports may only be waiting in this group's queue.
            _ if followers.has_stalled(holder.id, facts.now) && !appliers.is_stuck(holder.id, facts.now) => {
                outbound(holder)
            }
            Some(giver)
                if giver
                    .stream()
                    .is_some_and(|stream| stream.peer.unheard.read(|set| set.contains(facts.here))) =>
            {
                outbound(giver)
            }
            _ => format!("group \"{}\"", holder.name),
        }
    }
}

fn link(from: &str, to: &str) -> String {
    format!("{} \"{from}\" to \"{to}\"", tokens::NAMES_LINK)
}

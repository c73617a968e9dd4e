//! The subscribers of a shared listener: who listens on which channel, and the notifications that wait for each.
//!
//! The listener talks to its backend in *rounds*. A round changes the backend's channels, and when it has ended, every
//! notification that was committed before it began has arrived.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::listen::Channel;

use crate::memory::{self, Charge, LARGE};
use crate::time::micros;
use crate::wire::{self, SqlError};

/// The bytes that may wait for one client, and for all. A notification for several clients is stored once.
pub const MAX_BACKLOG: usize = 32 << 20;
const MAX_TOTAL: usize = 128 << 20;
/// The memory of a place in a queue.
const ENTRY: usize = size_of::<Notification>();
/// Beyond this backlog the listener waits for a client that has read within `READS_WITHIN`, for at most `READER_TIMEOUT`.
const CROWDED: usize = 4 << 20;
const READS_WITHIN: Duration = Duration::from_millis(250);
const READER_TIMEOUT: Duration = Duration::from_secs(5);

/// The body of a NotificationResponse.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    body: Arc<[u8]>,
    /// What it adds to the memory of all queues.
    share: usize,
}

impl Notification {
    /// None if the body has another form.
    pub fn new(body: &[u8]) -> Option<Notification> {
        wire::string(wire::number(body)?.1)?;
        Some(Notification {
            body: body.into(),
            share: body.len() + ENTRY,
        })
    }

    /// The sender's process id.
    pub fn pid(&self) -> u32 {
        wire::number(&self.body).map_or(0, |(pid, _)| pid)
    }

    /// Its channel and payload, each with a zero byte.
    pub fn text(&self) -> &[u8] {
        self.body.get(4..).unwrap_or_default()
    }

    /// Its channel.
    pub fn channel(&self) -> &[u8] {
        wire::string(self.text()).map_or(&[], |(channel, _)| channel)
    }

    /// What it adds to a client's backlog.
    pub fn size(&self) -> usize {
        self.body.len() + ENTRY
    }
}

/// The error of a client that is disconnected so that it looks for itself.
pub fn missed(reason: impl Into<String>) -> SqlError {
    SqlError::new(
        "57P01",
        "terminating connection because it may have missed notifications",
    )
    .detail(reason)
    .hint("Connect again, repeat LISTEN, and check what has changed meanwhile.")
}

/// The error of a client whose backlog is too large.
pub fn overflow() -> SqlError {
    SqlError::new(
        "54000",
        "terminating connection because too many notifications wait for it",
    )
    .detail("The router keeps up to 32 MB for one client, 128 MB for one role and database, and less if it is short of memory.")
    .hint("Read from the connection, and keep its transactions short.")
}

struct Subscriber<W> {
    address: W,
    channels: BTreeSet<Channel>,
    queue: VecDeque<Notification>,
    backlog: usize,
    has_overflowed: bool,
    /// It has been woken, and has not looked since.
    is_woken: bool,
    read_at: u64,
    /// When its backlog became [`CROWDED`], unless it has been empty since.
    crowded_at: Option<u64>,
}

impl<W: Copy> Subscriber<W> {
    fn wake(&mut self, wakes: &mut Vec<W>) {
        if !std::mem::replace(&mut self.is_woken, true) {
            wakes.push(self.address);
        }
    }
}

/// What a subscriber finds when it looks.
#[derive(Debug, Clone, Default)]
pub struct News {
    /// How many notifications wait for it.
    pub waiting: usize,
    /// The last round that has ended.
    pub round: u64,
    /// Why it must be disconnected.
    pub failure: Option<SqlError>,
}

/// What a round changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// The channels to listen on.
    pub added: Vec<Channel>,
    /// Those to listen on no longer.
    pub removed: Vec<Channel>,
}

/// The subscribers of one shared listener, by the ids of their clients. `W` says where a client is woken.
pub struct Subscribers<W> {
    /// The clients to wake; the caller takes them after each call.
    pub wakes: Vec<W>,
    all: BTreeMap<u64, Subscriber<W>>,
    channels: BTreeMap<Channel, BTreeSet<u64>>,
    /// The backend's channels, and those that may differ from the subscribers'.
    listening: BTreeSet<Channel>,
    changed: BTreeSet<Channel>,
    /// Each subscriber that waits for a round, with that round.
    awaiting: VecDeque<(u64, u64)>,
    begun: u64,
    ended: u64,
    total: usize,
    memory: Charge,
    failure: Option<SqlError>,
}

impl<W> Default for Subscribers<W> {
    fn default() -> Self {
        Subscribers {
            wakes: Vec::new(),
            all: BTreeMap::new(),
            channels: BTreeMap::new(),
            listening: BTreeSet::new(),
            changed: BTreeSet::new(),
            awaiting: VecDeque::new(),
            begun: 0,
            ended: 0,
            total: 0,
            memory: Charge::default(),
            failure: None,
        }
    }
}

impl<W: Copy> Subscribers<W> {
    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Adds a subscriber without channels. False means that the listener has ended.
    pub fn join(&mut self, id: u64, address: W) -> bool {
        if self.failure.is_none() {
            let subscriber = Subscriber {
                address,
                channels: BTreeSet::new(),
                queue: VecDeque::new(),
                backlog: 0,
                has_overflowed: false,
                is_woken: false,
                read_at: 0,
                crowded_at: None,
            };
            self.all.insert(id, subscriber);
        }
        self.failure.is_none()
    }

    /// Removes a subscriber.
    pub fn leave(&mut self, id: u64) {
        self.subscribe(id, BTreeSet::new());
        self.all.remove(&id);
    }

    /// Sets a subscriber's channels, and drops what waits for it on others. The next round tells the backend.
    pub fn subscribe(&mut self, id: u64, channels: BTreeSet<Channel>) {
        self.rewrite(id, |mut queue| {
            queue.retain(|waiting| channels.contains(waiting.channel()));
            queue
        });
        let Some(subscriber) = self.all.get_mut(&id) else {
            return;
        };
        for channel in channels.symmetric_difference(&subscriber.channels) {
            let ids = self.channels.entry(channel.clone()).or_default();
            if !ids.insert(id) {
                ids.remove(&id);
            }
            let is_wanted = !ids.is_empty();
            if !is_wanted {
                self.channels.remove(channel);
            }
            if is_wanted != self.listening.contains(channel) {
                self.changed.insert(channel.clone());
            }
        }
        subscriber.channels = channels;
    }

    /// Replaces what waits for a subscriber.
    pub fn rewrite(
        &mut self,
        id: u64,
        change: impl FnOnce(VecDeque<Notification>) -> VecDeque<Notification>,
    ) {
        let shares =
            |queue: &VecDeque<Notification>| queue.iter().map(|waiting| waiting.share).sum::<usize>();
        if let Some(subscriber) = self.all.get_mut(&id) {
            self.total -= shares(&subscriber.queue);
            subscriber.queue = change(std::mem::take(&mut subscriber.queue));
            subscriber.backlog = subscriber.queue.iter().map(Notification::size).sum();
            self.total += shares(&subscriber.queue);
            self.memory.set(self.total);
        }
    }

    /// Asks for a round that begins after this call. Returns its number.
    pub fn request_round(&mut self, id: u64) -> u64 {
        self.awaiting.push_back((id, self.begun + 1));
        self.begun + 1
    }

    /// What there is for a subscriber. It is woken when there is more.
    pub fn look(&mut self, id: u64) -> News {
        let Some(subscriber) = self.all.get_mut(&id) else {
            return News::default();
        };
        subscriber.is_woken = false;
        News {
            waiting: subscriber.queue.len(),
            round: self.ended,
            failure: subscriber
                .has_overflowed
                .then(overflow)
                .or_else(|| self.failure.clone()),
        }
    }

    /// How many notifications wait for a subscriber in front of the first from `pid` that follows `own` others from it.
    pub fn count_through(&self, id: u64, pid: u32, own: usize) -> usize {
        self.all.get(&id).map_or(0, |subscriber| {
            let mut sent = subscriber
                .queue
                .iter()
                .enumerate()
                .filter(|(_, waiting)| waiting.pid() == pid);
            sent.nth(own).map_or(subscriber.queue.len(), |(index, _)| index)
        })
    }

    /// Takes a subscriber's first notifications, up to `count`, until they have `bytes`.
    pub fn take(&mut self, id: u64, count: usize, bytes: usize, now: u64) -> Vec<Notification> {
        let (mut taken, mut size) = (Vec::new(), 0);
        if let Some(subscriber) = self.all.get_mut(&id) {
            while taken.len() < count
                && size < bytes
                && let Some(next) = subscriber.queue.pop_front()
            {
                (size, self.total) = (size + next.size(), self.total - next.share);
                taken.push(next);
            }
            (subscriber.backlog, subscriber.read_at) = (subscriber.backlog - size, now);
            if subscriber.queue.is_empty() {
                subscriber.crowded_at = None;
                subscriber.queue.shrink_to(16);
            }
        }
        self.memory.set(self.total);
        taken
    }

    /// Begins a round, if one is due or `is_forced`.
    pub fn begin_round(&mut self, is_forced: bool) -> Option<Round> {
        if self.awaiting.is_empty() && self.changed.is_empty() && !is_forced {
            return None;
        }
        self.begun += 1;
        let mut round = Round::default();
        for channel in std::mem::take(&mut self.changed) {
            match self.channels.contains_key(&channel) {
                true if self.listening.insert(channel.clone()) => round.added.push(channel),
                false if self.listening.remove(&channel) => round.removed.push(channel),
                _ => {}
            }
        }
        Some(round)
    }

    /// The backend has answered the round that began last.
    pub fn end_round(&mut self) {
        self.ended = self.begun;
        while let Some(&(id, _)) = self.awaiting.front().filter(|(_, round)| *round <= self.ended) {
            self.awaiting.pop_front();
            if let Some(subscriber) = self.all.get_mut(&id) {
                subscriber.wake(&mut self.wakes);
            }
        }
    }

    /// The listener has another backend, which has no channels yet.
    pub fn restart(&mut self) {
        self.listening.clear();
        self.changed = self.channels.keys().cloned().collect();
    }

    /// Queues a notification of the backend for the subscribers of its channel.
    pub fn publish(&mut self, mut notification: Notification, now: u64) {
        let Some(ids) = self.channels.get(notification.channel()) else {
            return;
        };
        notification.share = notification.body.len() / ids.len() + ENTRY;
        let mut overflowed = Vec::new();
        for id in ids {
            let Some(subscriber) = self.all.get_mut(id).filter(|found| !found.has_overflowed) else {
                continue;
            };
            subscriber.queue.push_back(notification.clone());
            subscriber.backlog += notification.size();
            self.total += notification.share;
            subscriber.wake(&mut self.wakes);
            if subscriber.backlog > CROWDED {
                subscriber.crowded_at.get_or_insert(now);
            }
            if subscriber.backlog > MAX_BACKLOG {
                overflowed.push(*id);
            }
        }
        self.memory.set(self.total);
        overflowed.into_iter().for_each(|id| self.give_up(id));
        while (self.total > MAX_TOTAL || self.total >= LARGE && memory::check(self.total, 0).is_err())
            && let Some((&id, _)) = self.all.iter().max_by_key(|(_, subscriber)| subscriber.backlog)
        {
            self.give_up(id);
        }
    }

    fn give_up(&mut self, id: u64) {
        self.rewrite(id, |_| VecDeque::new());
        if let Some(subscriber) = self.all.get_mut(&id) {
            subscriber.has_overflowed = true;
            subscriber.wake(&mut self.wakes);
        }
    }

    /// Whether the listener should leave a burst in the server's queue for a moment, because a client is reading it.
    pub fn is_crowded(&self, now: u64) -> bool {
        self.all.values().any(|subscriber| {
            subscriber.backlog > CROWDED
                && now < subscriber.read_at + micros(READS_WITHIN)
                && subscriber
                    .crowded_at
                    .is_some_and(|since| now < since + micros(READER_TIMEOUT))
        })
    }

    /// The listener ends. Its subscribers get this error, and no other can join.
    pub fn fail(&mut self, error: SqlError) {
        self.failure = Some(error);
        self.all
            .values_mut()
            .for_each(|subscriber| subscriber.wake(&mut self.wakes));
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn notification(pid: u32, channel: &str, payload: &str) -> Notification {
        let body = [
            &pid.to_be_bytes(),
            channel.as_bytes(),
            b"\0",
            payload.as_bytes(),
            b"\0",
        ]
        .concat();
        Notification::new(&body).unwrap()
    }

    fn with(lists: &[&[&str]]) -> Subscribers<u64> {
        // The tests of a process share one limit.
        memory::set_size(usize::MAX);
        let mut subscribers = Subscribers::default();
        for (list, id) in lists.iter().zip(1..) {
            assert!(subscribers.join(id, id));
            subscribers.subscribe(id, list.iter().map(|name| name.as_bytes().to_vec()).collect());
        }
        subscribers
    }

    #[test]
    fn the_backend_listens_while_any_subscriber_does() {
        let mut subscribers = with(&[&["a", "b"], &["b"]]);
        assert_eq!(subscribers.begin_round(false).unwrap().added, [b"a", b"b"]);
        assert_eq!(subscribers.begin_round(false), None);
        subscribers.leave(1);
        assert_eq!(subscribers.begin_round(false).unwrap().removed, [b"a"]);
        subscribers.restart();
        assert_eq!(subscribers.begin_round(false).unwrap().added, [b"b"]);
    }

    #[test]
    fn a_round_that_is_under_way_does_not_count() {
        let mut subscribers = with(&[&["a"]]);
        subscribers.begin_round(false).unwrap();
        let round = subscribers.request_round(1);
        subscribers.end_round();
        assert!(subscribers.look(1).round < round && subscribers.wakes.is_empty());
        subscribers.begin_round(false).unwrap();
        subscribers.end_round();
        assert!(subscribers.look(1).round == round && subscribers.wakes == [1]);
    }

    #[test]
    fn only_the_client_that_does_not_read_is_given_up() {
        let (mut subscribers, large) = (with(&[&["a"], &["a"]]), notification(7, "a", &"x".repeat(7999)));
        for now in 1_000_000..1_005_000 {
            subscribers.publish(large.clone(), now);
            assert!(!subscribers.is_crowded(now));
            assert_eq!(subscribers.take(2, 9, 1 << 16, now).len(), 1);
        }
        assert_eq!(subscribers.look(1).failure, Some(overflow()));
        assert!(subscribers.look(2).failure.is_none() && subscribers.total == 0);
    }

    #[test]
    fn a_reader_holds_a_burst_back_for_a_limited_time() {
        let (mut subscribers, large) = (with(&[&["a"]]), notification(7, "a", &"x".repeat(7999)));
        (0..1000).for_each(|_| subscribers.publish(large.clone(), 0));
        for (now, is_crowded) in [(1_000_000, true), (6_000_000, false)] {
            subscribers.take(1, 1, 1, now);
            assert_eq!(subscribers.is_crowded(now), is_crowded);
        }
    }

    #[test]
    fn many_small_backlogs_are_bounded_together() {
        let names: Vec<String> = (0..8).map(|number| number.to_string()).collect();
        let lists: Vec<[&str; 1]> = names.iter().map(|name| [name.as_str()]).collect();
        let mut subscribers = with(&lists.iter().map(|list| &list[..]).collect::<Vec<_>>());
        for name in &names {
            let large = notification(7, name, &"x".repeat(7999));
            (0..3000).for_each(|_| subscribers.publish(large.clone(), 0));
        }
        let failed = (1..=8)
            .filter(|id| subscribers.look(*id).failure.is_some())
            .count();
        assert!(subscribers.total <= MAX_TOTAL && failed == 3, "{failed}");
    }
}

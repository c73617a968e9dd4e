//! A session's channels, and whether its notifications come from its own backend or from a shared listener.
//!
//! `LISTEN` always runs on the session's own backend, which then pins the session. Between two transactions the channels
//! *move* to the shared listener, or back. Both backends listen meanwhile, and both receive a *mark*, a notification of the
//! router's. The server sends notifications in the order of their commits, so the mark is the same point in both streams.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use pg_ha_router_api::backend::{BackendReport, Pin};
use pg_ha_router_api::directive::Directive;
use pg_ha_router_api::listen::{self, Channel, UNLISTED};

use super::link::{Link, Parameters};
use super::queue::{Reply, Sender};
use super::transaction::IDLE;
use crate::subscribers::{self, MAX_BACKLOG, Notification};
use crate::wire::{self, SqlError};

/// The process id in another client's notification, if the true one is that which this client takes for its own.
const ANOTHER_PID: u32 = 0;

/// Where a session's channels must move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Move {
    /// To the shared listener.
    Share,
    /// Back to its own backend.
    Pin,
}

/// A session's channels.
#[derive(Default)]
pub struct Listening {
    /// The process id that the client takes for its own: that of its login, or the last that `pg_backend_pid()` has shown.
    pub known_pid: Option<u32>,
    /// Its channels may move to a shared listener.
    pub may_share: bool,
    /// All of its channels, encoded, in the server's order.
    pub(super) list: Arc<str>,
    /// The channels that the shared listener has for it.
    pub shared: BTreeSet<Channel>,
    /// It has others.
    has_own: bool,
    /// `shared` has lost a channel since the caller last asked.
    has_shrunk: bool,
    /// No shared listener was to be had for this list.
    is_declined: bool,
    /// The move that is due. It can begin once the session is idle.
    pub due: Option<Move>,
    pub(super) is_marking: bool,
    /// What its backend has sent while it also had shared channels. True if the shared listener has the same.
    held: Vec<(Notification, bool)>,
    pub(super) held_size: usize,
    /// As in [`BackendReport`], since the last ReadyForQuery that was held.
    was_notified: bool,
    own_notifications: usize,
    /// No reply is taken from the backend, other than to the router's commands, until [`Listening::resume`].
    pub is_paused: bool,
    owes_ready: bool,
}

impl Listening {
    pub(super) fn note_report(&mut self, report: &BackendReport<'_>) {
        if !self.shared.is_empty() {
            self.was_notified |= report.was_notified;
            self.own_notifications += report.own_notifications as usize;
        }
        let Some(list) = report.channels.filter(|list| **list != *self.list) else {
            return;
        };
        (self.list, self.is_declined, self.has_own) = (list.into(), false, true);
        if list != UNLISTED {
            let (all, before) = (listen::decode(list).collect::<BTreeSet<_>>(), self.shared.len());
            self.shared.retain(|channel| all.contains(channel));
            self.has_shrunk |= self.shared.len() < before;
            self.has_own = self.shared.len() < all.len();
        }
    }

    /// Whether the client's next message must wait until all earlier ones are answered, so that its channels can move.
    pub(super) fn holds_requests(&self) -> bool {
        self.due.is_some() && !self.shared.is_empty()
    }

    /// Whether [`Listening::shared`] has lost any since the last call.
    pub fn take_shrunk(&mut self) -> bool {
        std::mem::take(&mut self.has_shrunk)
    }

    /// Whether a notification must reach the client before the ReadyForQuery that is held, and how many are its own.
    pub fn take_notified(&mut self) -> Option<usize> {
        let own = std::mem::take(&mut self.own_notifications);
        let is_due = std::mem::take(&mut self.was_notified) || !self.held.is_empty();
        is_due.then_some(own)
    }

    /// Ends a pause, and sends the ReadyForQuery that was held.
    pub fn resume(&mut self, to_client: &mut Vec<u8>) {
        self.is_paused = false;
        if std::mem::take(&mut self.owes_ready) {
            wire::put_ready(to_client, IDLE);
        }
    }

    /// Sends what its backend has sent, after it has lost its last shared channel.
    pub fn release_held(&mut self, backend_pid: u32, to_client: &mut Vec<u8>) {
        self.held_size = 0;
        for (notification, is_shared) in std::mem::take(&mut self.held) {
            if !is_shared {
                self.put_with_pid(&notification, Some(backend_pid), to_client);
            }
        }
    }

    /// Adds what its backend has sent to the shared listener's queue, after a move has become needless.
    pub fn merge_held(&mut self, queue: VecDeque<Notification>) -> VecDeque<Notification> {
        self.held_size = 0;
        merge(queue, std::mem::take(&mut self.held))
    }

    /// Begins the move that is due. Returns the channels that the shared listener must have before the mark.
    pub fn begin_move(&mut self, mark: u64) -> BTreeSet<Channel> {
        self.is_paused = true;
        let mut channels = self.shared.clone();
        channels.insert(listen::mark_channel(mark));
        if self.due == Some(Move::Share) {
            channels.extend(listen::decode(&self.list));
        }
        channels
    }

    /// Leaves the channels on its own backend until they change. False means that it is too late for that.
    pub fn decline_move(&mut self) -> bool {
        let is_possible = self.shared.is_empty() && !self.is_marking;
        if is_possible {
            (self.due, self.is_declined) = (None, true);
        }
        is_possible
    }

    /// Ends a move. Takes the shared listener's queue, and returns the client's. None if a stream lacks the mark.
    pub fn end_move(
        &mut self,
        mark: u64,
        mut queue: VecDeque<Notification>,
    ) -> Option<VecDeque<Notification>> {
        let channel = listen::mark_channel(mark);
        let mut held = std::mem::take(&mut self.held);
        let mut queue_after = queue.split_off(queue.iter().position(|waiting| waiting.channel() == channel)?);
        let held_after = held.split_off(held.iter().position(|(own, _)| own.channel() == channel)?);
        queue.retain(|waiting| self.shared.contains(waiting.channel()));
        let mut merged = merge(queue, held);
        let is_shared = self.due == Some(Move::Share);
        if is_shared {
            merged.extend(queue_after.drain(1..))
        } else {
            merged.extend(held_after.into_iter().skip(1).map(|(own, _)| own))
        }
        *self = Listening {
            shared: listen::decode(&self.list).filter(|_| is_shared).collect(),
            has_own: !is_shared,
            list: Arc::clone(&self.list),
            is_paused: true,
            owes_ready: self.owes_ready,
            known_pid: self.known_pid,
            may_share: self.may_share,
            ..Listening::default()
        };
        Some(merged)
    }

    /// Writes a shared listener's notification. `backend_pid` is that of the backend which has the session now.
    pub fn put_notification(
        &self,
        parameters: &Parameters,
        notification: &Notification,
        backend_pid: Option<u32>,
        to_client: &mut Vec<u8>,
    ) -> Result<(), SqlError> {
        let text = notification.text();
        let is_readable = || {
            let [server, client] = parameters.encodings();
            let is_valid = server == client || client != Some(b"UTF8") || str::from_utf8(text).is_ok();
            is_valid && needs_no_conversion(server, client)
        };
        if !text.is_ascii() && !is_readable() {
            return Err(subscribers::missed(
                "A notification that was waiting in the router cannot be converted to the session's \"client_encoding\".",
            ));
        }
        self.put_with_pid(notification, backend_pid, to_client);
        Ok(())
    }

    /// A client tells its own notifications by the process id that it knows.
    fn put_with_pid(&self, notification: &Notification, backend_pid: Option<u32>, to_client: &mut Vec<u8>) {
        let pid = match (notification.pid(), self.known_pid) {
            (sender, Some(known)) if Some(sender) == backend_pid => known,
            (sender, Some(known)) if sender == known => ANOTHER_PID,
            (sender, _) => sender,
        };
        wire::put(to_client, b'A', &[&pid.to_be_bytes(), notification.text()]);
    }

    /// Takes a notification of its own backend.
    pub(super) fn receive_notification(
        &mut self,
        link: &Link,
        body: &[u8],
        to_client: &mut Vec<u8>,
    ) -> Result<(), SqlError> {
        let notification = Notification::new(body)
            .ok_or_else(|| SqlError::protocol("invalid notification from the server"))?;
        if self.shared.is_empty() && !self.is_marking {
            self.put_with_pid(&notification, Some(link.pid), to_client);
            return Ok(());
        }
        self.held_size += notification.size();
        let is_shared = self.shared.contains(notification.channel());
        self.held.push((notification, is_shared));
        if self.held_size > MAX_BACKLOG {
            Err(subscribers::overflow())
        } else {
            Ok(())
        }
    }

    /// Called at each ReadyForQuery outside a transaction. Returns whether the session pauses, and holds that message.
    pub(super) fn pause_for_notifications(&mut self, link: &Link, is_for_client: bool) -> bool {
        if self.list.is_empty() && !self.has_shrunk && self.due.is_none() {
            return false;
        }
        let [server, client] = link.parameters.encodings();
        let can_share = self.may_share && *self.list != *UNLISTED && needs_no_conversion(server, client);
        // A session that keeps its backend anyway gains nothing.
        let gains = !self.is_declined && !link.pins.without(Pin::Listen).any();
        self.due = match (self.shared.is_empty(), can_share) {
            (false, false) => Some(Move::Pin),
            (is_first, true) if self.has_own && (gains || !is_first) => Some(Move::Share),
            _ => None,
        };
        self.is_paused = self.due.is_some() || self.has_shrunk || self.was_notified || !self.held.is_empty();
        self.owes_ready = self.is_paused && is_for_client;
        self.is_paused
    }

    /// Gives the backend the session's channels, if it has others.
    pub(super) fn attach(&self, link: &mut Link, sender: &mut Sender<'_>) {
        if link.channels != self.list {
            sender.direct_between(&Directive::Channels(&self.list), Reply::Command);
            link.channels = Arc::clone(&self.list);
        }
    }

    /// Whether it listens on any channel.
    pub fn listens(&self) -> bool {
        !self.list.is_empty()
    }
}

/// Whether a client can read text in the server's encoding as it is.
fn needs_no_conversion(server: Option<&[u8]>, client: Option<&[u8]>) -> bool {
    server == client
        || client == Some(b"SQL_ASCII")
        || (server, client) == (Some(b"SQL_ASCII"), Some(b"UTF8"))
}

/// Puts what the session's backend has sent among what the shared listener has sent. Both end at the same point, but may
/// begin at different ones. Of the notifications that both have, the listener's count.
fn merge(mut shared: VecDeque<Notification>, held: Vec<(Notification, bool)>) -> VecDeque<Notification> {
    let from_the_end = held
        .into_iter()
        .rev()
        .filter_map(|(own, is_shared)| if is_shared { shared.pop_back() } else { Some(own) });
    let tail: Vec<_> = from_the_end.collect();
    shared.extend(tail.into_iter().rev());
    shared
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subscribers::tests::notification;

    /// A session has the shared channel "old" and adds "new". Its backend and the listener begin to hear each at any point.
    #[test]
    fn a_move_keeps_each_notification_once_and_in_order() {
        for seed in 0..2000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut all: Vec<_> = (0..12)
                .map(|number| notification(1, ["old", "new"][random.usize(..2)], &(number % 3).to_string()))
                .collect();
            let mark = random.usize(..=all.len());
            all.insert(mark, notification(1, "pg_ha_router_mark_7", ""));
            let [delivered, listened, subscribed] = [(); 3].map(|()| random.usize(..=mark));
            let (delivered, end) = (delivered.min(listened), random.usize(mark + 1..=all.len()));
            let part = |old: usize, new: usize, end: usize| {
                let heard = all[..end].iter().cloned().enumerate();
                heard
                    .filter(move |(at, sent)| *at >= if sent.channel() == b"old" { old } else { new })
                    .map(|(_, sent)| sent)
            };
            let mut listening = Listening {
                list: "old,new,".into(),
                shared: [b"old".to_vec()].into(),
                due: Some([Move::Share, Move::Pin][random.usize(..2)]),
                is_marking: true,
                ..Listening::default()
            };
            for sent in part(listened, listened, end) {
                let body = [&sent.pid().to_be_bytes(), sent.text()].concat();
                listening
                    .receive_notification(&Link::default(), &body, &mut Vec::new())
                    .unwrap();
            }
            let merged = listening
                .end_move(7, part(delivered, subscribed, end).collect())
                .unwrap();
            let wanted: Vec<_> = part(delivered, listened, end)
                .filter(|sent| *sent != all[mark])
                .collect();
            assert_eq!(merged, wanted, "seed {seed}");
        }
    }

    #[test]
    fn only_a_clients_own_notifications_have_the_process_id_that_it_knows() {
        let listening = Listening {
            known_pid: Some(5),
            ..Listening::default()
        };
        for (sender, backend, shown) in [(9, Some(9), 5), (9, None, 9), (5, Some(9), 0), (5, Some(5), 5u32)] {
            let mut out = Vec::new();
            listening
                .put_notification(
                    &Parameters::default(),
                    &notification(sender, "a", ""),
                    backend,
                    &mut out,
                )
                .unwrap();
            assert_eq!(out[wire::HEADER..][..4], shown.to_be_bytes());
        }
    }
}

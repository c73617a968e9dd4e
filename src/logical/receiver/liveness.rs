//! The liveness of a provider during a stream: pings and probes, and their results in shared memory.

use std::time::Duration;

use pg_ha_replication::apply::silence::{PING_INTERVAL, REPLACE_AFTER, Step, Watchdog};
use pgrx::log;

use super::error::StreamEnd;
use super::provider::{self, Probed};
use super::record;
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::node::events::{self, Severity};
use crate::pg::tcp::TcpState;
use crate::pg::walreceiver::StatusSender;
use crate::pg::{self, boottime};
use crate::shmem::layout::Subscription;

/// A message that comes within so many milliseconds of the last needs no look at the socket. The provider's kernel sends
/// only for a moment without acknowledgements.
const STEADY_GAP: u64 = 100;

pub(super) enum Next {
    /// Wait for messages, at most so long.
    Wait(Duration),
    Ping,
}

pub(super) struct Liveness<'l> {
    shared: &'static Subscription,
    subscription: &'l PlannedSubscription,
    connection: StatusSender,
    watchdog: Watchdog,
    /// The log says that the provider is silent.
    is_reported: bool,
    /// TCP has backed off far since the last message. The provider's end has too, even if this one gets through first.
    has_backed_off: bool,
}

/// Whether what this end sends is lost. What still arrives then is no sign of a working link.
fn is_one_way(tcp: &TcpState) -> bool {
    tcp.retransmit_delay.is_some()
}

impl<'l> Liveness<'l> {
    pub(super) fn new(
        shared: &'static Subscription,
        subscription: &'l PlannedSubscription,
        connection: StatusSender,
    ) -> Liveness<'l> {
        Liveness {
            shared,
            subscription,
            connection,
            watchdog: Watchdog::default(),
            is_reported: false,
            has_backed_off: false,
        }
    }

    pub(super) fn note_message(&mut self) {
        let (now, contact) = (boottime::now_ms(), &self.shared.contact);
        let is_steady = now < contact.received_at() + STEADY_GAP;
        if !is_steady && self.connection.tcp_state().is_some_and(|tcp| is_one_way(&tcp)) {
            return;
        }
        contact.note_received(now);
        contact.note_attempt(true);
        self.has_backed_off = false;
        if std::mem::take(&mut self.is_reported) {
            self.report(Severity::Info, "replicating", "the provider answers again");
        }
    }

    /// Nothing is read while the queue is full. The provider's host still acknowledges the status updates.
    pub(super) fn note_full_queue(&self) {
        let since_ack = match self.connection.tcp_state() {
            Some(tcp) if is_one_way(&tcp) => return,
            tcp => tcp.map_or(0, |tcp| tcp.since_ack),
        };
        let at = boottime::now_ms().saturating_sub(since_ack);
        self.shared.contact.note_received(at);
    }

    /// Called when no message is left to read. It may block for a probe.
    pub(super) fn check(&mut self) -> Result<Next, StreamEnd> {
        let (now, contact) = (boottime::now_ms(), &self.shared.contact);
        // A large message may take long on a slow link.
        if now >= contact.received_at() + PING_INTERVAL
            && let Some(tcp) = self.connection.tcp_state().filter(|tcp| !is_one_way(tcp))
        {
            contact.note_received(now.saturating_sub(tcp.since_data));
        }
        let timeout = pg::wal_receiver_timeout().map(|timeout| timeout.as_millis() as u64);
        match self.watchdog.step(now, contact.received_at(), timeout) {
            Step::Wait(time) => Ok(Next::Wait(Duration::from_millis(time))),
            Step::Ping => Ok(Next::Ping),
            Step::Probe => self.probe().map(|()| Next::Wait(Duration::ZERO)),
            Step::TimeOut => Err(StreamEnd::Silent((now - contact.received_at()) / 1000)),
        }
    }

    fn note_backoff(&mut self) {
        let delay = self.connection.tcp_state().and_then(|tcp| tcp.retransmit_delay);
        self.has_backed_off |= delay.is_some_and(|delay| delay >= REPLACE_AFTER);
    }

    fn probe(&mut self) -> Result<(), StreamEnd> {
        self.note_backoff();
        let probed = provider::probe(self.subscription);
        self.note_backoff();
        self.shared.contact.note_attempt(probed != Probed::NoPrimary);
        match probed {
            Probed::Moved => return Err(StreamEnd::Moved),
            Probed::Answers => {
                self.shared.contact.note_answer();
                if self.has_backed_off {
                    return Err(StreamEnd::Stalled);
                }
            }
            Probed::NoPrimary if self.shared.is_silent() && !self.is_reported => {
                self.is_reported = true;
                self.report(Severity::Warning, "down", "the provider does not answer");
            }
            Probed::NoPrimary => {}
        }
        Ok(())
    }

    fn report(&self, severity: Severity, status: &str, text: &str) {
        let name = &self.subscription.name;
        log!("pg_ha {} is {status}: {text}", events::subscription_label(name));
        record(name, severity, status, text);
    }
}

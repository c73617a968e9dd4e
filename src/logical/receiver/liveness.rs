//! The liveness of a provider during a stream: pings and probes, and their results in shared memory.

use std::time::Duration;

use pg_ha_replication::apply::silence::{INTERVAL, REPLACE_AFTER, Step, Watchdog};
use pgrx::log;

use super::error::StreamEnd;
use super::provider::{self, Probed};
use super::record;
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::node::events::{self, Severity};
use crate::pg::walreceiver::StatusSender;
use crate::pg::{self, boottime};
use crate::shmem::layout::Subscription;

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
        }
    }

    pub(super) fn note_message(&mut self) {
        self.shared.contact.note_received(boottime::now_ms());
        self.shared.contact.note_attempt(true);
        if std::mem::take(&mut self.is_reported) {
            self.report(Severity::Info, "replicating", "the provider answers again");
        }
    }

    /// Nothing is read while the queue is full. The provider's host still acknowledges the status updates.
    pub(super) fn note_full_queue(&self) {
        let since_ack = self.connection.tcp_state().map_or(0, |tcp| tcp.since_ack);
        let at = boottime::now_ms().saturating_sub(since_ack);
        self.shared.contact.note_received(at);
    }

    /// Called when no message is left to read. It may block for a probe.
    pub(super) fn check(&mut self) -> Result<Next, StreamEnd> {
        let (now, contact) = (boottime::now_ms(), &self.shared.contact);
        // A large message may take long on a slow link.
        if now >= contact.received_at() + INTERVAL
            && let Some(tcp) = self.connection.tcp_state()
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

    fn probe(&mut self) -> Result<(), StreamEnd> {
        let probed = provider::probe(self.subscription);
        self.shared.contact.note_attempt(probed != Probed::NoPrimary);
        match probed {
            Probed::Moved => return Err(StreamEnd::Moved),
            Probed::Answers => {
                self.shared.contact.note_answer();
                let tcp = self.connection.tcp_state();
                if tcp.is_some_and(|tcp| tcp.has_unacknowledged && tcp.since_ack >= REPLACE_AFTER) {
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

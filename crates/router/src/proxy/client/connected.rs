//! A client's data, and the questions about it that the other modules share.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_routing::client::State;
use pg_ha_routing::session::{Session, Unanswered};
use pg_ha_routing::wire::SqlError;

use super::answered_begin::AnsweredBegin;
use super::checkout::Checkout;
use super::footprint::Footprint;
use super::phase::{Phase, RecoveryStep};
use super::subscription::Subscription;
use crate::proxy::admission::Admission;
use crate::proxy::connection::Connection;
use crate::proxy::context::Context;
use crate::proxy::peer::Peer;
use crate::proxy::pool::PoolData;

/// Why a client's connection ends.
pub(super) enum End {
    Gone,
    Fatal(Box<SqlError>),
}

impl From<SqlError> for End {
    fn from(error: SqlError) -> End {
        End::Fatal(Box::new(error))
    }
}

/// A question whether the client could log in again.
pub(super) struct Recheck {
    /// When the hold ends, and after that when the question is asked again.
    pub(super) due: u64,
    pub(super) holds_client: bool,
    /// The answer may be older than the latest reason to ask.
    pub(super) must_repeat: bool,
}

pub(in crate::proxy) struct Client {
    pub(in crate::proxy) peer: Peer,
    pub(super) connection: Connection,
    pub(super) pool: Arc<PoolData>,
    /// [`PoolData::restores`] when it connected.
    pub(super) restores: u32,
    pub(super) session: Session,
    pub(super) phase: Phase,
    pub(super) state: State<Checkout>,
    /// Only a standalone router's backends refuse requests.
    pub(super) unanswered: Option<Box<Unanswered>>,
    /// Set while its pool's shared listener has channels for it.
    pub(super) subscription: Option<Subscription>,
    /// It needs a backend to move its channels, even without a request.
    pub(super) must_move_channels: bool,
    /// It keeps its backend between transactions.
    pub(super) is_session_mode: bool,
    /// A standby could not run its present request.
    pub(super) needs_primary: bool,
    /// The server that it used last.
    pub(super) node: u32,
    /// The server on which it has last lost a backend, and when.
    pub(super) last_loss: Option<(u32, u64)>,
    pub(super) cancel_pid: u32,
    pub(super) admission: Box<Admission>,
    pub(super) recheck: Option<Recheck>,
    pub(super) footprint: Footprint,
    pub(in crate::proxy) begin: AnsweredBegin,
    /// When bytes last moved between it and the router.
    pub(super) active_at: u64,
}

impl Client {
    pub(super) fn send_to_client(&mut self, context: &mut Context) -> Result<(), End> {
        let result = self.connection.send(&context.to_client);
        context.to_client.clear();
        result.map_err(|_| End::Gone)
    }

    /// Whether its request may have committed, and it waits to hear that.
    pub(super) fn is_in_doubt(&self) -> bool {
        matches!(self.phase, Phase::Recovering(RecoveryStep::Ask(_)))
    }

    /// Whether it waits for its shared listener, or for its client to read notifications.
    pub(super) fn awaits_listener(&self) -> bool {
        self.session.listening.is_paused || self.subscription.as_ref().is_some_and(Subscription::is_busy)
    }

    pub(super) fn may_share(&self) -> bool {
        !self.peer.is_read_only && !self.pool.is_at_limit.load(Relaxed)
    }

    /// Whether it listens, and its pool has reached or left a connection limit since it was served.
    pub(super) fn shares_wrongly(&self) -> bool {
        self.session.listening.listens() && self.session.listening.may_share != self.may_share()
    }

    /// Whether it wants a backend for its channels, and has no request.
    pub(super) fn only_moves_channels(&self) -> bool {
        self.must_move_channels && self.connection.input.is_empty()
    }

    /// Whether it wants a backend for its channels or its `BEGIN`, and has no request that could time out or be canceled.
    pub(super) fn has_no_request(&self) -> bool {
        let begins = self.begin.due().is_some() && self.session.has_unsent_begin();
        (self.must_move_channels || begins) && self.connection.input.is_empty()
    }
}

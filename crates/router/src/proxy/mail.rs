//! Mail: the messages to an event loop, and to one of its clients.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use mio::Token;
use pg_ha_router_api::login::LoginVerdict;
use pg_ha_router_api::outcome::Answer;
use pg_ha_routing::pool::{PoolId, SubpoolKey};
use pg_ha_routing::wire::SqlError;

use super::backend::Backend;
use super::connection::Connection;
use super::counts::ClientCounts;
use super::peer::{Address, Arrival};
use super::pool::PoolData;
use crate::host::PortKind;

/// The token of a mailbox. All others are file descriptors.
pub(super) const MAILBOX: Token = Token(usize::MAX);
/// A message to one client.
pub(super) enum ClientEvent {
    /// The answer to its login.
    Verdict(Box<LoginVerdict>),
    /// The verdict that its login would get now.
    Rechecked(Box<LoginVerdict>),
    /// The server has checked its password.
    Checked(Result<(), SqlError>),
    Backend(SubpoolKey, Box<Backend>),
    /// Its subpool could not open a backend.
    Failed(SubpoolKey, SqlError),
    /// A cancel request with the right key. Its sender waits until this connection closes.
    Cancel(Connection),
    /// A cancel request was sent to the backend with this process id; false if its delivery is not certain.
    Cancelled(u32, bool),
    /// The output of a console command.
    Output(Vec<u8>),
    /// An administrator ends its connection.
    Evict,
    /// It must be disconnected if its login would fail now.
    Recheck,
    /// Its shared listener has news.
    Notified,
    /// A primary's answer about its request whose backend was lost.
    Outcome(Answer),
}

/// The clients that an administrator ends.
#[derive(Clone)]
pub(super) enum Eviction {
    /// The one with this id.
    Client(u64),
    /// The clients of one database, or of all.
    Database(Option<Vec<u8>>),
    /// A backend of this pool was terminated: its last client, and those that could not log in again.
    Backend { pool: PoolId, last_user: u64 },
    /// The clients of this pool that could not log in again.
    Lapsed(PoolId),
    /// The clients of all pools that could not log in again.
    AllLapsed,
}

/// A message to an event loop.
pub(super) enum Mail {
    Listen(Arc<TcpListener>, PortKind),
    /// Further clients stay in the backlog of each socket.
    StopAccepting,
    Accept(Arrival),
    /// A subpool wants a backend, in the place of this one.
    Open(SubpoolKey, Arc<PoolData>, Option<Box<Backend>>),
    To(Address, ClientEvent),
    /// The settings or the topology have changed; true if waiting clients may now go elsewhere.
    Changed(bool),
    Evict(Eviction),
    /// A pool has reached a connection limit, and its listeners must not wait for the next tick.
    AtLimit,
    /// Asks for its statistics; true if also for a row for each client.
    ClientCounts(bool, Sender<ClientCounts>),
}

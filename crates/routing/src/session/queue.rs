//! The queue of the replies that a backend owes, and the router's own messages that add to it.

use std::collections::VecDeque;

use pg_ha_router_api::directive::{Directive, TEXT_BETWEEN, TEXT_WITHIN};

use super::names::Change;
use super::outline::Kinds;
use super::registry::{Named, ServerName, StatementId};
use super::shape::{Shape, SharedShape};
use crate::lexer::Kind;
use crate::wire;

/// The message that completes a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reply {
    Parsed,
    Closed,
    Bound,
    /// True for a statement, and false for a portal.
    Described(bool),
    Executed,
    /// None: this marks the client's CopyDone or CopyFail in the queue. It is never the first entry.
    CopyEnd,
    /// ReadyForQuery, after Sync.
    Synced,
    /// ReadyForQuery, after Query or FunctionCall.
    Ready,
    /// ReadyForQuery, after a query of the router's that must succeed.
    Command,
    /// ReadyForQuery, after a message of the router's whose error does not matter.
    FailingCommand,
    /// ReadyForQuery, after [`Directive::Handover`]. The backend holds it back until it answers the client.
    Handover,
    /// ReadyForQuery, after the [`BEGIN`](super::begin) of a block that the client is in already. It may be held back too.
    Begin,
}

impl Reply {
    /// Whether it ends a request of the router's own.
    pub(super) fn is_routers(self) -> bool {
        matches!(
            self,
            Reply::Command | Reply::FailingCommand | Reply::Handover | Reply::Begin
        )
    }

    /// Whether it is a ReadyForQuery.
    pub(super) fn is_ready(self) -> bool {
        matches!(self, Reply::Synced | Reply::Ready) || self.is_routers()
    }

    /// Writes the answer to a Parse, Bind, Close or Describe whose statement has neither parameters nor rows.
    pub(super) fn put_empty(self, out: &mut Vec<u8>) {
        match self {
            Reply::Parsed => wire::put(out, b'1', &[]),
            Reply::Bound => wire::put(out, b'2', &[]),
            Reply::Closed => wire::put(out, b'3', &[]),
            Reply::Described(is_statement) => {
                if is_statement {
                    wire::put(out, b't', &[&[0, 0]]);
                }
                wire::put(out, b'n', &[]);
            }
            _ => {}
        }
    }
}

/// What to take back if the server fails or skips a request, or to record if it succeeds.
pub(super) enum Undo {
    Nothing,
    /// The backend's unnamed statement is not the client's.
    Unnamed,
    /// The client has no unnamed statement, unless its serial has moved on from this.
    UnnamedParse(u64),
    /// The description is the shape of the unnamed statement with this serial.
    UnnamedShape(u64),
    /// The description is this shape.
    Shape(SharedShape),
    /// The backend may have a copy of this statement, of any age.
    Closed(StatementId),
    /// The client's Parse or Close changes a name.
    Name(Change),
}

/// A reply that the backend owes.
pub(super) struct Pending {
    pub(super) reply: Reply,
    pub(super) is_for_client: bool,
    pub(super) undo: Undo,
    pub(super) kinds: Kinds,
}

/// Writes a directive that is a transaction of its own.
pub(super) fn put_between(directive: &Directive<'_>, to_server: &mut Vec<u8>) {
    directive.put(TEXT_BETWEEN, to_server);
    wire::put(to_server, b'S', &[]);
}

/// Writes messages for a backend, and enters their replies in its queue. The client does not get those of the router's own.
pub(super) struct Sender<'a> {
    pub(super) pending: &'a mut VecDeque<Pending>,
    pub(super) out: &'a mut Vec<u8>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(pending: &'a mut VecDeque<Pending>, out: &'a mut Vec<u8>) -> Self {
        Sender { pending, out }
    }

    pub(super) fn expect(&mut self, reply: Reply, is_for_client: bool, undo: Undo) -> &mut Pending {
        self.pending.push_back_mut(Pending {
            reply,
            is_for_client,
            undo,
            kinds: Kinds::default(),
        })
    }

    /// Enters the reply to a client's message that names a statement.
    pub(super) fn expect_for(&mut self, reply: Reply, kind: Kind) {
        self.expect(reply, true, Undo::Nothing).kinds.push(kind);
    }

    pub(super) fn send(&mut self, tag: u8, parts: &[&[u8]], reply: Reply, undo: Undo) -> &mut Pending {
        wire::put(self.out, tag, parts);
        self.expect(reply, false, undo)
    }

    /// Sends a directive that is a transaction of its own.
    pub(super) fn direct_between(&mut self, directive: &Directive<'_>, reply: Reply) {
        put_between(directive, self.out);
        self.expect(reply, false, Undo::Nothing);
    }

    /// Sends a directive among the client's messages.
    pub(super) fn direct_within(&mut self, directive: &Directive<'_>) {
        for _ in 0..directive.put(TEXT_WITHIN, self.out) {
            self.expect(Reply::Parsed, false, Undo::Nothing);
        }
    }

    /// Closing a statement that does not exist is no error, so a wrong belief about the backend cannot hurt.
    pub(super) fn close(&mut self, name: &[u8], undo: Undo) -> &mut Pending {
        self.send(b'C', &[b"S", name, b"\0"], Reply::Closed, undo)
    }

    pub(super) fn close_copies(&mut self, ids: Vec<StatementId>) {
        for id in ids {
            self.close(&ServerName::of(&id).0, Undo::Closed(id));
        }
    }

    pub(super) fn describe(&mut self, name: &[u8], undo: Undo) -> &mut Pending {
        self.send(b'D', &[b"S", name, b"\0"], Reply::Described(true), undo)
    }

    fn announce(&mut self, name: &[u8], expected: Option<(u64, &str)>) {
        self.close(name, Undo::Nothing);
        let name = name.to_vec();
        self.direct_within(&Directive::Prepare { name, expected });
    }

    /// Sends a statement whose shape is not known, and asks for that. The client's own Parse has [`Undo::Name`].
    pub(super) fn prepare_first(&mut self, name: &[u8], named: &Named, undo: Undo) {
        self.announce(name, None);
        let parts = [name, b"\0", &named.statement.definition];
        let parse = self.send(b'P', &parts, Reply::Parsed, undo);
        parse.is_for_client = matches!(parse.undo, Undo::Name(_));
        parse.kinds.push(named.statement.summary.kind);
        self.describe(name, Undo::Shape(named.shape.clone()));
    }

    /// Sends a statement that the backend must refuse unless it gets this shape.
    pub(super) fn prepare_as(&mut self, name: &[u8], definition: &[u8], shape: &Shape, undo: Undo) {
        self.announce(name, Some((shape.result, &shape.settings)));
        let [text, end, types] = shape.definition(definition);
        self.send(
            b'P',
            &[name, b"\0", text, end, types],
            Reply::Parsed,
            Undo::Nothing,
        );
        self.describe(name, undo);
    }

    /// Sends a statement that the client has prepared before, to a backend with this catalog.
    pub(super) fn prepare_again(&mut self, catalog: u64, name: &[u8], named: &Named, undo: Undo) {
        match named.shape.get().filter(|shape| shape.holds_in(catalog)) {
            Some(shape) => self.prepare_as(name, &named.statement.definition, shape, undo),
            None => self.prepare_first(name, named, undo),
        }
    }

    /// Sends a statement that only has to exist. Even a failed transaction accepts it.
    pub(super) fn prepare_empty(&mut self, name: &[u8]) {
        self.close(name, Undo::Nothing);
        self.send(b'P', &[name, b"\0\0\0\0"], Reply::Parsed, Undo::Nothing);
    }
}

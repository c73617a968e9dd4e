//! A client's session, which moves between backends without the client noticing.
//!
//! The caller passes bytes in and sends the bytes that come out. Each method consumes a prefix of its input; the caller
//! passes the rest again when more has arrived. Only the few messages that must be read are held back until they are
//! complete, so large rows and COPY data stream through.
//!
//! The session keeps a queue of the replies that the backend owes. With it, it hides the replies to its own messages,
//! takes back what a failed pipeline has skipped, and knows when the backend is free.

mod aliases;
mod begin;
mod copies;
mod crashes;
mod flow;
mod link;
mod listening;
mod long_text;
mod names;
mod outline;
mod outstanding;
mod portals;
mod recovery;
mod refusal;
mod replies;
mod requests;
mod second_attempt;
mod shape;
mod standby;
mod statements;
mod tags;
mod transaction;
mod type_oids;
mod unattached;

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::sync::Arc;

use pg_ha_router_api::backend::EMPTY_STATE;
use pg_ha_router_api::directive::{Directive, TEXT_BETWEEN, TEXT_WITHIN};
use pg_ha_router_api::sequences::SequenceValues;

pub use self::crashes::Crashes;
use self::flow::Flow;
pub use self::link::{Link, Parameters};
use self::listening::Listening;
pub use self::listening::Move;
use self::long_text::LongText;
use self::names::{Change, Names};
use self::outline::Kinds;
use self::outstanding::Outstanding;
use self::portals::Portals;
pub use self::recovery::{Recovery, in_doubt};
pub use self::refusal::Unanswered;
use self::shape::{Shape, SharedShape};
use self::standby::StandbyRead;
pub use self::statements::Registry;
use self::statements::{StatementId, Unnamed};
pub use self::tags::OutcomeQuery;
use self::transaction::{FAILED, IDLE, IN_BLOCK, Transaction, lost_transaction};
use self::type_oids::TypeOids;
pub use self::unattached::{Need, ReadRequest};
use crate::lexer::{Kind, Syntax};
use crate::wire::{self, SqlError};

/// A session's settings that the router acts on, as its backend reports them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Preferences {
    /// `ha.router_split_reads`.
    pub split_reads: bool,
    /// `ha.router_read_your_writes`.
    pub read_your_writes: bool,
    /// `idle_session_timeout`.
    pub idle_timeout_ms: u64,
    /// `ha.router_retry`.
    pub retry: bool,
}

/// The message that completes a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Parsed,
    Closed,
    Bound,
    Described {
        is_statement: bool,
    },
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
    /// ReadyForQuery, after the [`BEGIN`](begin) of a block that the client is in already. It may be held back too.
    Begin,
}

impl Reply {
    /// Whether it is a ReadyForQuery.
    fn is_ready(self) -> bool {
        matches!(
            self,
            Reply::Synced
                | Reply::Ready
                | Reply::Command
                | Reply::FailingCommand
                | Reply::Handover
                | Reply::Begin
        )
    }

    /// Writes the answer to a Parse, Bind, Close or Describe whose statement has neither parameters nor rows.
    fn put_empty(self, out: &mut Vec<u8>) {
        match self {
            Reply::Parsed => wire::put(out, b'1', &[]),
            Reply::Bound => wire::put(out, b'2', &[]),
            Reply::Closed => wire::put(out, b'3', &[]),
            Reply::Described { is_statement } => {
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
enum Undo {
    Nothing,
    /// The backend's unnamed statement is not the client's.
    Unnamed,
    /// The client has no unnamed statement, unless its [`Unnamed::serial`] has moved on from this.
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
struct Pending {
    reply: Reply,
    is_for_client: bool,
    undo: Undo,
    kinds: Kinds,
}

/// The part of a message that has not passed yet.
#[derive(Default)]
struct Remainder {
    length: usize,
    is_forwarded: bool,
}

impl Remainder {
    /// Forwards or drops as much of it as `input` has, and gives the rest of `input`.
    fn pass<'a>(&mut self, input: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        let (part, rest) = input.split_at(self.length.min(input.len()));
        if self.is_forwarded {
            out.extend_from_slice(part);
        }
        self.length -= part.len();
        rest
    }
}

/// What has happened since the caller last asked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Queries that have ended.
    pub queries: u64,
    /// Transactions that have ended.
    pub transactions: u64,
    /// A request has failed, and not because it was cancelled.
    pub failed: bool,
    /// A standby has refused a statement.
    pub needs_primary: bool,
    /// The running statement has asked for a switchover.
    pub awaits_switchover: bool,
}

/// The circumstances in which a backend was lost.
#[derive(Debug, Clone, Copy, Default)]
pub struct Loss {
    /// The server is known to stop or to be no longer the primary.
    pub is_server_leaving: bool,
    /// The backend ran on a standby or has refused the request, so nothing can have been committed.
    pub was_standby: bool,
}

/// What a backend found when it checked a client's login, and when that was.
#[derive(Clone, Copy)]
struct CheckedLogin {
    digest: u64,
    time: u64,
}

/// One client's session.
pub struct Session {
    /// Its settings that the router acts on.
    pub preferences: Preferences,
    /// It has sent Terminate.
    pub is_terminated: bool,
    /// The process id that the client takes for its own: that of its login, or the last that `pg_backend_pid()` has shown.
    pub known_pid: Option<u32>,
    /// Its channels may move to a shared listener.
    pub may_share: bool,
    listening: Listening,
    standby: StandbyRead,
    id: u64,
    /// Names its role and database, within which statements are shared.
    scope: u64,
    state: Arc<str>,
    /// What `scope` and `state` add to the hash of a statement.
    parse_context: OnceCell<[u8; 32]>,
    login: Option<CheckedLogin>,
    /// The settings as the client has heard of them.
    parameters: Parameters,
    sequences: SequenceValues,
    /// Counts the changes of `sequences`.
    sequences_version: u64,
    /// The catalog that their OIDs belong to.
    sequences_catalog: u64,
    type_oids: TypeOids,
    names: Names,
    /// The time of its latest named Parse. No two have the same.
    parsed_at: u64,
    unnamed: Unnamed,
    /// The shape that the backend is describing.
    described: Shape,
    /// The names in the DEALLOCATE statements of the running text that have not completed.
    deallocating: VecDeque<Vec<u8>>,
    /// The client's next message depends on the outcome of those before it.
    awaits_replies: bool,
    transaction: Transaction,
    pending: VecDeque<Pending>,
    request: Remainder,
    long_text: Option<Box<LongText>>,
    reply: Remainder,
    flow: Flow,
    outstanding: Outstanding,
    portals: Portals,
    progress: Progress,
}

impl Session {
    /// A session with this encoded state. `id` is unique and not 0.
    pub fn new(id: u64, scope: u64, state: Arc<str>) -> Session {
        Session {
            preferences: Preferences::default(),
            is_terminated: false,
            known_pid: None,
            may_share: false,
            listening: Listening::default(),
            standby: StandbyRead::default(),
            id,
            scope,
            state,
            parse_context: OnceCell::new(),
            login: None,
            parameters: Parameters::default(),
            sequences: SequenceValues::default(),
            sequences_version: 0,
            sequences_catalog: 0,
            described: Shape::default(),
            deallocating: VecDeque::new(),
            awaits_replies: false,
            type_oids: TypeOids::default(),
            names: Names::default(),
            parsed_at: 0,
            unnamed: Unnamed::default(),
            transaction: Transaction::default(),
            pending: VecDeque::new(),
            request: Remainder::default(),
            long_text: None,
            reply: Remainder::default(),
            flow: Flow::Synced,
            outstanding: Outstanding::default(),
            portals: Portals::default(),
            progress: Progress::default(),
        }
    }

    /// Its encoded state.
    pub fn state(&self) -> &Arc<str> {
        &self.state
    }

    /// Writes the settings with which the client is greeted.
    pub fn greet(&mut self, parameters: &Parameters, to_client: &mut Vec<u8>) {
        parameters.put(to_client);
        self.parameters.clone_from(parameters);
    }

    /// How the server reads its texts, as of the last ReadyForQuery.
    fn syntax(&self) -> Syntax {
        self.parameters.syntax
    }

    /// Whether a backend has checked its login. Until then [`Session::attach`] asks for that, and no request may follow.
    pub fn is_checked(&self) -> bool {
        self.login.is_some()
    }

    /// Takes the result of that check. False means that the backend is older than a change of the role or its settings,
    /// and that another must check the login.
    pub fn accept_check(&mut self, link: &Link, now: u64) -> bool {
        self.login = (link.first_login == link.last_login).then_some(CheckedLogin {
            digest: link.last_login,
            time: now,
        });
        self.is_checked()
    }

    /// What the check of its login has found.
    pub fn login_digest(&self) -> Option<u64> {
        self.login.map(|login| login.digest)
    }

    /// Takes over the check of an equal login, since which no role or database has changed.
    pub fn inherit_check(&mut self, digest: u64, now: u64) {
        self.login = Some(CheckedLogin { digest, time: now });
    }

    /// Whether a backend has rights or defaults that had ended when this client logged in.
    pub fn is_outdated(&self, link: &Link, opened_at: u64) -> bool {
        self.login.is_some_and(|login| {
            opened_at < login.time && login.digest != link.first_login && login.digest != 0
        })
    }

    /// What [`Link::sequences`] is on a backend that has this session's values.
    fn sequences_stamp(&self) -> Option<(u64, u64)> {
        (!self.sequences.is_empty()).then_some((self.id, self.sequences_version))
    }

    /// How well a free backend suits it; higher is better.
    pub fn affinity(&self, link: &Link) -> u8 {
        let is_own = link.last_client == self.id;
        match (link.state == self.state, link.sequences == self.sequences_stamp()) {
            (true, true) => 2 + u8::from(is_own),
            (true, false) => 1,
            (false, _) => 0,
        }
    }

    /// Makes a backend its own. What that takes goes in front of the client's request, without a round trip.
    pub fn attach(&mut self, link: &mut Link, to_server: &mut Vec<u8>) {
        if std::mem::replace(&mut self.sequences_catalog, link.catalog) != link.catalog {
            self.sequences.replace("");
        }
        let (affinity, has_aliases) = (self.affinity(link), !link.aliases.is_empty());
        // The replies count as those of the command that follows.
        for name in std::mem::take(&mut link.aliases) {
            wire::put(to_server, b'C', &[b"S", &name, b"\0"]);
        }
        // A backend must listen only while it has the encoding of a session that does.
        if !self.listens() {
            self.attach_channels(link, to_server);
        }
        let (state, sequences) = (&*self.state, self.sequences.as_str());
        if affinity == 0 || link.last_client == 0 || !self.is_checked() {
            let adopt = Directive::Adopt {
                state,
                sequences,
                is_login: !self.is_checked(),
            };
            put_between(&adopt, to_server);
            self.expect(Reply::Command, false, Undo::Nothing);
        } else if affinity == 1 || has_aliases {
            put_between(&Directive::Handover(sequences), to_server);
            self.expect(Reply::Handover, false, Undo::Nothing);
        }
        self.attach_channels(link, to_server);
        if affinity > 0 {
            self.preferences = link.preferences;
        }
        (link.last_client, link.sequences) = (self.id, self.sequences_stamp());
        link.settled_batch = link.batch;
        self.unnamed.is_on_backend = false;
        self.outstanding.is_restored = false;
    }

    /// Asks a standby to wait for a position. Its answer is [`Link::position`].
    pub fn await_position(&mut self, position: u64, to_server: &mut Vec<u8>) {
        put_between(&Directive::Await(position), to_server);
        self.expect(Reply::Command, false, Undo::Nothing);
    }

    /// Whether it needs its backend only because it has prepared statements with Flush and no Sync, as asyncpg does.
    pub fn has_only_prepared(&self) -> bool {
        self.flow == Flow::Preparing
            && self.transaction.status == IDLE
            && self.pending.is_empty()
            && (self.request.length, self.reply.length) == (0, 0)
            && !(self.unnamed.is_unused || self.unnamed.awaits_bind)
    }

    /// Ends the implicit transaction of a client that [has only prepared](Session::has_only_prepared).
    pub fn end_preparation(&mut self, to_server: &mut Vec<u8>) {
        wire::put(to_server, b'S', &[]);
        // A `statement_timeout` that has run since the Parse is raised now.
        self.expect(Reply::FailingCommand, false, Undo::Nothing);
        self.flow = Flow::Synced;
        self.outstanding.end(IDLE);
    }

    /// Ends the transaction of a client that has left, and with `discard` its session. The backend must owe nothing.
    pub fn reset(&mut self, link: &mut Link, discard: bool, to_server: &mut Vec<u8>) {
        self.listening = Listening::default();
        if std::mem::take(&mut self.transaction).status != IDLE {
            self.command("ROLLBACK", to_server);
        }
        if !discard {
            return;
        }
        // DISCARD ALL must not run with the client's timeouts and isolation level.
        let adopt = Directive::Adopt {
            state: EMPTY_STATE,
            sequences: "",
            is_login: false,
        };
        put_between(&adopt, to_server);
        self.expect(Reply::Command, false, Undo::Nothing);
        self.command("DISCARD ALL", to_server);
        link.aliases.clear();
    }

    /// Sends a directive among the client's messages.
    fn direct_within(&mut self, directive: &Directive<'_>, to_server: &mut Vec<u8>) {
        for _ in 0..directive.put(TEXT_WITHIN, to_server) {
            self.expect(Reply::Parsed, false, Undo::Nothing);
        }
    }

    fn command(&mut self, text: &str, to_server: &mut Vec<u8>) {
        wire::put(to_server, b'Q', &[text.as_bytes(), b"\0"]);
        self.unnamed.is_on_backend = false;
        self.expect(Reply::Command, false, Undo::Nothing);
    }

    fn expect(&mut self, reply: Reply, is_for_client: bool, undo: Undo) {
        self.pending.push_back(Pending {
            reply,
            is_for_client,
            undo,
            kinds: Kinds::default(),
        });
    }

    /// Adds a statement to the client's latest message.
    fn note_kind(&mut self, kind: Kind) {
        if let Some(latest) = self.pending.iter_mut().rfind(|pending| pending.is_for_client) {
            latest.kinds.push(kind);
        }
    }

    /// Whether the backend owes nothing and no message is under way.
    pub fn is_quiet(&self) -> bool {
        self.pending.is_empty() && self.is_between_requests()
    }

    fn is_between_requests(&self) -> bool {
        self.flow == Flow::Synced && self.request.length == 0 && self.reply.length == 0
    }

    /// Whether the backend owes a reply to a request of the client's.
    fn has_open_request(&self) -> bool {
        self.pending.iter().any(|pending| {
            !matches!(
                pending.reply,
                Reply::CopyEnd | Reply::Command | Reply::FailingCommand | Reply::Handover | Reply::Begin
            )
        })
    }

    /// Whether it is between two transactions.
    pub fn is_idle(&self) -> bool {
        self.transaction.status == IDLE
            && self.is_quiet()
            && self.transaction.is_alive()
            && !self.unnamed.awaits_bind
    }

    /// Whether a command of the router's is under way, which a cancel request must not hit.
    pub fn runs_command(&self) -> bool {
        let mut replies = self.pending.iter().map(|pending| pending.reply);
        let first = replies.find(|reply| *reply != Reply::Begin);
        matches!(first, Some(Reply::Command | Reply::FailingCommand))
    }

    /// Whether the client is in the middle of a message from the server, so that no other can be sent to it.
    pub fn is_mid_reply(&self) -> bool {
        self.reply.length > 0 && self.reply.is_forwarded
    }

    /// What has happened since the last call.
    pub fn take_progress(&mut self) -> Progress {
        std::mem::take(&mut self.progress)
    }

    /// Fails the client's next request with an error. If that is in a block or begins one, the block is doomed.
    pub fn refuse(&mut self, error: &SqlError) {
        self.outstanding.end(FAILED);
        self.transaction.doom(error, false);
    }

    /// Whether its next message is for [`Session::advance`] even if it has a backend.
    pub fn answers_itself(&self) -> bool {
        !self.transaction.is_alive() || self.flow == Flow::Ending
    }

    /// Takes back the message whose reply is owed first.
    fn take_back_next(&mut self, link: &mut Link) {
        if let Some(pending) = self.pending.pop_front() {
            self.undo(link, pending.undo);
        }
    }

    /// Takes back everything that the backend has not confirmed, as if it had never been sent.
    pub fn abandon(&mut self, link: &mut Link) {
        while !self.pending.is_empty() {
            self.take_back_next(link);
        }
        (self.request, self.reply, self.standby) = Default::default();
        self.long_text = None;
        self.is_terminated = false;
        self.flow = Flow::Synced;
        (self.unnamed.awaits_bind, self.awaits_replies) = (false, false);
        self.deallocating.clear();
        self.outstanding.take_back();
        self.outstanding.held = Vec::new();
    }
}

/// Writes a directive that is a transaction of its own.
fn put_between(directive: &Directive<'_>, to_server: &mut Vec<u8>) {
    directive.put(TEXT_BETWEEN, to_server);
    wire::put(to_server, b'S', &[]);
}

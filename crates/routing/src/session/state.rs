//! A session's state, and what makes a backend take it on.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::sync::Arc;

use pg_ha_router_api::backend::EMPTY_STATE;
use pg_ha_router_api::directive::Directive;
use pg_ha_router_api::sequences::SequenceValues;

use super::flow::Flow;
use super::link::{Link, Parameters, Preferences};
use super::listening::{Listening, Move};
use super::message::{LongText, Remainder};
use super::outstanding::{Outstanding, Phase};
use super::queue::{Pending, Reply, Sender, Undo};
use super::registry::{Named, OVERHEAD, Registry, context_of};
use super::standby::StandbyRead;
use super::statements::Statements;
use super::transaction::{FAILED, IDLE, Transaction};
use crate::lexer::Syntax;
use crate::memory::Charge;
use crate::wire::{self, SqlError};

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

/// What a backend found when it checked a client's login, and when that was.
#[derive(Clone, Copy)]
struct CheckedLogin {
    digest: u64,
    time: u64,
}

/// One client's session.
#[derive(Default)]
pub struct Session {
    /// Its settings that the router acts on.
    pub preferences: Preferences,
    /// It has sent Terminate.
    pub is_terminated: bool,
    /// Its channels.
    pub listening: Listening,
    pub(super) standby: StandbyRead,
    id: u64,
    /// Names its role and database, within which statements are shared.
    scope: u64,
    pub(super) state: Arc<str>,
    /// What `scope` and `state` add to the hash of a statement.
    pub(super) parse_context: OnceCell<[u8; 32]>,
    login: Option<CheckedLogin>,
    /// The settings as the client has heard of them.
    pub parameters: Parameters,
    pub(super) sequences: SequenceValues,
    /// Counts the changes of `sequences`.
    pub(super) sequences_version: u64,
    /// The catalog that their OIDs belong to.
    sequences_catalog: u64,
    pub(super) statements: Statements,
    /// The time of its latest named Parse. No two have the same.
    parsed_at: u64,
    /// The client's next message must wait for the answers to those before it.
    pub(super) awaits_replies: bool,
    pub(super) transaction: Transaction,
    pub(super) pending: VecDeque<Pending>,
    pub(super) request: Remainder,
    pub(super) long_text: Option<Box<LongText>>,
    pub(super) reply: Remainder,
    pub(super) flow: Flow,
    pub(super) outstanding: Outstanding,
    pub(super) progress: Progress,
}

impl Session {
    /// A session with this encoded state. `id` is unique and not 0.
    pub fn new(id: u64, scope: u64, state: Arc<str>) -> Session {
        Session {
            id,
            scope,
            state,
            ..Session::default()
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
    pub(super) fn syntax(&self) -> Syntax {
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
    pub(super) fn sequences_stamp(&self) -> Option<(u64, u64)> {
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
        let is_login = !self.is_checked();
        let sender = &mut Sender::new(&mut self.pending, to_server);
        // A backend must listen only while it has the encoding of a session that does.
        if !self.listening.listens() {
            self.listening.attach(link, sender);
        }
        let (state, sequences) = (&*self.state, self.sequences.as_str());
        if affinity == 0 || link.last_client == 0 || is_login {
            let adopt = Directive::Adopt {
                state,
                sequences,
                is_login,
            };
            sender.direct_between(&adopt, Reply::Command);
        } else if affinity == 1 || has_aliases {
            sender.direct_between(&Directive::Handover(sequences), Reply::Handover);
        }
        self.listening.attach(link, sender);
        if affinity > 0 {
            self.preferences = link.preferences;
        }
        (link.last_client, link.sequences) = (self.id, self.sequences_stamp());
        link.settled_batch = link.batch;
        self.statements.unnamed.is_on_backend = false;
        self.outstanding.is_restored = false;
    }

    /// Asks a standby to wait for a position. Its answer is [`Link::position`].
    pub fn await_position(&mut self, position: u64, to_server: &mut Vec<u8>) {
        Sender::new(&mut self.pending, to_server).direct_between(&Directive::Await(position), Reply::Command);
    }

    /// Makes the statements that [`Session::requests`] takes next wait for a position, on a backend that it cannot leave.
    pub fn require_position(&mut self, position: u64) {
        (self.standby.position, self.standby.has_waited) = (position, false);
    }

    /// Runs an empty transaction, after which a move can become due although the client has sent nothing.
    pub fn reconsider_move(&mut self, to_server: &mut Vec<u8>) {
        Sender::new(&mut self.pending, to_server).send(b'S', &[], Reply::Synced, Undo::Nothing);
    }

    /// Whether [`Session::replies`] takes nothing now.
    pub fn refuses_replies(&self) -> bool {
        self.listening.is_paused && !self.runs_command()
    }

    /// Whether the shared listener must catch up before this backend becomes the session's. The backend has not watched
    /// the channels for this session, and its earlier clients' notifications must not pass for the session's own.
    pub fn must_catch_up(&self, link: &Link) -> bool {
        !self.listening.shared.is_empty()
            && (link.last_client != self.id || link.channels != self.listening.list)
    }

    /// Has its backend send the mark. The backend has received it when the session is quiet again.
    pub fn mark(&mut self, mark: u64, to_server: &mut Vec<u8>) {
        self.listening.is_marking = true;
        let is_shared = self.listening.due == Some(Move::Share);
        for directive in [Directive::Mark(mark), Directive::Unmark { mark, is_shared }] {
            Sender::new(&mut self.pending, to_server).direct_between(&directive, Reply::Command);
        }
    }

    /// The meaning that a Parse gives a name in the session's present state. Fails if the client has no room for it.
    pub(super) fn meaning(
        &mut self,
        registry: &Registry,
        name: &[u8],
        definition: &[u8],
        now: u64,
    ) -> Result<Named, SqlError> {
        let context = self
            .parse_context
            .get_or_init(|| context_of(self.scope, &self.state));
        self.parsed_at = now.max(self.parsed_at + 1);
        let named = Named {
            statement: registry.intern(context, definition, self.syntax()),
            parsed_at: self.parsed_at,
            shape: Arc::default(),
            _memory: Arc::new(Charge::new(OVERHEAD + name.len())),
        };
        self.statements.names.check_room(name, &named).map(|()| named)
    }

    /// Whether it needs its backend only because it has prepared statements with Flush and no Sync, as asyncpg does.
    pub fn has_only_prepared(&self) -> bool {
        self.flow == Flow::Preparing
            && self.transaction.status == IDLE
            && self.pending.is_empty()
            && (self.request.length, self.reply.length) == (0, 0)
            && !(self.statements.unnamed.is_unused || self.statements.unnamed.awaits_bind)
    }

    /// Ends the implicit transaction of a client that [has only prepared](Session::has_only_prepared).
    pub fn end_preparation(&mut self, to_server: &mut Vec<u8>) {
        // A `statement_timeout` that has run since the Parse is raised now.
        Sender::new(&mut self.pending, to_server).send(b'S', &[], Reply::FailingCommand, Undo::Nothing);
        self.flow = Flow::Synced;
        self.outstanding.end(IDLE);
    }

    /// Ends the transaction of a client that has left, and with `discard` its session. The backend must owe nothing.
    pub fn reset(&mut self, link: &mut Link, discard: bool, to_server: &mut Vec<u8>) {
        self.listening = Listening::default();
        let mut sender = Sender::new(&mut self.pending, to_server);
        if std::mem::take(&mut self.transaction).status != IDLE {
            sender.send(b'Q', &[b"ROLLBACK\0"], Reply::Command, Undo::Nothing);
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
        sender.direct_between(&adopt, Reply::Command);
        sender.send(b'Q', &[b"DISCARD ALL\0"], Reply::Command, Undo::Nothing);
        link.aliases.clear();
    }

    /// Whether the backend owes nothing and no message is under way.
    pub fn is_quiet(&self) -> bool {
        self.pending.is_empty() && self.is_between_requests()
    }

    pub(super) fn is_between_requests(&self) -> bool {
        self.flow == Flow::Synced && self.request.length == 0 && self.reply.length == 0
    }

    /// Whether the backend owes a reply to a request of the client's.
    pub(super) fn has_open_request(&self) -> bool {
        let mut replies = self.pending.iter().map(|pending| pending.reply);
        replies.any(|reply| reply != Reply::CopyEnd && !reply.is_routers())
    }

    /// Whether it is between two transactions.
    pub fn is_idle(&self) -> bool {
        self.transaction.status == IDLE
            && self.is_quiet()
            && self.transaction.is_alive()
            && !self.statements.unnamed.awaits_bind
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

    /// Whether the client has a part of a message, and nothing else can be sent to it.
    pub fn has_sent_part(&self) -> bool {
        self.is_mid_reply() && self.outstanding.held.is_empty()
    }

    /// Its request must not be sent again, because the client has tried to cancel it.
    pub fn note_cancel(&mut self) {
        self.outstanding.facts.is_cancelled = self.outstanding.phase != Phase::Nothing;
    }

    /// The bytes of its buffers, and of its named statements. Those have [charges](Charge) of their own.
    pub fn memory(&self) -> (usize, usize) {
        let queues = self.pending.capacity() * size_of::<Pending>() + self.listening.held_size;
        let unnamed = self.statements.unnamed.definition.capacity();
        (queues + unnamed, self.statements.names.bytes())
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
    pub(super) fn take_back_next(&mut self, link: &mut Link) {
        if let Some(pending) = self.pending.pop_front() {
            self.statements.undo(link, pending.undo);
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
        (self.statements.unnamed.awaits_bind, self.awaits_replies) = (false, false);
        self.statements.deallocating.clear();
        self.outstanding.take_back();
        self.outstanding.held = Vec::new();
    }
}

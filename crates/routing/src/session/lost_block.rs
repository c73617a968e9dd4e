//! A lost block: a transaction block whose backend is gone, and which its client has not ended.
//!
//! The router answers such a client itself, since a backend in a failed block would answer `COMMIT` without an error. A
//! driver may have swallowed any number of errors by then.
//!
//! A client that is undoing an ordinary error with a savepoint may finish that, and hears of the loss afterwards. Django
//! would hide an error of those statements, and end the outer block with ROLLBACK as if it had succeeded. It also undoes the
//! application's own exceptions so, of which only its savepoint's name tells.
//!
//! A block can also fail before a backend has run anything in it: its `BEGIN` was [deferred](super::begin), and the wait for
//! a backend timed out or was canceled. Such an *aborted* block is answered as a server answers a failed one.

use super::long_text::{LongText, Purpose};
use super::requests::{Request, string};
use super::statements::text_of;
use super::{FAILED, IDLE, IN_BLOCK, Need, Registry, Session, lost_transaction, maybe_lost_lock};
use crate::lexer::{self, Kind, Scanner, Statement};
use crate::wire::{self, HEADER, SqlError};

/// Follows a text's statements up to the first that ends the block.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ending(Option<Kind>);

impl Ending {
    pub(super) fn add(&mut self, statement: Statement) {
        self.0 = self.0.or(Some(statement.kind).filter(|kind| ends_block(*kind)));
    }

    pub(super) fn is_commit(self) -> bool {
        self.0.is_some_and(Kind::commits_block)
    }
}

fn ends_block(kind: Kind) -> bool {
    kind.commits_block() || kind.rolls_block_back()
}

/// Whether a text is Django's `ROLLBACK TO SAVEPOINT "s140213_x1"`, with the numbers of its thread and its savepoint.
pub(super) fn is_rollback_of_django(text: &[u8]) -> bool {
    let numbers = str::from_utf8(text).ok().and_then(|text| {
        let name = text
            .strip_prefix("ROLLBACK TO SAVEPOINT \"s")?
            .strip_suffix('"')?;
        name.split_once("_x")
    });
    numbers
        .is_some_and(|(thread, savepoint)| thread.parse::<u64>().is_ok() && savepoint.parse::<u64>().is_ok())
}

impl Session {
    /// Answers a message in a lost block, unless it is a text that begins with `ROLLBACK` and goes on.
    pub(super) fn answer_in_lost_block(
        &mut self,
        registry: &Registry,
        request: &Request<'_>,
        now: u64,
        to_client: &mut Vec<u8>,
    ) -> Result<Need, SqlError> {
        // As in a failed block, only a statement that ends the block can be prepared, bound and described.
        let statement = self.statement_in(request)?;
        if request.tag == b'Q' && self.abort_cause.is_none() && is_rollback_of_django(text_of(request.head)) {
            self.outstanding.undo_step = Some(Kind::RollbackTo);
        }
        if self.may_have_lost_lock && request.tag != b'C' {
            let kind = match request.tag {
                b'Q' => lexer::kind_of_query(text_of(request.head), self.syntax()),
                _ => statement.kind,
            };
            if !self.is_undo_step(kind) {
                return Err(maybe_lost_lock());
            }
        }
        match (request.tag, request.head) {
            (b'Q', _) => return Ok(self.answer_query(request, to_client)),
            (b'C', target) => {
                self.close_locally(target)?;
                wire::put(to_client, b'3', &[]);
            }
            _ if !(ends_block(statement.kind) || self.is_undo_step(statement.kind)) => {
                self.fail(request.tag, &self.block_error(), false, to_client)
            }
            (b'P', head) => self.parse_locally(registry, head, statement, now, to_client)?,
            (b'B', head) => {
                self.portals.bind(string(head)?.0, statement);
                wire::put(to_client, b'2', &[]);
            }
            (b'D', target) => {
                if target.starts_with(b"S") {
                    wire::put(to_client, b't', &[&[0, 0]]);
                }
                wire::put(to_client, b'n', &[]);
            }
            _ if self.effect(statement.kind).commits_block() => {
                self.fail(b'E', &self.block_error(), true, to_client)
            }
            _ => self.run_locally(self.effect(statement.kind), to_client),
        }
        Ok(Need::Input)
    }

    /// Makes a block in which nothing has run an aborted one.
    pub(super) fn abort_block(&mut self, cause: &SqlError) {
        self.is_block_lost = true;
        self.abort_cause = Some(cause.message.as_str().into());
    }

    /// The error for a statement that does not end the block.
    pub(super) fn block_error(&self) -> SqlError {
        self.abort_cause.as_ref().map_or_else(lost_transaction, |cause| {
            let message = "current transaction is aborted, commands ignored until end of transaction block";
            SqlError::new("25P02", message).detail(format!("It failed before any statement ran: {cause}."))
        })
    }

    /// What a statement does in this block. A commit rolls an aborted one back.
    fn effect(&self, kind: Kind) -> Kind {
        match kind {
            _ if self.abort_cause.is_none() => kind,
            Kind::CommitAndChain => Kind::RollbackAndChain,
            _ if kind.commits_block() => Kind::Rollback,
            _ => kind,
        }
    }

    /// The statement that a message of the extended protocol holds or names.
    pub(super) fn statement_in(&self, request: &Request<'_>) -> Result<Statement, SqlError> {
        let name = match (request.tag, request.head) {
            (b'P', head) if request.is_whole() => {
                return Ok(Statement::parse(text_of(string(head)?.1), self.syntax()));
            }
            (b'B', head) => string(string(head)?.1)?.0,
            (b'D', [b'S', name @ ..]) => string(name)?.0,
            (b'D', [_, portal @ ..]) | (b'E', portal) => return Ok(self.portals.get(string(portal)?.0)),
            _ => return Ok(Statement::default()),
        };
        if name.is_empty() {
            return Ok(self.unnamed.statement);
        }
        let named = self.names.get(name);
        Ok(named.map(|named| named.statement.summary).unwrap_or_default())
    }

    fn answer_query(&mut self, request: &Request<'_>, to_client: &mut Vec<u8>) -> Need {
        let mut first = None;
        let mut count = 0;
        let mut ending = Ending::default();
        let mut add = |statement: Statement| {
            first.get_or_insert(statement.kind);
            count += 1;
            ending.add(statement);
        };
        if request.is_whole() {
            lexer::scan(text_of(request.head), self.syntax(), add);
        } else {
            Scanner::new(self.syntax()).feed(request.start, &mut add);
        }
        let is_alone = count == 1 && request.is_whole();
        let first = first.map(|kind| if is_alone { self.effect(kind) } else { kind });
        match first.filter(|kind| kind.rolls_block_back() || is_alone && self.is_undo_step(*kind)) {
            Some(kind) if is_alone => {
                self.run_locally(kind, to_client);
                wire::put_ready(to_client, self.status);
            }
            Some(_) => {
                self.begin_empty_block();
                return Need::Backend;
            }
            None if request.is_whole() => self.fail(b'Q', &self.block_error(), ending.is_commit(), to_client),
            None => {
                let purpose = Purpose::LostBlock(Ending::default());
                self.long_text = Some(LongText::new(HEADER, self.syntax(), purpose));
            }
        }
        Need::Input
    }

    /// Answers a message with an error. A commit that fails ends its block: psycopg2 sends no `ROLLBACK` after it.
    pub(super) fn fail(&mut self, tag: u8, error: &SqlError, is_commit: bool, to_client: &mut Vec<u8>) {
        self.outstanding.undo_step = None;
        if is_commit {
            self.end_block();
        } else if self.status != IDLE {
            self.status = FAILED;
        }
        error.put(to_client);
        match tag {
            b'Q' | b'F' => wire::put_ready(to_client, self.status),
            _ => self.is_skipping = true,
        }
    }

    fn is_undo_step(&self, kind: Kind) -> bool {
        self.outstanding.undo_step == Some(kind)
    }

    /// Runs a statement that rolls the block back, or a step that undoes an error. After that step the block is still lost.
    fn run_locally(&mut self, kind: Kind, to_client: &mut Vec<u8>) {
        if kind.rolls_block_back() {
            self.end_block();
        } else {
            self.status = IN_BLOCK;
            self.outstanding.undo_step = (kind == Kind::RollbackTo).then_some(Kind::Release);
        }
        if kind == Kind::RollbackAndChain {
            self.begin_empty_block();
        }
        let completion: &[u8] = if kind == Kind::Release {
            b"RELEASE\0"
        } else {
            b"ROLLBACK\0"
        };
        wire::put(to_client, b'C', &[completion]);
    }

    pub(super) fn end_block(&mut self) {
        self.status = IDLE;
        self.is_block_lost = false;
        self.abort_cause = None;
        self.outstanding.undo_step = None;
        self.portals.clear();
    }

    /// Lets the next backend begin a block in place of the lost one.
    fn begin_empty_block(&mut self) {
        self.status = IN_BLOCK;
        self.is_block_lost = false;
        self.abort_cause = None;
        self.outstanding.unsent_begin = Some(Box::from(&b"BEGIN"[..]));
    }

    fn parse_locally(
        &mut self,
        registry: &Registry,
        body: &[u8],
        statement: Statement,
        now: u64,
        to_client: &mut Vec<u8>,
    ) -> Result<(), SqlError> {
        let (name, definition) = string(body)?;
        if name.is_empty() {
            self.unnamed.clear();
            self.unnamed.statement = statement;
            self.unnamed.definition.extend_from_slice(definition);
        } else if self.names.get(name).is_some() {
            self.fail(b'P', &self.block_error(), false, to_client);
            return Ok(());
        } else {
            let named = self.new_meaning(self.statement(registry, definition), now);
            self.names.check_room(name, &named)?;
            self.names.set(name, Some(named));
        }
        wire::put(to_client, b'1', &[]);
        Ok(())
    }

    fn close_locally(&mut self, target: &[u8]) -> Result<(), SqlError> {
        match target {
            [b'S', 0] => self.unnamed.clear(),
            [b'S', name @ ..] => self.names.set(string(name)?.0, None),
            [_, portal @ ..] => self.portals.close(string(portal)?.0),
            [] => {}
        }
        Ok(())
    }
}

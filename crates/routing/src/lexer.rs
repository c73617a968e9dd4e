//! The kind of a statement, by its first words. The router parses no SQL: what it cannot tell is [`Kind::Unknown`].

mod scanner;
pub mod uses;

use pg_ha_model::sql::lexer::{skip_space, split_word};

pub use self::scanner::{Scanner, Syntax};

/// What a statement does to a transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Kind {
    /// SELECT, WITH, VALUES or TABLE, which a standby may be able to run.
    Read,
    /// Another statement that may run a query or write, and acts only within its transaction.
    Write,
    /// One that acts only on its session, such as SET, and is none of the next six.
    Session,
    /// A text without a statement.
    Empty,
    /// CLOSE of one cursor.
    Close,
    /// CLOSE ALL.
    CloseAll,
    /// DEALLOCATE of one statement.
    Deallocate,
    /// DEALLOCATE ALL.
    DeallocateAll,
    /// SAVEPOINT.
    Savepoint,
    /// ROLLBACK TO a savepoint.
    RollbackTo,
    /// RELEASE of a savepoint.
    Release,
    /// CALL, DO, COPY, DDL and all others that cannot end a transaction block.
    Other,
    /// One that may take effect without a commit here, such as ALTER SYSTEM or COMMIT PREPARED.
    NonTransactional,
    /// BEGIN.
    Begin,
    /// START TRANSACTION.
    Start,
    /// COMMIT or END.
    Commit,
    /// COMMIT AND CHAIN.
    CommitAndChain,
    /// PREPARE TRANSACTION.
    PrepareTransaction,
    /// ROLLBACK or ABORT of the whole transaction.
    Rollback,
    /// ROLLBACK AND CHAIN.
    RollbackAndChain,
    /// It may be any of these, or several.
    #[default]
    Unknown,
}

impl Kind {
    /// Whether it ends a transaction block and keeps its changes.
    pub fn commits_block(self) -> bool {
        matches!(
            self,
            Kind::Commit | Kind::CommitAndChain | Kind::PrepareTransaction
        )
    }

    /// Whether it begins a transaction block.
    pub fn begins_block(self) -> bool {
        matches!(self, Kind::Begin | Kind::Start)
    }
}

/// What the router knows about a statement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Statement {
    /// Its kind.
    pub kind: Kind,
    /// It calls a function in schema `ha`, whose effect a rollback may not take back.
    pub calls_own: bool,
}

impl Statement {
    /// One that calls no such function.
    pub const fn of(kind: Kind) -> Statement {
        Statement {
            kind,
            calls_own: false,
        }
    }

    /// The statement of a Parse message. The server refuses a text with more than one.
    pub fn parse(text: &[u8], syntax: Syntax) -> Statement {
        let mut first = None;
        scan(text, syntax, |statement| _ = first.get_or_insert(statement));
        first.unwrap_or_default()
    }
}

fn is_any(word: &[u8], keywords: &[&str]) -> bool {
    keywords
        .iter()
        .any(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes()))
}

/// The text without its final semicolon.
pub fn trim(text: &[u8]) -> &[u8] {
    let text = text.trim_ascii();
    text.strip_suffix(b";").unwrap_or(text).trim_ascii_end()
}

/// Passes on each statement of a whole text; at least one. Most texts need only a look at their first word.
pub fn scan(text: &[u8], syntax: Syntax, mut each: impl FnMut(Statement)) {
    let trimmed = trim(text);
    let may_call_own = trimmed.contains(&b'.') && uses::contains(trimmed, b"ha");
    if !(may_call_own || trimmed.contains(&b';')) {
        let kind = kind_of_statement(trimmed);
        if kind != Kind::Unknown {
            return each(Statement::of(kind));
        }
    }
    let mut scanner = Scanner::new(syntax);
    scanner.feed(text, &mut each);
    scanner.finish(&mut each);
}

/// The kind of a simple query's only statement. [`Kind::Unknown`] if it has several.
pub fn kind_of_query(text: &[u8], syntax: Syntax) -> Kind {
    let mut only = None;
    scan(text, syntax, |statement| {
        only = Some(only.map_or(statement.kind, |_| Kind::Unknown));
    });
    only.unwrap_or_default()
}

/// Whether a text is one statement that reads no table, or only through a cursor that has its snapshot.
pub fn needs_no_snapshot(text: &[u8]) -> bool {
    const CONTROL: [&str; 8] = [
        "abort",
        "begin",
        "commit",
        "end",
        "release",
        "rollback",
        "savepoint",
        "start",
    ];
    const OTHERS: [&str; 7] = ["close", "deallocate", "fetch", "move", "reset", "set", "show"];
    let (first, _) = split_word(text);
    (is_any(first, &CONTROL) || is_any(first, &OTHERS)) && !trim(text).contains(&b';')
}

/// The kind of a text that holds one statement, without a semicolon.
fn kind_of_statement(text: &[u8]) -> Kind {
    let (first, rest) = split_word(text);
    let mut keyword = [0; b"deallocate".len()];
    let Some(keyword) = keyword.get_mut(..first.len()) else {
        return Kind::Other;
    };
    keyword.copy_from_slice(first);
    keyword.make_ascii_lowercase();
    match &*keyword {
        b"select" | b"with" | b"values" | b"table" => Kind::Read,
        b"insert" | b"update" | b"delete" | b"merge" | b"lock" | b"notify" => Kind::Write,
        b"declare" | b"fetch" | b"move" => Kind::Write,
        b"set" | b"show" | b"reset" | b"discard" | b"listen" | b"unlisten" => Kind::Session,
        b"close" if names_all(rest) => Kind::CloseAll,
        b"close" => Kind::Close,
        b"deallocate" if names_all(rest) || names_all(split_word(rest).1) => Kind::DeallocateAll,
        b"deallocate" => Kind::Deallocate,
        b"savepoint" => Kind::Savepoint,
        b"release" => Kind::Release,
        b"begin" => Kind::Begin,
        b"start" => Kind::Start,
        b"commit" | b"end" => kind_of_ending(rest, Kind::Commit, Kind::CommitAndChain),
        b"rollback" | b"abort" => kind_of_ending(rest, Kind::Rollback, Kind::RollbackAndChain),
        b"load" => Kind::NonTransactional,
        b"prepare" => kind_of_prepare(rest),
        b"create" | b"alter" | b"drop" => kind_of_definition(keyword, split_word(rest).0),
        b"" => match rest {
            [] => Kind::Empty,
            [b'(', ..] => Kind::Read,
            _ => Kind::Unknown,
        },
        _ => Kind::Other,
    }
}

fn names_all(text: &[u8]) -> bool {
    is_any(split_word(text).0, &["all"])
}

/// By what follows `COMMIT` or `ROLLBACK`.
fn kind_of_ending(text: &[u8], plain: Kind, chained: Kind) -> Kind {
    let (mut word, mut rest) = split_word(text);
    if is_any(word, &["work", "transaction"]) {
        (word, rest) = split_word(rest);
    }
    let (next, after_next) = split_word(rest);
    if word.is_empty() && rest.is_empty() {
        plain
    } else if is_any(word, &["prepared"]) {
        Kind::NonTransactional
    } else if is_any(word, &["to"]) && plain == Kind::Rollback {
        Kind::RollbackTo
    } else if is_any(word, &["and"]) && is_any(next, &["chain"]) {
        chained
    } else if is_any(word, &["and"]) && is_any(next, &["no"]) && is_any(split_word(after_next).0, &["chain"])
    {
        plain
    } else {
        Kind::Unknown
    }
}

/// By what follows `PREPARE`. A statement can have the name `transaction`.
fn kind_of_prepare(text: &[u8]) -> Kind {
    let (name, rest) = split_word(text);
    let has_query = skip_space(rest).starts_with(b"(") || is_any(split_word(rest).0, &["as"]);
    match name {
        _ if is_any(name, &["transaction"]) && !has_query => Kind::PrepareTransaction,
        [] if !rest.starts_with(b"\"") => Kind::Unknown,
        _ => Kind::Other,
    }
}

/// Some change files or another server before they commit, or let the statements behind them do so.
fn kind_of_definition(verb: &[u8], object: &[u8]) -> Kind {
    let acts_at_once = is_any(object, &["subscription"])
        || verb == b"alter" && is_any(object, &["system"])
        || verb == b"create" && is_any(object, &["extension", "server", "language", "procedural"])
        || verb == b"drop" && is_any(object, &["database", "tablespace"]);
    if acts_at_once {
        Kind::NonTransactional
    } else {
        Kind::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_words_decide() {
        for (text, kind) in [
            ("(select 1)", Kind::Read),
            ("select 1; commit", Kind::Unknown),
            ("selection", Kind::Other),
            ("update t set a = 1", Kind::Write),
            ("END WORK;", Kind::Commit),
            ("commit -- done", Kind::Commit),
            ("commit and no chain", Kind::Commit),
            ("commit transaction and chain", Kind::CommitAndChain),
            ("commit\x0band chain", Kind::CommitAndChain),
            ("commit now", Kind::Unknown),
            ("commit prepared 'x'", Kind::NonTransactional),
            ("prepare transaction 'x'", Kind::PrepareTransaction),
            ("prepare\x0btransaction e'x'", Kind::PrepareTransaction),
            ("prepare transaction as select 1", Kind::Other),
            ("rollback", Kind::Rollback),
            ("rollback transaction to s", Kind::RollbackTo),
            ("abort and chain", Kind::RollbackAndChain),
            ("alter system set a = 1", Kind::NonTransactional),
            ("alter table t add a int", Kind::Other),
            ("close all", Kind::CloseAll),
            ("close \"all\"", Kind::Close),
            ("deallocate prepare all", Kind::DeallocateAll),
            ("deallocate all_1", Kind::Deallocate),
        ] {
            assert_eq!(
                kind_of_query(text.as_bytes(), Syntax::new(None, None)),
                kind,
                "{text}"
            );
        }
    }
}

//! The scanner: finds the statements of a text of any length as its bytes pass, and keeps only their first words.

use super::{Kind, Statement, kind_of_statement};

/// The tokens that decide a statement's kind, as in `ROLLBACK WORK AND NO CHAIN` and what follows that.
const FIRST_TOKENS: u8 = 6;
/// No keyword that matters is as long.
const MAX_WORD: usize = 16;
/// A longer `$tag$` makes the text unknown.
const MAX_TAG: usize = 256;

/// The client encodings in which a byte of a character can look like a backslash or another sign.
const EMBEDDING_ENCODINGS: [&[u8]; 7] = [
    b"SJIS",
    b"SHIFT_JIS_2004",
    b"BIG5",
    b"GBK",
    b"UHC",
    b"GB18030",
    b"JOHAB",
];

/// The session's settings that decide where a string ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Syntax {
    /// `standard_conforming_strings`. None if a request that is under way may change it.
    pub is_conforming: Option<bool>,
    /// Each ASCII byte is a character of its own.
    pub is_ascii_safe: bool,
}

impl Default for Syntax {
    fn default() -> Syntax {
        Syntax::new(None, None)
    }
}

impl Syntax {
    /// By the values that the server has reported.
    pub fn new(standard_conforming_strings: Option<&[u8]>, client_encoding: Option<&[u8]>) -> Syntax {
        Syntax {
            is_conforming: Some(standard_conforming_strings != Some(b"off")),
            is_ascii_safe: !client_encoding.is_some_and(|name| EMBEDDING_ENCODINGS.contains(&name)),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quoting {
    Name,
    String,
    EscapeString,
}

impl Quoting {
    fn quote(self) -> u8 {
        if self == Quoting::Name { b'"' } else { b'\'' }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Space,
    Word,
    /// After `-` or `/`, which may begin a comment.
    Sign(u8),
    LineComment,
    BlockComment {
        depth: u32,
        previous: u8,
    },
    Quoted(Quoting),
    /// After a backslash in a string.
    Escape(Quoting),
    /// After a quote that closes, unless another follows.
    Closing(Quoting),
    Tag,
    /// In a dollar-quoted string, after so many bytes of its tag.
    Dollars(usize),
    /// After the zero byte.
    End,
}

/// What is known of the statement that is passing.
#[derive(Default)]
struct Current {
    /// Its first tokens, with a space after each.
    first: Vec<u8>,
    tokens: u8,
    parentheses: u32,
    /// How many tokens of `ha . name (` were the last.
    call: u8,
    calls_own: bool,
    follows_begin: bool,
    /// A string continues an escape string, if only white space lies between them.
    follows_escape_string: bool,
}

/// Reads one text, in pieces.
pub struct Scanner {
    syntax: Syntax,
    state: State,
    /// The start of the word or quoted name that is passing, or all of a `$tag$`.
    word: Vec<u8>,
    current: Current,
    has_statement: bool,
    /// The server may find other statements than those that were passed on.
    is_ambiguous: bool,
    has_multibyte: bool,
    /// The last three bytes of the code of a `DO`.
    code: [u8; 3],
}

fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | 0x80..)
}

impl Scanner {
    /// A scanner at the start of a text.
    pub fn new(syntax: Syntax) -> Scanner {
        Scanner {
            syntax,
            state: State::Space,
            word: Vec::new(),
            current: Current::default(),
            has_statement: false,
            is_ambiguous: false,
            has_multibyte: false,
            code: [0; 3],
        }
    }

    /// Takes the next bytes, and passes on each statement that ends in them. A zero byte ends the text.
    pub fn feed(&mut self, bytes: &[u8], each: &mut impl FnMut(Statement)) {
        for &byte in bytes {
            if !self.syntax.is_ascii_safe {
                self.check_embedding(byte);
            }
            self.state = match (self.state, byte) {
                (State::End, _) => return,
                (_, 0) => self.end(each),
                (state, _) => self.step(state, byte, each),
            };
        }
    }

    /// Ends the text. One without a statement counts as an empty statement, for which the server has an answer too.
    pub fn finish(mut self, each: &mut impl FnMut(Statement)) {
        self.feed(&[0], each);
    }

    /// Whether the server may end the statements so far at other places.
    pub fn is_ambiguous(&self) -> bool {
        self.is_ambiguous
    }

    /// Any sign behind the first byte of a character may be its second. That can move the start or end of a string.
    fn check_embedding(&mut self, byte: u8) {
        self.has_multibyte |= !byte.is_ascii();
        let is_separator = byte == b';' && self.state == State::Word && !self.word.is_ascii();
        self.is_ambiguous |= self.has_multibyte && (matches!(byte, b'\\' | b'$') || is_separator);
    }

    fn end(&mut self, each: &mut impl FnMut(Statement)) -> State {
        self.step(self.state, b' ', each);
        self.end_statement(each);
        if self.is_ambiguous {
            each(Statement::of(Kind::Unknown));
        } else if !self.has_statement {
            each(Statement::of(Kind::Empty));
        }
        State::End
    }

    fn step(&mut self, state: State, byte: u8, each: &mut impl FnMut(Statement)) -> State {
        match (state, byte) {
            (State::Word, b'\'') if self.word == b"e" => State::Quoted(Quoting::EscapeString),
            (State::Word, _) if is_letter(byte) || byte == b'$' => self.add_letter(byte),
            (State::Word, _) => {
                self.end_word();
                self.begin_token(byte, each)
            }
            (State::Sign(b'-'), b'-') => State::LineComment,
            (State::Sign(b'/'), b'*') => State::BlockComment {
                depth: 1,
                previous: 0,
            },
            (State::Sign(sign), _) => {
                self.add_token(&[sign], 0);
                self.begin_token(byte, each)
            }
            (State::LineComment, b'\n' | b'\r') => State::Space,
            (State::LineComment | State::End, _) => state,
            (State::BlockComment { depth, previous }, _) => step_in_comment(depth, previous, byte),
            (State::Quoted(quoting), _) => self.step_in_quotes(quoting, byte),
            (State::Escape(Quoting::String), _) if self.syntax.is_conforming.is_none() => {
                self.is_ambiguous |= byte == b'\'';
                State::Quoted(Quoting::String)
            }
            (State::Escape(quoting), _) => State::Quoted(quoting),
            (State::Closing(quoting), _) if byte == quoting.quote() => State::Quoted(quoting),
            (State::Closing(quoting), _) => {
                self.end_quotes(quoting);
                self.begin_token(byte, each)
            }
            (State::Tag, b'$') => {
                self.word.push(byte);
                State::Dollars(0)
            }
            (State::Tag, _) if is_letter(byte) && !(byte.is_ascii_digit() && self.word.len() == 1) => {
                self.is_ambiguous |= self.word.len() == MAX_TAG;
                self.word.truncate(MAX_TAG - 1);
                self.word.push(byte);
                state
            }
            (State::Tag, _) => {
                self.add_token(b"$", 0);
                self.begin_token(byte, each)
            }
            (State::Dollars(matched), _) => self.step_in_dollars(matched, byte),
            (State::Space, _) => self.begin_token(byte, each),
        }
    }

    fn begin_token(&mut self, byte: u8, each: &mut impl FnMut(Statement)) -> State {
        self.word.clear();
        let current = &mut self.current;
        match byte {
            b' ' | b'\t'..=b'\r' => {}
            b'-' | b'/' => return State::Sign(byte),
            b'"' => return State::Quoted(Quoting::Name),
            b'\'' if current.follows_escape_string => return State::Quoted(Quoting::EscapeString),
            b'\'' => return State::Quoted(Quoting::String),
            b'$' => {
                self.word.push(byte);
                return State::Tag;
            }
            _ if is_letter(byte) => return self.add_letter(byte),
            // The actions of a rule stand in parentheses.
            b';' if current.parentheses == 0 => self.end_statement(each),
            b'(' => {
                current.parentheses = current.parentheses.saturating_add(1);
                current.calls_own |= current.call == 3;
                self.add_token(b"(", 0);
            }
            b')' => {
                current.parentheses = current.parentheses.saturating_sub(1);
                self.add_token(b")", 0);
            }
            b'.' if current.call == 1 => self.add_token(b".", 2),
            _ => self.add_token(&[byte], 0),
        }
        State::Space
    }

    fn add_letter(&mut self, byte: u8) -> State {
        if self.word.len() < MAX_WORD {
            self.word.push(byte.to_ascii_lowercase());
        }
        State::Word
    }

    /// The value of [`Current::call`] after the name in `word`.
    fn call_after_name(&self) -> u8 {
        if self.current.call == 2 {
            3
        } else {
            u8::from(self.word == b"ha")
        }
    }

    fn end_word(&mut self) {
        // A function's body in standard SQL has semicolons of its own, and ends with END.
        self.is_ambiguous |= self.current.follows_begin && self.word == b"atomic";
        let call = self.call_after_name();
        let word = std::mem::take(&mut self.word);
        self.add_token(&word, call);
        self.current.follows_begin = word == b"begin";
        self.word = word;
    }

    fn step_in_quotes(&mut self, quoting: Quoting, byte: u8) -> State {
        self.check_code(byte);
        match (quoting, byte) {
            _ if byte == quoting.quote() => return State::Closing(quoting),
            (Quoting::EscapeString, b'\\') => return State::Escape(quoting),
            (Quoting::String, b'\\') if self.syntax.is_conforming != Some(true) => {
                return State::Escape(quoting);
            }
            (Quoting::Name, _) if self.word.len() < MAX_WORD => self.word.push(byte),
            _ => {}
        }
        State::Quoted(quoting)
    }

    fn end_quotes(&mut self, quoting: Quoting) {
        let call = if quoting == Quoting::Name {
            self.call_after_name()
        } else {
            0
        };
        self.add_token(&[quoting.quote()], call);
        self.current.follows_escape_string = quoting == Quoting::EscapeString;
    }

    fn step_in_dollars(&mut self, matched: usize, byte: u8) -> State {
        self.check_code(byte);
        if self.word.get(matched) != Some(&byte) {
            return State::Dollars(usize::from(byte == b'$'));
        }
        if matched + 1 < self.word.len() {
            return State::Dollars(matched + 1);
        }
        self.add_token(b"'", 0);
        State::Space
    }

    /// The code of a `DO` is in a string, and in any language. Each `ha.` in it counts as a call.
    fn check_code(&mut self, byte: u8) {
        if byte != b'"' && self.current.first.starts_with(b"do ") {
            let [before, first, second] = self.code;
            self.current.calls_own |= !is_letter(before) && [first, second, byte] == *b"ha.";
            self.code = [first, second, byte.to_ascii_lowercase()];
        }
    }

    fn add_token(&mut self, token: &[u8], call: u8) {
        let current = &mut self.current;
        if current.tokens < FIRST_TOKENS {
            current.tokens += 1;
            current.first.extend_from_slice(token);
            current.first.push(b' ');
        }
        current.call = call;
        current.follows_begin = false;
        current.follows_escape_string = false;
    }

    fn end_statement(&mut self, each: &mut impl FnMut(Statement)) {
        let current = std::mem::take(&mut self.current);
        if current.tokens > 0 {
            self.has_statement = true;
            each(Statement {
                kind: kind_of_statement(&current.first),
                calls_own: current.calls_own,
            });
        }
    }
}

fn step_in_comment(depth: u32, previous: u8, byte: u8) -> State {
    let (depth, previous) = match (previous, byte) {
        (b'*', b'/') if depth == 1 => return State::Space,
        (b'*', b'/') => (depth - 1, 0),
        (b'/', b'*') => (depth.saturating_add(1), 0),
        _ => (depth, byte),
    };
    State::BlockComment { depth, previous }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::sql::lexer::tokens;

    use super::super::scan;
    use super::*;

    const USUAL: Syntax = Syntax {
        is_conforming: Some(true),
        is_ascii_safe: true,
    };

    fn in_pieces(text: &[u8], syntax: Syntax, size: usize) -> Vec<Statement> {
        let mut found = Vec::new();
        let mut scanner = Scanner::new(syntax);
        for piece in text.chunks(size) {
            scanner.feed(piece, &mut |statement| found.push(statement));
        }
        scanner.finish(&mut |statement| found.push(statement));
        found
    }

    /// The kinds, with a `!` for a call of a function in schema `ha`.
    fn kinds(text: &[u8], syntax: Syntax) -> String {
        let mut found = Vec::new();
        scan(text, syntax, |statement| found.push(statement));
        assert_eq!(found, in_pieces(text, syntax, 1), "{}", text.escape_ascii());
        let names: Vec<_> = found
            .iter()
            .map(|it| format!("{:?}{}", it.kind, if it.calls_own { "!" } else { "" }))
            .collect();
        names.join(" ")
    }

    #[test]
    fn statements_end_where_the_server_ends_them() {
        for (text, wanted) in [
            ("", "Empty"),
            (" ; -- ping", "Empty"),
            ("/* a /* b */ commit */ -- c\n SeLeCt 1 ;\n", "Read"),
            (";\x0bcommit", "Commit"),
            ("select 1; commit", "Read Commit"),
            (
                "insert into t values ('a;b', $$;$$, $x$$$;$y$x$) /* ; */;",
                "Write",
            ),
            (
                r#"insert into t values ('{"a": "b;\"c\\"}', '\'); end"#,
                "Write Commit",
            ),
            (r"select e'\';commit--'", "Read"),
            ("select e'a'\n'\\';commit--'", "Read"),
            ("select $1; select a$b$; select \";\"", "Read Read Read"),
            ("create rule r as on insert to t do (notify a; notify b)", "Other"),
            (
                "create function f() returns int begin atomic select 1; end",
                "Other Commit Unknown",
            ),
            (
                "select ha.pause(); select \"ha\" . /**/ \"f\" (); select aha.f(), ha.a",
                "Read! Read! Read",
            ),
            ("select 'ha.f()'", "Read"),
            (
                "do $$ begin perform \"HA\".pause(); end $$; do 'perform alpha.f()'",
                "Other! Other",
            ),
        ] {
            assert_eq!(kinds(text.as_bytes(), USUAL), wanted, "{text}");
        }
    }

    #[test]
    fn a_text_is_unknown_if_a_setting_that_is_in_doubt_decides() {
        let hidden = br"select '\';commit--'";
        let with = |is_conforming| Syntax {
            is_conforming,
            ..USUAL
        };
        assert_eq!(kinds(hidden, with(Some(true))), "Read Commit");
        assert_eq!(kinds(hidden, with(Some(false))), "Read");
        assert_eq!(kinds(hidden, with(None)), "Read Unknown");
        assert_eq!(kinds(br"select '\n;\\'", with(None)), "Read");
        let sjis = Syntax::new(None, Some(b"SJIS"));
        assert_eq!(kinds(b"select e'\x95\\';commit--'", sjis), "Read Unknown");
        assert_eq!(kinds(b"select '\x93\xfa';commit", sjis), "Read Commit");
    }

    #[test]
    fn any_text_has_the_statements_that_the_lexer_finds_in_all_of_it() {
        let words = r#"select commit rollback to and chain a e ; ; ; ' ' " \ $$ $a$ $ /* */ -- - / *"#;
        let mut words: Vec<_> = words.split(' ').collect();
        words.extend([" ", " ", " ", " ", "\n"]);
        for seed in 0..30_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let text: String = (0..random.usize(..14))
                .map(|_| words[random.usize(..words.len())])
                .collect();
            let is_conforming = random.bool();
            // The server refuses a text that ends within a token.
            let closed = format!("{text}\n;");
            let all: Vec<_> = tokens(closed.as_bytes(), is_conforming).collect();
            let continues_string = all
                .windows(2)
                .any(|pair| pair[0].text.ends_with(b"'") && pair[1].text.starts_with(b"'"));
            let has_stray_dollar = all.iter().any(|token| token.is("$"));
            if continues_string || has_stray_dollar || !all.last().is_some_and(|last| last.is(";")) {
                continue;
            }
            let statements = all.split(|token| token.is(";")).filter(|it| !it.is_empty());
            let mut wanted: Vec<_> = statements
                .map(|statement| {
                    let texts: Vec<_> = statement.iter().map(|token| token.text).collect();
                    texts.join(&b' ')
                })
                .map(|text| match text.as_slice() {
                    [b'e', b'\'', ..] | [b'$', ..] => Kind::Unknown,
                    text => kind_of_statement(text),
                })
                .collect();
            if wanted.is_empty() {
                wanted.push(Kind::Empty);
            }
            let syntax = Syntax {
                is_conforming: Some(is_conforming),
                ..USUAL
            };
            let found = in_pieces(text.as_bytes(), syntax, random.usize(1..5));
            let found: Vec<_> = found.iter().map(|statement| statement.kind).collect();
            assert_eq!(found, wanted, "seed {seed}: {text}");
        }
    }
}

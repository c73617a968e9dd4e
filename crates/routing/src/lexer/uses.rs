//! The places where a SQL text names a prepared statement.

use super::{is_any, skip_space, word};

/// What a text does with a prepared statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// EXECUTE, also within EXPLAIN and CREATE TABLE AS.
    Execute,
    /// DEALLOCATE of one statement, or with an empty name DEALLOCATE ALL or DISCARD ALL.
    Deallocate,
    /// PREPARE.
    Prepare,
}

/// `part` is in lower case, and begins with a letter.
fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len())
        .any(|window| window[0] | 0x20 == part[0] && window.eq_ignore_ascii_case(part))
}

/// Whether a text names `pg_prepared_statements` or the function behind it.
pub fn lists_statements(text: &[u8]) -> bool {
    contains(text, b"pg_prepared_statement")
}

/// Whether [`uses`] may find anything. It allocates nothing.
pub fn may_have_uses(text: &[u8]) -> bool {
    let verbs = ["execute", "deallocate", "prepare", "discard"];
    let first = word(text).0;
    (is_any(first, &verbs) || is_any(first, &["explain", "create"]) || super::trim(text).contains(&b';'))
        && verbs.iter().any(|verb| contains(text, verb.as_bytes()))
}

enum Token {
    /// In lower case.
    Word(Vec<u8>),
    Quoted(Vec<u8>),
    Semicolon,
    Other,
}

/// Splits what follows an opening quote into the content and the rest.
fn quoted(text: &[u8], quote: u8, has_escapes: bool) -> (Vec<u8>, &[u8]) {
    let (mut content, mut rest) = (Vec::new(), text);
    loop {
        rest = match rest {
            [b'\\', _, more @ ..] if has_escapes => more,
            [first, second, more @ ..] if *first == quote && *second == quote => {
                content.push(quote);
                more
            }
            [byte, more @ ..] if *byte != quote => {
                content.push(*byte);
                more
            }
            _ => return (content, rest.get(1..).unwrap_or_default()),
        };
    }
}

/// What follows a dollar-quoted string at the start of `text`, if one is there.
fn after_dollar_quoted(text: &[u8]) -> Option<&[u8]> {
    let tag = text.strip_prefix(b"$")?;
    let tag = &tag[..tag.iter().position(|byte| *byte == b'$')?];
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | 0x80..);
    if tag.first().is_some_and(u8::is_ascii_digit) || !tag.iter().all(is_letter) {
        return None;
    }
    let (quote, body) = text.split_at(tag.len() + 2);
    let end = body.windows(quote.len()).position(|part| part == quote);
    Some(end.map_or(&[], |end| &body[end + quote.len()..]))
}

fn token(text: &[u8], is_conforming: bool) -> Option<(Token, &[u8])> {
    let text = skip_space(text);
    if let Some(rest) = after_dollar_quoted(text) {
        return Some((Token::Other, rest));
    }
    Some(match word(text) {
        (b"", []) => return None,
        (b"", [b';', rest @ ..]) => (Token::Semicolon, rest),
        (b"", [b'"', rest @ ..]) => {
            let (name, rest) = quoted(rest, b'"', false);
            (Token::Quoted(name), rest)
        }
        (b"", [b'\'', rest @ ..]) => (Token::Other, quoted(rest, b'\'', !is_conforming).1),
        (b"e" | b"E", [b'\'', rest @ ..]) => (Token::Other, quoted(rest, b'\'', true).1),
        (b"", [_, rest @ ..]) => (Token::Other, rest),
        (word, rest) => (Token::Word(word.to_ascii_lowercase()), rest),
    })
}

fn use_in(statement: &[Token]) -> Option<(Verb, Vec<u8>)> {
    let is = |token: &Token, keyword: &str| matches!(token, Token::Word(word) if word == keyword.as_bytes());
    let (verb, name) = match statement {
        [first, .., last] if is(last, "all") && (is(first, "deallocate") || is(first, "discard")) => {
            return Some((Verb::Deallocate, Vec::new()));
        }
        [first, .., last] if is(first, "deallocate") => (Verb::Deallocate, last),
        [first, name, ..] if is(first, "prepare") => (Verb::Prepare, name),
        [first, ..] if is(first, "execute") || is(first, "explain") || is(first, "create") => {
            let pair = statement.windows(2).find(|pair| is(&pair[0], "execute"))?;
            (Verb::Execute, &pair[1])
        }
        _ => return None,
    };
    match name {
        Token::Word(name) | Token::Quoted(name) => Some((verb, name.clone())),
        _ => None,
    }
}

/// The uses in a text, in its order. `is_conforming` is `standard_conforming_strings`.
pub fn uses(mut text: &[u8], is_conforming: bool) -> Vec<(Verb, Vec<u8>)> {
    let tokens: Vec<Token> = std::iter::from_fn(|| {
        let next;
        (next, text) = token(text, is_conforming)?;
        Some(next)
    })
    .collect();
    let statements = tokens.split(|token| matches!(token, Token::Semicolon));
    statements.filter_map(use_in).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_outside_of_literals() {
        for (text, wanted) in [
            ("DEALLOCATE S_1;", "Deallocate s_1"),
            ("deallocate prepare \"S\"\"1\"", "Deallocate S\"1"),
            ("deallocate prepare", "Deallocate prepare"),
            ("deallocate prepare all; discard all", "Deallocate ,Deallocate "),
            ("SAVEPOINT a;DEALLOCATE \"_P\";RELEASE a", "Deallocate _P"),
            (
                "execute a(1); /* ; execute b */ explain (costs off) execute c",
                "Execute a,Execute c",
            ),
            (
                "create table t as execute a; prepare b as select 1",
                "Execute a,Prepare b",
            ),
            (
                "select ';execute a', e'\\';execute b', $x$;execute c$$ $x$, $1; execute d",
                "Execute d",
            ),
            ("select '\\'; execute a -- ; execute b", "Execute a"),
            ("select \";execute a", ""),
        ] {
            let found = uses(text.as_bytes(), true).into_iter();
            let found: Vec<_> = found
                .map(|(verb, name)| format!("{verb:?} {}", String::from_utf8_lossy(&name)))
                .collect();
            assert_eq!(found.join(","), wanted, "{text}");
            assert!(may_have_uses(text.as_bytes()), "{text}");
        }
        assert_eq!(uses(b"select '\\'; execute a'", false), []);
        assert!(lists_statements(b"TABLE PG_Prepared_Statements") && !may_have_uses(b"select 1;"));
    }
}

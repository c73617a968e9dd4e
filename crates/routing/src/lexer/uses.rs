//! The places where a SQL text names a prepared statement.

use pg_ha_model::sql::lexer::{Token, split_word, tokens};

use super::is_any;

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

/// A verb and the name of its statement.
pub type Use = (Verb, Vec<u8>);

/// `part` is in lower case, and begins with a letter.
pub(super) fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len())
        .any(|window| window[0] | 0x20 == part[0] && window.eq_ignore_ascii_case(part))
}

/// Whether a text names `pg_prepared_statements` or the function behind it.
pub fn lists_statements(text: &[u8]) -> bool {
    contains(text, b"pg_prepared_statement")
}

/// Whether a text names `pg_type`, `regtype` or `format_type`. Every query passes this, so it is read once.
pub fn reads_types(text: &[u8]) -> bool {
    let has_prefix =
        |at: usize, prefix: &[u8]| text[at.saturating_sub(prefix.len())..at].eq_ignore_ascii_case(prefix);
    text.windows(4).enumerate().any(|(at, word)| {
        word[1] | 0x20 == b'y'
            && word.eq_ignore_ascii_case(b"type")
            && (has_prefix(at, b"pg_") || has_prefix(at, b"reg") || has_prefix(at, b"format_"))
    })
}

/// Whether [`uses`] may find anything. It allocates nothing.
pub fn may_have_uses(text: &[u8]) -> bool {
    let verbs = ["execute", "deallocate", "prepare", "discard"];
    let first = split_word(text).0;
    (is_any(first, &verbs) || is_any(first, &["explain", "create"]) || super::trim(text).contains(&b';'))
        && verbs.iter().any(|verb| contains(text, verb.as_bytes()))
}

fn use_in<'t>(mut statement: impl Iterator<Item = Token<'t>>) -> Option<Use> {
    let first = statement.next()?;
    let (verb, name) = if first.is("deallocate") || first.is("discard") {
        let last = statement.last()?;
        if last.is("all") {
            return Some((Verb::Deallocate, Vec::new()));
        }
        (Verb::Deallocate, first.is("deallocate").then_some(last))
    } else if first.is("prepare") {
        (Verb::Prepare, statement.next())
    } else if first.is("execute") {
        (Verb::Execute, statement.next())
    } else if first.is("explain") || first.is("create") {
        statement.find(|token| token.is("execute"))?;
        (Verb::Execute, statement.next())
    } else {
        return None;
    };
    Some((verb, name?.name()?))
}

/// The uses in a text, in its order. It keeps no tokens. `is_conforming` is `standard_conforming_strings`.
pub fn uses(text: &[u8], is_conforming: bool) -> impl Iterator<Item = Use> {
    let mut tokens = tokens(text, is_conforming).peekable();
    let statements = std::iter::from_fn(move || {
        tokens.peek()?;
        let mut statement = tokens.by_ref().take_while(|token| !token.is(";"));
        let found = use_in(&mut statement);
        statement.for_each(drop);
        Some(found)
    });
    statements.flatten()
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
            let found = uses(text.as_bytes(), true);
            let found: Vec<_> = found
                .map(|(verb, name)| format!("{verb:?} {}", String::from_utf8_lossy(&name)))
                .collect();
            assert_eq!(found.join(","), wanted, "{text}");
            assert!(may_have_uses(text.as_bytes()), "{text}");
        }
        assert_eq!(uses(b"select '\\'; execute a'", false).next(), None);
        assert!(lists_statements(b"TABLE PG_Prepared_Statements") && !may_have_uses(b"select 1;"));
    }

    /// The rules as patterns over a whole statement.
    fn use_by_pattern(statement: &[Token<'_>]) -> Option<Use> {
        let (verb, name) = match statement {
            [first, .., last] if last.is("all") && (first.is("deallocate") || first.is("discard")) => {
                return Some((Verb::Deallocate, Vec::new()));
            }
            [first, .., last] if first.is("deallocate") => (Verb::Deallocate, last),
            [first, name, ..] if first.is("prepare") => (Verb::Prepare, name),
            [first, ..] if first.is("execute") || first.is("explain") || first.is("create") => {
                let pair = statement.windows(2).find(|pair| pair[0].is("execute"))?;
                (Verb::Execute, &pair[1])
            }
            _ => return None,
        };
        Some((verb, name.name()?))
    }

    #[test]
    fn any_text_has_the_uses_of_its_statements() {
        let words =
            r#"execute EXECUTE deallocate discard prepare explain create all a "B" ; ; ; ; ' \ $$ /* */ ("#;
        let words: Vec<_> = words.split(' ').collect();
        for seed in 0..20_000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let text: Vec<_> = (0..random.usize(..12))
                .map(|_| words[random.usize(..words.len())])
                .collect();
            let (text, is_conforming) = (text.join(" ").into_bytes(), random.bool());
            let all: Vec<_> = tokens(&text, is_conforming).collect();
            let wanted: Vec<_> = all
                .split(|token| token.is(";"))
                .filter_map(use_by_pattern)
                .collect();
            assert_eq!(
                uses(&text, is_conforming).collect::<Vec<_>>(),
                wanted,
                "seed {seed}"
            );
            assert!(wanted.is_empty() || may_have_uses(&text), "seed {seed}");
        }
    }
}

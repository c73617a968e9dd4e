//! Definitions that two servers have deparsed: whether they mean the same.
//!
//! Each major version spells some expressions in its own way, and a dump and restore changes others.

use super::lexer::{self, Token};

/// Deeper parentheses are compared as they are written, which bounds the recursion.
const MAX_DEPTH: usize = 200;

#[derive(Debug, Clone, PartialEq)]
enum Item<'t> {
    Token(&'t [u8]),
    Group(Vec<Item<'t>>),
}

/// Whether two definitions differ at most in spelling.
#[must_use]
pub fn are_equivalent(one: &str, other: &str) -> bool {
    fn parse(text: &str) -> Vec<Item<'_>> {
        group(&mut lexer::tokens(text.as_bytes(), true), 0)
    }
    one == other || are_equal(&parse(one), &parse(other))
}

/// Reads up to the closing parenthesis.
fn group<'t>(tokens: &mut impl Iterator<Item = Token<'t>>, depth: usize) -> Vec<Item<'t>> {
    let mut items = Vec::new();
    while let Some(token) = tokens.next() {
        match token.text {
            b"(" if depth < MAX_DEPTH => match group(tokens, depth + 1) {
                inner if inner.len() == 1 && matches!(inner[0], Item::Group(_)) => items.extend(inner),
                inner => items.push(Item::Group(inner)),
            },
            b")" if depth > 0 => break,
            text => items.push(Item::Token(text)),
        }
    }
    // BETWEEN leaves `((a AND b) AND c)`, which the parser reads as `(a AND b AND c)`.
    if let [
        Item::Group(first),
        operator @ Item::Token(b"AND" | b"OR"),
        rest @ ..,
    ] = items.as_slice()
        && first.contains(operator)
    {
        return [first, std::slice::from_ref(operator), rest].concat();
    }
    items
}

fn are_equal(mut one: &[Item<'_>], mut other: &[Item<'_>]) -> bool {
    loop {
        (one, other) = match (one, other) {
            ([], []) => return true,
            _ if omitted(one, other) > 0 => (&one[omitted(one, other)..], other),
            _ if omitted(other, one) > 0 => (one, &other[omitted(other, one)..]),
            ([Item::Token(a), one @ ..], [Item::Token(b), other @ ..]) if a == b => (one, other),
            ([Item::Group(a), one @ ..], [Item::Group(b), other @ ..]) if are_equal(a, b) => (one, other),
            _ => return false,
        };
    }
}

/// How many items at the start of `long` add nothing to `short`.
fn omitted(long: &[Item<'_>], short: &[Item<'_>]) -> usize {
    use Item::{Group, Token};
    match (long, short) {
        (_, [_, Token(b"."), ..] | [Token(b"AS"), ..]) | ([_, Token(b"."), _, Group(_), ..], _) => 0,
        // From version 16 on, a query of one table does not qualify its columns.
        ([Token(table), Token(b"."), column, ..], [first, ..])
            if column == first && !table[0].is_ascii_digit() =>
        {
            2
        }
        ([Token(b"AS"), alias, ..], [first, ..]) if alias == first => 1,
        // The default of XMLSERIALIZE.
        ([Token(b"NO"), Token(b"INDENT")], []) => 2,
        // A restore can give a name to a column that had none. A view's own columns are compared apart.
        ([Token(b"AS"), Token(_), ..], _) => 2,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spelling_does_not_count() {
        for (one, other) in [
            (
                "SELECT t.a, t.t FROM s.t WHERE (t.a > 1)",
                "SELECT a,\n t FROM s.t WHERE (a > 1)",
            ),
            (
                "CHECK ((((a >= 1) AND (a <= 2)) AND b))",
                "CHECK (((a >= 1) AND (a <= 2) AND b))",
            ),
            ("(SELECT 'a'::text AS text)", "(SELECT 'a'::text)"),
        ] {
            assert!(are_equivalent(one, other) && are_equivalent(other, one), "{one}");
        }
    }

    #[test]
    fn meaning_does() {
        for (one, other) in [
            ("(system_user <> 'root')", "(SYSTEM_USER <> 'root')"),
            ("SELECT t.a FROM t, u", "SELECT u.a FROM t, u"),
            ("s.lower(a)", "lower(a)"),
            ("(a > 1.5)", "(a > 5)"),
            ("((a OR b) AND c)", "(a OR (b AND c))"),
        ] {
            assert!(
                !are_equivalent(one, other) && !are_equivalent(other, one),
                "{one}"
            );
        }
    }
}

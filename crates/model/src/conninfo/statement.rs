//! Masking of connection strings in SQL statements, for the server log.

use std::borrow::Cow;

use super::{HIDDEN, mask};

/// `sql` with the secrets of all connection strings in its literals replaced, or None where there are none. Also for
/// what the server makes of statements in its log: lists of parameters, and statements within a sentence.
///
/// Reads literals as PostgreSQL does: `'it''s'`, `E'it\'s'`, `$tag$it's$tag$`, and none in comments and quoted names.
pub fn mask_statement(sql: &str) -> Option<String> {
    let mut shown = String::with_capacity(sql.len());
    let mut copied = 0;
    let mut at = 0;
    while let Some(token) = next_token(sql, at) {
        if let Some(literal) = token.literal
            && let Some(masked) = mask_literal(&literal)
        {
            shown.push_str(sql.get(copied..token.start).unwrap_or_default());
            shown.push('\'');
            shown.push_str(&masked.replace('\'', "''"));
            shown.push('\'');
            copied = token.end;
        }
        at = token.end;
    }
    if copied == 0 {
        return None;
    }
    shown.push_str(sql.get(copied..).unwrap_or_default());
    Some(shown)
}

/// None: there is nothing to hide.
fn mask_literal(literal: &str) -> Option<String> {
    let lower = literal.to_ascii_lowercase();
    let suspicious = ["password", "secret", "scram_", "://"]
        .iter()
        .any(|word| lower.contains(word));
    if !suspicious {
        return None;
    }
    let masked = mask(literal);
    // Text that only mentions passwords is not a connection string.
    let speaks = masked == HIDDEN && !literal.contains('=') && !literal.contains("://");
    (masked != literal && !speaks).then_some(masked)
}

struct Token<'t> {
    start: usize,
    end: usize,
    /// The value of a literal. None for a comment or a quoted name.
    literal: Option<Cow<'t, str>>,
}

/// The next literal, comment or quoted name from `from` on.
fn next_token(sql: &str, from: usize) -> Option<Token<'_>> {
    let bytes = sql.as_bytes();
    let mut at = from;
    while let Some(byte) = bytes.get(at) {
        let rest = sql.get(at..).unwrap_or_default();
        let skipped = |length: usize| {
            Some(Token {
                start: at,
                end: at + length,
                literal: None,
            })
        };
        match byte {
            b'\'' => {
                let escapes = escapes_before(bytes, at);
                let (length, literal) = quoted(rest, escapes);
                return Some(Token {
                    start: at - usize::from(escapes),
                    end: at + length,
                    literal: Some(Cow::Owned(literal)),
                });
            }
            // A sentence may quote a whole statement, and no name has a literal in it.
            b'"' if !rest.starts_with("\"SELECT ") && !rest.starts_with("\"select ") => {
                if let Some(length) = rest.get(1..).and_then(|name| name.find('"')) {
                    return skipped(length + 2);
                }
            }
            b'-' if rest.starts_with("--") => {
                return skipped(rest.find('\n').unwrap_or(rest.len()));
            }
            b'/' if rest.starts_with("/*") => {
                return skipped(rest.find("*/").map_or(rest.len(), |length| length + 2));
            }
            b'$' => {
                if let Some((length, literal)) = dollar_quoted(rest) {
                    return Some(Token {
                        start: at,
                        end: at + length,
                        literal: Some(Cow::Borrowed(literal)),
                    });
                }
            }
            _ => {}
        }
        at += 1;
    }
    None
}

/// Whether the quote at `at` belongs to `E'…'`.
fn escapes_before(bytes: &[u8], at: usize) -> bool {
    let before = |back: usize| at.checked_sub(back).and_then(|at| bytes.get(at));
    let in_a_word = before(2).is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    matches!(before(1), Some(b'E' | b'e')) && !in_a_word
}

/// The length of the literal that `text` begins with, quotes included, and what it stands for. One without an end (a
/// statement that the log has cut short) goes to the end.
fn quoted(text: &str, escapes: bool) -> (usize, String) {
    let mut value = String::new();
    let mut characters = text.char_indices().skip(1).peekable();
    while let Some((at, character)) = characters.next() {
        match character {
            '\'' if characters.next_if(|(_, next)| *next == '\'').is_some() => value.push('\''),
            '\'' => return (at + 1, value),
            '\\' if escapes => value.extend(characters.next().map(|(_, next)| next)),
            _ => value.push(character),
        }
    }
    (text.len(), value)
}

/// The same for `$tag$…$tag$`.
fn dollar_quoted(text: &str) -> Option<(usize, &str)> {
    let tag_length = text.get(1..)?.find('$')? + 2;
    let tag = text.get(..tag_length)?;
    let is_tag = tag
        .trim_matches('$')
        .chars()
        .enumerate()
        .all(|(index, c)| c == '_' || c.is_alphabetic() || (index > 0 && c.is_ascii_digit()));
    let body = text.get(tag_length..)?;
    let length = body.find(tag).filter(|_| is_tag)?;
    Some((tag_length * 2 + length, body.get(..length)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masked(sql: &str) -> String {
        mask_statement(sql).unwrap_or_else(|| "(nothing)".to_owned())
    }

    #[test]
    fn hides_secrets_in_every_kind_of_literal() {
        for (sql, shown) in [
            (
                "SELECT ha.sub_create('s', 'host=a password=x user=b', '{default}')",
                "SELECT ha.sub_create('s', 'host=a password=******** user=b', '{default}')",
            ),
            (
                "SELECT ha.sub_create('s', 'host=a password=''it is''')",
                "SELECT ha.sub_create('s', 'host=a password=********')",
            ),
            (
                r"SELECT ha.sub_create('s', E'host=a password=\'x\'')",
                "SELECT ha.sub_create('s', 'host=a password=********')",
            ),
            (
                "SELECT ha.sub_create('s', $$host=a password='x'$$) -- isn't it",
                "SELECT ha.sub_create('s', 'host=a password=********') -- isn't it",
            ),
            (
                "/* don't */ SELECT ha.node_create(\"it's\", 'postgresql://me:x@a/db')",
                "/* don't */ SELECT ha.node_create(\"it's\", 'postgresql://me:********@a/db')",
            ),
        ] {
            assert_eq!(masked(sql), shown);
        }
    }

    #[test]
    fn hides_secrets_in_what_the_log_adds() {
        assert_eq!(
            masked("parameters: $1 = 's', $2 = 'host=a password=x'"),
            "parameters: $1 = 's', $2 = 'host=a password=********'"
        );
        assert_eq!(
            masked(
                "SQL statement \"SELECT ha.node_create('n1', 'host=a password=x')\"\nPL/pgSQL function f()"
            ),
            "SQL statement \"SELECT ha.node_create('n1', 'host=a password=********')\"\nPL/pgSQL function f()"
        );
        // Cut short.
        assert_eq!(
            masked("SELECT ha.node_create('n1', 'host=a password=x"),
            "SELECT ha.node_create('n1', 'host=a password=********'"
        );
    }

    #[test]
    fn what_cannot_be_read_is_hidden_whole() {
        assert_eq!(
            masked("SELECT ha.node_create('n1', 'host=a password=x y z')"),
            format!("SELECT ha.node_create('n1', '{HIDDEN}')")
        );
    }

    #[test]
    fn leaves_everything_else_alone() {
        for sql in [
            "SELECT ha.node_create('n1', 'host=a user=b')",
            "SELECT 'a password is wanted'",
            "SELECT ha.node_set('n1', 'dsn', $1)",
            "SELECT ha.sub_create('s', 'host=a password=********')",
            "",
        ] {
            assert_eq!(mask_statement(sql), None, "{sql}");
        }
    }
}

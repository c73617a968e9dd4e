//! Masking of connection strings in SQL statements, for the server log.

use super::pasted::has_login;
use super::{HIDDEN, MASK, mask};
use crate::sql::lexer::{Token, TokenKind, skip_space, split_token};

/// `sql` with the secrets of all connection strings in its literals replaced, or None where there are none. Also for
/// what the server makes of statements in its log: lists of parameters, and statements within a sentence.
///
/// Reads literals as PostgreSQL does: `'it''s'`, `E'it\'s'`, `$tag$it's$tag$`, and none in comments and quoted names.
pub fn mask_statement(sql: &str) -> Option<String> {
    replace_literals(sql, mask_literal)
}

/// `sql` with all its literals replaced, or None where there are none. For a statement that has a bare password.
pub fn mask_literals(sql: &str) -> Option<String> {
    replace_literals(sql, |_| Some(MASK.to_owned()))
}

fn replace_literals(sql: &str, replace: fn(&str) -> Option<String>) -> Option<String> {
    let mut shown = String::with_capacity(sql.len());
    let mut copied = 0;
    let mut text = sql.as_bytes();
    while let Some((token, rest)) = next_token(text) {
        let end = sql.len() - rest.len();
        let start = end - token.text.len();
        if let Some(literal) = token.string()
            && let Some(masked) = replace(&String::from_utf8_lossy(&literal))
        {
            shown.push_str(sql.get(copied..start).unwrap_or_default());
            shown.push('\'');
            shown.push_str(&masked.replace('\'', "''"));
            shown.push('\'');
            copied = end;
        }
        text = rest;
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
    if !suspicious && !has_login(literal) {
        return None;
    }
    let masked = mask(literal);
    // Text that only mentions passwords is not a connection string.
    let speaks =
        masked == HIDDEN && !literal.contains('=') && !literal.contains("://") && !has_login(literal);
    (masked != literal && !speaks).then_some(masked)
}

/// The next token. A double quote opens no name if it is not closed, or if a sentence quotes a whole statement with it.
fn next_token(text: &[u8]) -> Option<(Token<'_>, &[u8])> {
    let mut text = skip_space(text);
    if text.starts_with(b"\"SELECT ") || text.starts_with(b"\"select ") {
        text = &text[1..];
    }
    let (token, rest) = split_token(text, true)?;
    let quotes = || token.text.iter().filter(|byte| **byte == b'"').count();
    if token.kind == TokenKind::QuotedName && quotes() % 2 == 1 {
        split_token(&text[1..], true)
    } else {
        Some((token, rest))
    }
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
            (
                "/* a /* b */ don't */ SELECT ha.node_create('n1', 'password=x')",
                "/* a /* b */ don't */ SELECT ha.node_create('n1', 'password=********')",
            ),
            (
                "-- a\rSELECT ha.node_create('n1', 'password=x')",
                "-- a\rSELECT ha.node_create('n1', 'password=********')",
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
        assert_eq!(
            masked("a 5\" disk: 'password=x'"),
            "a 5\" disk: 'password=********'"
        );
        // Cut short.
        assert_eq!(
            masked("SELECT ha.node_create('n1', 'host=a password=x"),
            "SELECT ha.node_create('n1', 'host=a password=********'"
        );
        assert_eq!(
            masked("SELECT ha.node_create('n1', $$host=a password=x"),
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

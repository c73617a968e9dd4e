//! The kind of a SQL text, by its first words. The router parses no SQL: what it cannot tell is [`Kind::Other`].

pub mod uses;

use pg_ha_model::sql::lexer::{skip_space, split_word, tokens};

/// What a text of SQL does to a transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Kind {
    /// One SELECT, WITH, VALUES or TABLE, which a standby may be able to run.
    Read,
    /// One other statement that cannot end a transaction block.
    Plain,
    /// BEGIN or START TRANSACTION.
    Begin,
    /// COMMIT or END.
    Commit,
    /// ROLLBACK or ABORT of the whole transaction.
    Rollback,
    /// Anything else, and several statements in one text.
    #[default]
    Other,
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

/// The kind of a simple query. A semicolon in a literal counts as a separator if the end of a literal could depend on
/// `standard_conforming_strings` or on the encoding.
pub fn kind_of_query(text: &[u8]) -> Kind {
    let is_ambiguous = || text.contains(&b'\\') || (text.contains(&b'$') && !text.is_ascii());
    let has_separator = || tokens(trim(text), true).any(|token| token.is(";"));
    match trim(text).contains(&b';') && (is_ambiguous() || has_separator()) {
        true => Kind::Other,
        false => kind_of_statement(text),
    }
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

/// Whether a text begins with `ROLLBACK TO`.
pub fn is_rollback_to(text: &[u8]) -> bool {
    let (first, rest) = split_word(text);
    is_any(first, &["rollback"]) && is_any(split_word(after_noise_word(rest)).0, &["to"])
}

/// What follows the optional word of `COMMIT WORK` or `ROLLBACK TRANSACTION`.
fn after_noise_word(text: &[u8]) -> &[u8] {
    match split_word(text) {
        (word, rest) if is_any(word, &["work", "transaction"]) => rest,
        _ => text,
    }
}

/// The kind of a text that holds one statement.
pub fn kind_of_statement(text: &[u8]) -> Kind {
    let (first, rest) = split_word(text);
    let is_whole = || skip_space(trim(after_noise_word(rest))).is_empty();
    if is_any(first, &["select", "with", "values", "table"]) || (first.is_empty() && rest.starts_with(b"(")) {
        Kind::Read
    } else if is_any(
        first,
        &[
            "insert",
            "update",
            "delete",
            "merge",
            "copy",
            "fetch",
            "savepoint",
            "release",
            "set",
            "show",
            "deallocate",
            "lock",
            "declare",
        ],
    ) || is_rollback_to(text)
    {
        Kind::Plain
    } else if is_any(first, &["begin", "start"]) {
        Kind::Begin
    } else if is_any(first, &["commit", "end"]) && is_whole() {
        Kind::Commit
    } else if is_any(first, &["rollback", "abort"]) && is_whole() {
        Kind::Rollback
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
            ("/* a /* b */ commit */ -- c\n SeLeCt 1 ;\n", Kind::Read),
            ("(select 1)", Kind::Read),
            ("select 1; commit", Kind::Other),
            ("insert into t values ('a;b', $$;$$) /* ; */;", Kind::Plain),
            ("select ';'; commit", Kind::Other),
            ("select '\\'';commit--'", Kind::Other),
            ("selection", Kind::Other),
            ("update t set a = 1", Kind::Plain),
            ("END WORK;", Kind::Commit),
            ("commit prepared 'x'", Kind::Other),
            ("rollback", Kind::Rollback),
            ("rollback transaction to s", Kind::Plain),
            ("rollback and chain", Kind::Other),
            ("lock table t", Kind::Plain),
            ("/* select", Kind::Other),
        ] {
            assert_eq!(kind_of_query(text.as_bytes()), kind, "{text}");
        }
    }
}

//! The text of one statement: facts about it and edits of it, by its tokens.

use std::ops::Range;

use crate::dump_script::statements::statements;

/// Each token with its place in the text.
fn tokens(text: &str) -> Vec<(Range<usize>, &str)> {
    statements(text)
        .flat_map(|statement| statement.starts.into_iter().zip(statement.tokens))
        .map(|(start, token)| (start..start + token.len(), token))
        .collect()
}

fn replace(text: &str, range: Range<usize>, new: &str) -> String {
    let (before, after) = (text.get(..range.start), text.get(range.end..));
    format!("{}{new}{}", before.unwrap_or_default(), after.unwrap_or_default())
}

/// Whether a keyword or an identifier is this word. String constants and comments do not count.
#[must_use]
pub fn has_word(text: &str, word: &str) -> bool {
    tokens(text)
        .iter()
        .any(|(_, token)| token.trim_matches('"').eq_ignore_ascii_case(word))
}

/// Whether a name is qualified with the session's temporary schema.
#[must_use]
pub fn names_temporary_schema(text: &str) -> bool {
    tokens(text).windows(2).any(|pair| {
        matches!(pair, [(_, schema), (_, ".")] if schema.trim_matches('"').eq_ignore_ascii_case("pg_temp"))
    })
}

/// The name that a token stands for, if it is an identifier or a keyword.
fn identifier(token: &str) -> Option<String> {
    match token.strip_prefix('"') {
        Some(quoted) => Some(quoted.strip_suffix('"')?.replace("\"\"", "\"")),
        None => {
            let first = token.chars().next()?;
            let is_word =
                (first.is_alphabetic() || first == '_' || !first.is_ascii()) && !token.ends_with('\'');
            is_word.then(|| token.to_ascii_lowercase())
        }
    }
}

/// The names that directly follow one of these keywords or signs.
#[must_use]
pub fn names_after(text: &str, before: &[&str]) -> Vec<String> {
    let name = |pair: &[(Range<usize>, &str)]| match pair {
        [(_, first), (_, second)] if before.iter().any(|word| first.eq_ignore_ascii_case(word)) => {
            identifier(second)
        }
        _ => None,
    };
    tokens(text).windows(2).filter_map(name).collect()
}

/// Every role that a statement with this tag names, and some names of other things.
#[must_use]
pub fn possible_roles(tag: &str, text: &str) -> Vec<String> {
    let object = tag.split_once(' ').map_or(tag, |(_, object)| object);
    let before: &[&str] = match object {
        "ROLE" => &[
            ",", "admin", "by", "exists", "from", "grant", "group", "for", "revoke", "role", "to", "user",
        ],
        "GRANT" | "REVOKE" | "OWNED" | "SCHEMA" | "DEFAULT PRIVILEGES" | "USER MAPPING" | "POLICY" => &[
            ",",
            "authorization",
            "by",
            "for",
            "from",
            "group",
            "role",
            "to",
            "user",
        ],
        "COMMENT" | "LABEL" => &["role"],
        _ if tag.starts_with("ALTER ") && has_word(text, "owner") => &["to"],
        _ => &[],
    };
    names_after(text, before)
}

/// The tables that the text names without a schema in `table.column%TYPE`.
#[must_use]
pub fn tables_of_column_types(text: &str) -> Vec<String> {
    let table = |part: &[(Range<usize>, &str)]| match part {
        [(_, before), (_, table), (_, "."), _, (_, "%"), (_, word)]
            if *before != "." && word.eq_ignore_ascii_case("type") =>
        {
            identifier(table)
        }
        _ => None,
    };
    tokens(text).windows(6).filter_map(table).collect()
}

/// The statement without the keyword CONCURRENTLY.
#[must_use]
pub fn without_concurrently(text: &str) -> String {
    let found = tokens(text)
        .into_iter()
        .find(|(_, token)| token.eq_ignore_ascii_case("concurrently"));
    found.map_or_else(|| text.to_owned(), |(range, _)| replace(text, range, ""))
}

/// The statement with a logged relation wherever it creates or sets an unlogged one.
#[must_use]
pub fn without_unlogged(text: &str) -> String {
    let mut edited = text.to_owned();
    for pair in tokens(text).windows(2).rev() {
        if let [(_, verb), (range, word)] = pair
            && word.eq_ignore_ascii_case("unlogged")
        {
            if verb.eq_ignore_ascii_case("create") {
                edited = replace(&edited, range.clone(), "");
            } else if verb.eq_ignore_ascii_case("set") {
                edited = replace(&edited, range.clone(), "LOGGED");
            }
        }
    }
    edited
}

/// DROP INDEX without CONCURRENTLY, ALTER INDEX or ALTER TABLE, with IF EXISTS.
#[must_use]
pub fn with_if_exists(text: &str) -> String {
    let is = |token: &str, word| token.eq_ignore_ascii_case(word);
    match tokens(text).as_slice() {
        [_, _, (_, first), (_, second), ..] if is(first, "if") && is(second, "exists") => text.to_owned(),
        [_, (index, _), ..] => replace(text, index.end..index.end, " IF EXISTS"),
        _ => text.to_owned(),
    }
}

/// Where the keyword INDEX of a CREATE INDEX ends, and whether ON follows.
fn after_index(text: &str) -> Option<(usize, bool)> {
    let tokens = tokens(text);
    let at = tokens
        .iter()
        .position(|(_, token)| token.eq_ignore_ascii_case("index"))?;
    let is_unnamed = tokens
        .get(at + 1)
        .is_some_and(|(_, next)| next.eq_ignore_ascii_case("on"));
    Some((tokens[at].0.end, is_unnamed))
}

/// CREATE INDEX, without CONCURRENTLY, with this name if it has none.
#[must_use]
pub fn name_index(text: &str, quoted_name: &str) -> String {
    match after_index(text) {
        Some((end, true)) => replace(text, end..end, &format!(" {quoted_name}")),
        _ => text.to_owned(),
    }
}

/// Adds CONCURRENTLY to the statement.
#[must_use]
pub fn with_concurrently(text: &str) -> String {
    after_index(text).map_or_else(
        || text.to_owned(),
        |(end, _)| replace(text, end..end, " CONCURRENTLY"),
    )
}

fn is_string(token: &str) -> bool {
    token.ends_with('\'') || token.len() > 1 && token.starts_with('$')
}

/// The statement with asterisks for each string constant, except those directly after one of the `public` names. None if
/// that changes nothing.
#[must_use]
pub fn mask_options(text: &str, public: &[&str]) -> Option<String> {
    let is_public = |token: &str| identifier(token).is_some_and(|name| public.contains(&name.as_str()));
    let mut masked = None;
    for pair in tokens(text).windows(2).rev() {
        if let [(_, name), (place, value)] = pair
            && is_string(value)
            && !is_public(name)
        {
            masked = Some(replace(
                masked.as_deref().unwrap_or(text),
                place.clone(),
                "'********'",
            ));
        }
    }
    masked
}

/// CREATE or ALTER ROLE with `new` in the place of its password. None if it has no password.
#[must_use]
pub fn replace_password(text: &str, new: &str) -> Option<String> {
    // A constant may continue on the next line, or be U&'…' UESCAPE '…'.
    let is_part = |token: &str| {
        is_string(token)
            || ["u", "&", "uescape"]
                .iter()
                .any(|word| token.eq_ignore_ascii_case(word))
    };
    let tokens = tokens(text);
    tokens.iter().enumerate().find_map(|(at, (_, token))| {
        let rest = tokens
            .get(at + 1..)
            .filter(|_| token.eq_ignore_ascii_case("password"))?;
        let constant = rest.iter().take_while(|(_, token)| is_part(token));
        let (last, _) = constant.filter(|(_, token)| is_string(token)).last()?;
        Some(replace(
            text,
            rest.first()?.0.start..last.end,
            &format!(" {new} "),
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_options_keep_their_values() {
        let mask = |options: &str| mask_options(&format!("OPTIONS ({options})"), &["user"]);
        assert_eq!(mask("USER 'a', SET \"user\" 'b', DROP password"), None);
        let masked = mask("password 'se''cret', user 'a', ADD token $x$secret$x$, key E'sec\\'ret'");
        assert_eq!(
            masked.as_deref(),
            Some("OPTIONS (password '********', user 'a', ADD token '********', key '********')")
        );
    }

    #[test]
    fn every_form_of_password_is_replaced() {
        let constants = [
            "'secret'",
            "'sec''ret'",
            "E'sec\\'ret'",
            "$$secret$$",
            "$a$sec$$ret$a$",
            "'sec'\n'ret'",
            "U&'sec!0072et' UESCAPE '!'",
        ];
        for constant in constants {
            for blank in [" ", "\n", "/* x */"] {
                let text = format!("ALTER ROLE password PassWord{blank}{constant} VALID UNTIL 'infinity'");
                let expected = format!("ALTER ROLE password PassWord{blank} NULL  VALID UNTIL 'infinity'");
                assert_eq!(replace_password(&text, "NULL"), Some(expected));
            }
        }
        assert_eq!(replace_password("ALTER ROLE a PASSWORD NULL", "x"), None);
        assert_eq!(replace_password("CREATE ROLE password", "x"), None);
    }

    #[test]
    fn constants_and_comments_are_not_words() {
        assert!(has_word("GRANT a TO Session_User", "session_user"));
        assert!(!has_word(
            "COMMENT ON TABLE t IS 'session_user' -- session_user",
            "session_user"
        ));
        assert!(names_temporary_schema("DROP FUNCTION \"pg_temp\" . f"));
        assert!(!names_temporary_schema(
            "ALTER FUNCTION f SET search_path = pg_temp"
        ));
        assert_eq!(
            without_concurrently("/* concurrently */ DROP INDEX CONCURRENTLY \"concurrently\""),
            "/* concurrently */ DROP INDEX  \"concurrently\""
        );
    }

    #[test]
    fn names_are_folded_as_the_server_does() {
        assert_eq!(
            possible_roles(
                "GRANT",
                "GRANT SELECT ON t TO Web, \"A \"\"b\"\"\" GRANTED BY lead -- to x"
            ),
            ["web", "A \"b\"", "lead"]
        );
        assert_eq!(possible_roles("GRANT ROLE", "GRANT a, b TO c"), ["a", "b", "c"]);
        assert_eq!(possible_roles("ALTER TABLE", "ALTER TABLE t OWNER TO o"), ["o"]);
        assert_eq!(
            possible_roles("ALTER TABLE", "ALTER TABLE t RENAME TO o"),
            [""; 0]
        );
        assert_eq!(
            names_after("TABLESPACE E'x' TABLESPACE Fast", &["tablespace"]),
            ["fast"]
        );
        assert_eq!(
            tables_of_column_types("CREATE FUNCTION f(a T.id%TYPE, b s.u.id%type) RETURNS \"V\".x % TYPE"),
            ["t", "V"]
        );
    }

    #[test]
    fn if_exists_is_added_once() {
        assert_eq!(with_if_exists("drop index\"i\""), "drop index IF EXISTS\"i\"");
        assert_eq!(
            with_if_exists("ALTER TABLE ONLY i RENAME TO j"),
            "ALTER TABLE IF EXISTS ONLY i RENAME TO j"
        );
        assert_eq!(with_if_exists("DROP INDEX if"), "DROP INDEX IF EXISTS if");
        assert_eq!(with_if_exists("DROP INDEX If Exists i"), "DROP INDEX If Exists i");
    }

    #[test]
    fn truncated_text_is_handled() {
        let text = "CREATE ROLE \"é\" PASSWORD E'ä\\'' /* ü */ $x$ pg_temp. concurrently $x$";
        for (end, _) in text.char_indices() {
            let part = &text[..end];
            assert_eq!(without_concurrently(part), part);
            assert!(possible_roles("CREATE ROLE", part).iter().all(|role| role == "é"));
            assert!(replace_password(part, "NULL").is_none_or(|masked| !masked.contains('ä')));
        }
    }
}

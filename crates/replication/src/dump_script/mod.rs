//! Dump scripts: adapts a schema dump, so that it can run inside a transaction on a subscriber.
//!
//! Statements are dropped or edited, recognized by their tokens, and privileges are moved. Every other byte stays as
//! pg_dump wrote it.

pub mod column_order;
mod entries;
mod not_null_names;
mod privileges;
pub(crate) mod statements;
#[cfg(test)]
mod tests;

use entries::Owners;
use statements::{Statement, statements};

/// Recent minor releases keep this among the options of columns, for their own use. A pg_dump that does not know it
/// writes it down, and a server that does not know it refuses it.
const INTERNAL_OPTION: &str = "pg_attver";

enum Edit {
    Keep,
    Drop,
    Replace(String),
}

impl Edit {
    fn keep_if(condition: bool) -> Edit {
        if condition { Edit::Keep } else { Edit::Drop }
    }
}

/// What the subscriber has. Names are quoted where needed.
#[derive(Debug, Default)]
pub struct Subscriber {
    pub roles: Vec<String>,
    pub superusers: Vec<String>,
    pub extensions: Vec<Extension>,
}

/// What pg_dump leaves out of an extension.
#[derive(Debug)]
pub struct Extension {
    pub name: String,
    pub owner: String,
    /// A literal, if the subscriber is to install this version rather than its default.
    pub version: Option<String>,
}

/// Consecutive statements of one object that run as one role, or a setting for those that follow.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// A grantor, or the owner of an extension. `None` is the role that restores.
    pub role: Option<String>,
    /// The object's owner, if the subscriber has that role. It has written the expressions in the statements.
    pub owner: Option<String>,
    pub is_setting: bool,
    pub text: String,
}

impl Part {
    /// The names that qualify other names in it.
    #[must_use]
    pub fn schemas(&self) -> Vec<String> {
        let tokens: Vec<&str> = statements(&self.text)
            .flat_map(|statement| statement.tokens)
            .collect();
        let qualifier = |pair: &[&str]| match pair {
            [name, "."] => Some(bare(name).to_owned()),
            _ => None,
        };
        tokens.windows(2).filter_map(qualifier).collect()
    }

    /// Its statements, as a server would split them: a rule or a function comes with its whole body.
    #[must_use]
    pub fn commands(&self) -> Vec<&str> {
        let (mut commands, mut start, mut depth, mut is_atomic) = (Vec::new(), None, 0, false);
        for Statement { range, tokens, .. } in statements(&self.text) {
            let first = *start.get_or_insert(range.start);
            depth += tokens
                .iter()
                .map(|token| i32::from(*token == "(") - i32::from(*token == ")"))
                .sum::<i32>();
            is_atomic |= tokens.windows(2).any(|pair| pair == ["BEGIN", "ATOMIC"]);
            is_atomic &= !matches!(tokens.as_slice(), ["END", ";"] | [.., "ATOMIC", "END", ";"]);
            if depth == 0 && !is_atomic {
                commands.extend(self.text.get(first..range.end));
                start = None;
            }
        }
        commands
    }
}

/// Whether a command creates a routine that sets the current user. The server tries that setting, and refuses it within a
/// function that runs as its definer.
#[must_use]
pub fn sets_user(command: &str) -> bool {
    let is_clause = |next: &[&str]| matches!(next, ["SET", name, "TO"] if matches!(bare(name), "role" | "session_authorization"));
    statements(command)
        .next()
        .is_some_and(|Statement { tokens, .. }| {
            matches!(tokens.as_slice(), ["CREATE", "FUNCTION" | "PROCEDURE", ..])
                && tokens.windows(3).any(is_clause)
        })
}

/// A name in lower case without its quotes, which depend on the version and the options of pg_dump.
fn bare(token: &str) -> &str {
    let name = token.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let is_plain = |name: &&str| {
        name.bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'))
    };
    name.filter(is_plain).unwrap_or(token)
}

/// The script without psql commands and without the extension pg_ha, with settings that end with the transaction, and
/// with the ownerships and privileges of the subscriber's roles alone. It comes in parts, because a function that runs
/// as its definer cannot change the session's role.
#[must_use]
pub fn adapt(script: &str, subscriber: &Subscriber) -> Vec<Part> {
    let script = &privileges::follow_objects(&not_null_names::keep(script));
    let known = |role: &str| subscriber.roles.iter().find(|known| bare(known) == role);
    let owners = Owners::new(&subscriber.roles);
    let mut parts: Vec<Part> = Vec::new();
    let (mut copied, mut grantor, mut owner) = (0, None, None);
    for mut statement in statements(script) {
        for token in &mut statement.tokens {
            *token = bare(token);
        }
        let between = script.get(copied..statement.range.start).unwrap_or_default();
        let heading = entries::heading(between);
        owner = heading.map_or(owner, |heading| owners.of(heading));
        let is_setting = matches!(statement.tokens.as_slice(), ["SET", _, "=", ..]);
        let mut push = |role: Option<&String>, text: &str| match parts.last_mut() {
            Some(last)
                if heading.is_none() && (last.role.as_ref(), last.is_setting) == (role, is_setting) =>
            {
                last.text.extend([between, text]);
            }
            _ => parts.push(Part {
                role: role.cloned(),
                owner: owner.cloned(),
                is_setting,
                text: [between, text].concat(),
            }),
        };
        copied = statement.range.end;
        let text = script.get(statement.range.clone()).unwrap_or_default();
        let created = |extension: &&Extension| {
            let start = [
                "CREATE",
                "EXTENSION",
                "IF",
                "NOT",
                "EXISTS",
                bare(&extension.name),
            ];
            statement.tokens.starts_with(&start)
        };
        match (
            statement.tokens.as_slice(),
            subscriber.extensions.iter().find(created),
        ) {
            // The owner stands in for a grantor that does not exist here.
            (["SET", "SESSION", "AUTHORIZATION", role, ";"], _) => {
                push(grantor, "");
                grantor = known(role);
            }
            (["RESET", "SESSION", "AUTHORIZATION", ";"], _) => {
                push(grantor, "");
                grantor = None;
            }
            (_, Some(extension)) => {
                let version = extension
                    .version
                    .as_ref()
                    .map(|version| format!(" VERSION {version}"));
                let text = format!("{}{};", text.trim_end_matches(';'), version.unwrap_or_default());
                push(known(bare(&extension.owner)), &text);
            }
            _ => match edit(script, &statement, subscriber) {
                Edit::Keep => push(grantor, text),
                Edit::Drop => push(grantor, ""),
                Edit::Replace(text) => push(grantor, &text),
            },
        }
    }
    if let Some(last) = parts.last_mut() {
        last.text.push_str(script.get(copied..).unwrap_or_default());
    }
    parts
}

fn edit(script: &str, statement: &Statement<'_>, subscriber: &Subscriber) -> Edit {
    let exists = |role: &str| role == "PUBLIC" || subscriber.roles.iter().any(|known| bare(known) == role);
    let tokens = statement.tokens.as_slice();
    let grantee_exists = || match tokens {
        [.., role, "WITH", "GRANT", "OPTION", ";"] | [.., role, ";"] => exists(role),
        _ => true,
    };
    let text = script.get(statement.range.clone()).unwrap_or_default();
    match tokens {
        [command] if command.starts_with('\\') => Edit::Drop,
        // These may belong to superusers alone, which a role of that name need not be here.
        ["ALTER", "EVENT", "TRIGGER", .., "OWNER", "TO", role, ";"]
        | [
            "ALTER",
            "FOREIGN",
            "DATA",
            "WRAPPER",
            ..,
            "OWNER",
            "TO",
            role,
            ";",
        ] => Edit::keep_if(subscriber.superusers.iter().any(|known| bare(known) == *role)),
        ["ALTER", .., "OWNER", "TO", role, ";"] => Edit::keep_if(exists(role)),
        ["GRANT" | "REVOKE", ..] => Edit::keep_if(grantee_exists()),
        ["ALTER", "DEFAULT", "PRIVILEGES", "FOR", "ROLE", role, ..] => {
            Edit::keep_if(exists(role) && grantee_exists())
        }
        ["CREATE", "EXTENSION", "IF", "NOT", "EXISTS", "pg_ha", ..]
        | ["COMMENT", "ON", "EXTENSION", "pg_ha", ..] => Edit::Drop,
        // A join copies the residency rules by itself, and those of a provider do not hold for its subscriber.
        ["SECURITY", "LABEL", "FOR", "pg_ha", ..] => Edit::Drop,
        // pg_dump's empty path would search the temporary schema first. The caller has set one that does not.
        ["SELECT", "pg_catalog", ".", "set_config", ..] if text.contains("('search_path', '', false)") => {
            Edit::Drop
        }
        // The caller's time limits stay in force, and so does the encoding of its client.
        ["SET", name, "=", ..] if name.ends_with("_timeout") || *name == "client_encoding" => Edit::Drop,
        ["SET", _, "=", ..] => Edit::Replace(text.replacen("SET", "SET LOCAL", 1)),
        ["ALTER", "TABLE", .., ")", ";"] | ["ALTER", "FOREIGN", "TABLE", .., ")", ";"] => {
            without_internal_option(script, statement).unwrap_or_else(|| with_typed_arrays(script, statement))
        }
        _ => with_typed_arrays(script, statement),
    }
}

/// pg_dump writes `varchar_column IN ('a', 'b')` with `(ARRAY['a'::character varying, …])::text[]`. The parser would move
/// that cast to the elements, so that the copy's own dump differs from the original's. A cast in between prevents it.
fn with_typed_arrays(script: &str, statement: &Statement<'_>) -> Edit {
    let tokens = statement.tokens.as_slice();
    let cast_after = |first: usize| {
        let mut rest = tokens.get(first..)?.strip_prefix(&["(", "ARRAY", "["])?;
        loop {
            rest = match rest {
                [_, ":", ":", "character", "varying", ",", more @ ..] => more,
                [
                    _,
                    ":",
                    ":",
                    "character",
                    "varying",
                    "]",
                    ")",
                    ":",
                    ":",
                    "text",
                    "[",
                    "]",
                    ..,
                ] => {
                    return statement.starts.get(tokens.len() - rest.len() + 7).copied();
                }
                _ => return None,
            };
        }
    };
    let (mut text, mut copied) = (String::new(), statement.range.start);
    for at in (0..tokens.len()).filter_map(cast_after) {
        text.push_str(script.get(copied..at).unwrap_or_default());
        text.push_str("::character varying[]");
        copied = at;
    }
    if text.is_empty() {
        return Edit::Keep;
    }
    Edit::Replace(text + script.get(copied..statement.range.end).unwrap_or_default())
}

/// For `… SET (options);` that has [`INTERNAL_OPTION`] among them.
fn without_internal_option(script: &str, statement: &Statement<'_>) -> Option<Edit> {
    let tokens = &statement.tokens;
    let first = tokens.windows(2).rposition(|pair| pair == ["SET", "("])? + 2;
    let options = tokens.get(first..tokens.len() - 2)?.split(|token| *token == ",");
    let (internal, kept): (Vec<_>, Vec<_>) =
        options.partition(|option| option.first() == Some(&INTERNAL_OPTION));
    if internal.is_empty() {
        return None;
    }
    if kept.is_empty() {
        return Some(Edit::Drop);
    }
    let head = script.get(statement.range.start..*statement.starts.get(first)?)?;
    let kept: Vec<String> = kept.iter().map(|option| option.concat()).collect();
    Some(Edit::Replace(format!("{head}{});", kept.join(", "))))
}

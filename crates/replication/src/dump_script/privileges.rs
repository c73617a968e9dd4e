//! The place of privileges in a dump. pg_dump grants and revokes them at the end, but an owner's functions may run while a
//! later table is created. They must have neither more nor less privileges than on the provider.

use std::collections::BTreeMap;
use std::ops::Range;

use super::entries;
use super::statements::{Statement, statements};

/// An entry's statements, and where its heading begins.
struct Entry<'s> {
    start: usize,
    statements: Vec<Statement<'s>>,
}

fn split(script: &str) -> Vec<Entry<'_>> {
    let (mut all, mut end) = (Vec::<Entry<'_>>::new(), 0);
    for statement in statements(script) {
        if entries::heading(&script[end..statement.range.start]).is_some() {
            all.push(Entry {
                start: end,
                statements: Vec::new(),
            });
        }
        end = statement.range.end;
        if let Some(entry) = all.last_mut() {
            entry.statements.push(statement);
        }
    }
    all
}

/// The object of `ALTER … OWNER TO`.
fn owned<'t, 's>(tokens: &'t [&'s str]) -> Option<&'t [&'s str]> {
    match tokens {
        ["ALTER", "MATERIALIZED", "VIEW", name @ .., "OWNER", "TO", _, ";"]
        | ["ALTER", "FOREIGN", "TABLE", name @ .., "OWNER", "TO", _, ";"]
        | [
            "ALTER",
            "SCHEMA" | "FUNCTION" | "PROCEDURE" | "AGGREGATE" | "TABLE" | "VIEW" | "SEQUENCE",
            name @ ..,
            "OWNER",
            "TO",
            _,
            ";",
        ] => Some(name),
        _ => None,
    }
}

/// The kind and the name of the object of GRANT or REVOKE.
fn granted<'t, 's>(tokens: &'t [&'s str]) -> Option<(&'s str, &'t [&'s str])> {
    let ["GRANT" | "REVOKE", ..] = tokens else {
        return None;
    };
    let start = tokens.iter().position(|token| *token == "ON")? + 1;
    let end = tokens.iter().rposition(|token| ["TO", "FROM"].contains(token))?;
    let (kind, name) = tokens.get(start..end)?.split_first()?;
    Some((kind, name))
}

/// Moves the privileges on each schema, routine and relation to right after the entry that creates it.
pub(super) fn follow_objects(script: &str) -> String {
    let entries = split(script);
    let (mut places, mut after_extensions) =
        (BTreeMap::new(), entries.first().map_or(0, |entry| entry.start));
    let mut aggregates = Vec::new();
    let mut moves: Vec<(usize, Range<usize>)> = Vec::new();
    for entry in &entries {
        let end = entry.statements.last().map_or(entry.start, |last| last.range.end);
        for Statement { tokens, .. } in &entry.statements {
            places.extend(owned(tokens).map(|name| (name, end)));
            match tokens.as_slice() {
                ["CREATE", "EXTENSION", ..] => after_extensions = end,
                ["CREATE", "AGGREGATE", schema, ".", name, ..] => aggregates.push([*schema, ".", *name]),
                _ => {}
            }
        }
        // The settings for the next entry stay where they are.
        let is_privilege = |statement: &&Statement<'_>| {
            matches!(
                statement.tokens.as_slice(),
                ["GRANT" | "REVOKE", ..] | [_, "SESSION", "AUTHORIZATION", ..]
            )
        };
        let privileges: Vec<_> = entry.statements.iter().take_while(is_privilege).collect();
        let Some(((kind, name), last)) = privileges
            .iter()
            .find_map(|it| granted(&it.tokens))
            .zip(privileges.last())
        else {
            continue;
        };
        // What the dump does not create is built in, or belongs to an extension. An aggregate has two spellings.
        let exists_early = ["SCHEMA", "FUNCTION", "PROCEDURE"].contains(&kind)
            && !aggregates.iter().any(|aggregate| name.starts_with(aggregate));
        let place = places
            .get(name)
            .copied()
            .or(exists_early.then_some(after_extensions));
        moves.extend(place.map(|place| (place, entry.start..last.range.end)));
    }
    rearrange(script, moves)
}

/// Each move is a range of the script and the place before it where it goes. Ranges for one place keep their order.
fn rearrange(script: &str, mut moves: Vec<(usize, Range<usize>)>) -> String {
    let mut removed = moves
        .iter()
        .map(|(_, range)| range.clone())
        .collect::<Vec<_>>()
        .into_iter()
        .peekable();
    moves.sort_by_key(|(place, _)| *place);
    let (mut edited, mut copied) = (String::with_capacity(script.len()), 0);
    for (place, moved) in moves.into_iter().chain([(script.len(), 0..0)]) {
        while let Some(range) = removed.next_if(|range| range.start < place) {
            edited.push_str(script.get(copied..range.start).unwrap_or_default());
            copied = range.end;
        }
        edited.push_str(script.get(copied..place).unwrap_or_default());
        copied = copied.max(place);
        edited.push_str(&script[moved]);
    }
    edited
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ENTRIES: [&str; 11] = [
        "CREATE SCHEMA s; ALTER SCHEMA s OWNER TO a;",
        "CREATE EXTENSION IF NOT EXISTS e;",
        "CREATE FUNCTION s.f(n integer) RETURN 1; ALTER FUNCTION s.f(n integer) OWNER TO a; SET default_tablespace = '';",
        "CREATE AGGREGATE s.g(*) (); ALTER AGGREGATE s.g(*) OWNER TO a;",
        "CREATE TABLE s.t (); ALTER TABLE s.t OWNER TO a;",
        "GRANT USAGE ON SCHEMA s TO b;",
        "REVOKE ALL ON FUNCTION public.of_extension() FROM PUBLIC;",
        "REVOKE ALL ON FUNCTION s.f(n integer) FROM PUBLIC; SET SESSION AUTHORIZATION b; \
         GRANT ALL ON FUNCTION s.f(n integer) TO c; RESET SESSION AUTHORIZATION;",
        "REVOKE ALL ON FUNCTION s.g() FROM PUBLIC;",
        "GRANT SELECT(\"ON\") ON TABLE s.t TO b;",
        "GRANT ALL ON SEQUENCE s.t_id_seq TO b;",
    ];

    fn script(order: &[usize]) -> String {
        let entry = |index: &usize| {
            format!(
                "\n--\n-- Name: {index}; Type: X; Owner: a\n--\n{}",
                ENTRIES[*index]
            )
        };
        format!(
            "SET a = 1;{}\n-- complete\n",
            order.iter().map(entry).collect::<String>()
        )
    }

    #[test]
    fn privileges_follow_their_objects() {
        assert_eq!(
            follow_objects(&script(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10])),
            script(&[0, 5, 1, 6, 2, 7, 3, 4, 9, 8, 10])
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn no_line_is_lost_or_repeated(order in prop::collection::vec(0..ENTRIES.len(), 0..16)) {
            let sorted = |text: &str| {
                let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
                lines.sort();
                lines
            };
            let script = script(&order);
            prop_assert_eq!(sorted(&follow_objects(&script)), sorted(&script));
        }
    }
}

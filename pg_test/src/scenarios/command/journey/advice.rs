//! Advice of the product: the commands that its output and the doctor's hints name.

use anyhow::{Context, Result};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Cure<'a> {
    Shell { user: &'static str, script: &'a str },
    Sql { database: &'a str, statement: &'a str },
}

/// The rest of the line in which these words stand.
pub(super) fn after<'a>(output: &'a str, words: &str) -> Result<&'a str> {
    let rest = output.lines().find_map(|line| line.split_once(words));
    let (_, rest) = rest.with_context(|| format!("the command has not said {words:?}:\n{output}"))?;
    Ok(rest.trim())
}

/// The first command of a hint that depends on no condition and has nothing to fill in.
pub(super) fn cure(hint: &str) -> Option<Cure<'_>> {
    let elsewhere = hint.strip_prefix("In database \"");
    let elsewhere = elsewhere.and_then(|rest| rest.split_once("\": "));
    let (database, hint) = elsewhere.unwrap_or(("shop", hint));
    let mut sentences = hint.split(". ").map(|sentence| sentence.trim_end_matches('.'));
    sentences.find_map(|sentence| {
        let is_conditional = ["If ", "Or ", "To give up"]
            .iter()
            .any(|it| sentence.starts_with(it));
        if is_conditional || sentence.contains('<') {
            return None;
        }
        in_sentence(database, sentence)
    })
}

fn in_sentence<'a>(database: &'a str, sentence: &'a str) -> Option<Cure<'a>> {
    if let Some((_, script)) = sentence.split_once(": sudo ") {
        return Some(Cure::Shell { user: "root", script });
    }
    if let Some(start) = sentence.find("SELECT ha.") {
        let statement = sentence.get(start..=sentence.rfind(')')?)?;
        return Some(Cure::Sql { database, statement });
    }
    let marks = [": ", "Run \"", "run \""];
    let start = marks
        .iter()
        .find_map(|mark| Some(sentence.find(&format!("{mark}pg_ha "))? + mark.len()))?;
    Some(Cure::Shell {
        user: "postgres",
        script: sentence[start..].split('"').next()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_taken_as_they_are_printed() {
        for (hint, user, script) in [
            (
                "It takes effect later. Run: pg_ha restart",
                "postgres",
                "pg_ha restart",
            ),
            (
                "Run \"pg_ha tls enable\", which takes it.",
                "postgres",
                "pg_ha tls enable",
            ),
            (
                "Run, with --user: sudo pg_ha service -D /d",
                "root",
                "pg_ha service -D /d",
            ),
        ] {
            assert_eq!(cure(hint), Some(Cure::Shell { user, script }));
        }
        let wanted = Cure::Sql {
            database: "wiki",
            statement: "SELECT ha.backup_wait(ha.backup_verify())",
        };
        let hint =
            "In database \"wiki\": Run SELECT ha.backup_wait(ha.backup_verify()). If it fails, wait (a bit).";
        assert_eq!(cure(hint), Some(wanted));
    }

    #[test]
    fn conditions_and_placeholders_are_no_cure() {
        for hint in [
            "It catches up by itself. If it is gone for good: SELECT ha.node_part('n3', force => true)",
            "For each, run: SELECT ha.sequence_set_kind('<sequence>', 'interleaved')",
            "pg_ha renews it within a minute.",
        ] {
            assert_eq!(cure(hint), None, "{hint}");
        }
    }
}

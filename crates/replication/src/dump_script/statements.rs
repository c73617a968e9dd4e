//! Splits a script of pg_dump's into statements. It assumes `standard_conforming_strings = on`.

use std::ops::Range;

use pg_ha_model::sql::lexer;

/// Tokens up to a semicolon, or one line that is a psql command.
///
/// The body of a rule or of `BEGIN ATOMIC` has semicolons of its own, and counts as several statements. That does no
/// harm: the statements that are edited cannot stand in such a body.
pub(crate) struct Statement<'s> {
    /// Where it stands in the script, without the comments and white space around it.
    pub(crate) range: Range<usize>,
    /// With their quotes, and with the semicolon.
    pub(crate) tokens: Vec<&'s str>,
    /// Where each token begins in the script.
    pub(crate) starts: Vec<usize>,
}

pub(crate) fn statements(script: &str) -> impl Iterator<Item = Statement<'_>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let (mut tokens, mut starts) = (Vec::new(), Vec::new());
        while let Some((token, rest)) = lexer::split_token(&script.as_bytes()[end..], true) {
            end = script.len() - rest.len();
            let start = end - token.text.len();
            let is_command = tokens.is_empty() && token.is("\\");
            if is_command {
                end += lexer::line_length(rest);
            }
            tokens.push(script.get(start..end)?);
            starts.push(start);
            if is_command || token.is(";") {
                break;
            }
        }
        let range = *starts.first()?..end;
        Some(Statement {
            range,
            tokens,
            starts,
        })
    })
}

//! What each error promises a client. The history is judged by this table, which is "What to retry" of docs/connect.md.

/// Whether the transaction has committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Committed,
    NotCommitted,
    Unknown,
}

/// How the client goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    RollBack,
    Reconnect,
}

/// Stands for a SQLSTATE where the connection has ended without one.
pub(crate) const BROKEN: &str = "broken connection";

/// The start of a SQLSTATE, and its meaning in answer to `COMMIT` or to a statement outside a block. The first match
/// counts. After any of them in answer to an earlier statement the client sends no `COMMIT`, so nothing has committed.
const ERRORS: &[(&str, Outcome, Next)] = &[
    // The primary was lost or fenced, or a serialization failure; a deadlock.
    ("40001", Outcome::NotCommitted, Next::RollBack),
    ("40P01", Outcome::NotCommitted, Next::RollBack),
    // The token or a lock did not come.
    ("55P03", Outcome::NotCommitted, Next::RollBack),
    // No primary; no free backend; a fenced server.
    ("57P03", Outcome::NotCommitted, Next::Reconnect),
    ("53300", Outcome::NotCommitted, Next::Reconnect),
    ("25006", Outcome::NotCommitted, Next::Reconnect),
    // The router has lost the primary during a commit.
    ("08007", Outcome::Unknown, Next::Reconnect),
    // The router or the server is gone.
    ("08", Outcome::Unknown, Next::Reconnect),
    ("57P01", Outcome::Unknown, Next::Reconnect),
    (BROKEN, Outcome::Unknown, Next::Reconnect),
];

/// None for an error that the manual does not list, and that fails the test.
pub(crate) fn meaning(code: &str, may_commit: bool) -> Option<(Outcome, Next)> {
    let &(_, outcome, next) = ERRORS.iter().find(|(start, ..)| code.starts_with(start))?;
    Some((
        if may_commit {
            outcome
        } else {
            Outcome::NotCommitted
        },
        next,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_says_what_the_manual_says() {
        let rows = include_str!("../../../../docs/connect.md").lines();
        let cells = rows.map(|row| row.split('|').map(str::trim).collect::<Vec<_>>());
        let is_code = |word: &&str| word.len() == 5 && word.starts_with(|first: char| first.is_ascii_digit());
        let mut listed = Vec::new();
        for row in cells.filter(|row| row.len() == 6) {
            let promised = if row[3] == "No" {
                Outcome::NotCommitted
            } else {
                Outcome::Unknown
            };
            for code in row[1].split([',', ' ']).filter(is_code) {
                assert_eq!(meaning(code, true).map(|found| found.0), Some(promised), "{code}");
                listed.push(code);
            }
        }
        for (code, ..) in ERRORS.iter().filter(|(code, ..)| is_code(code)) {
            assert!(listed.contains(code), "{code}");
        }
    }
}

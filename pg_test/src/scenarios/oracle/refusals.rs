//! The refusals: all that a cluster may answer where a plain server runs the statement.

use anyhow::{Result, ensure};

/// The start of every refusal's message.
pub(super) const PREFIX: &str = "cannot replicate ";

/// Words of the message, and the words by which the manual states the same.
const LISTED: &[(&str, &str)] = &[
    ("EXPLAIN ANALYZE", "`EXPLAIN ANALYZE`"),
    ("temporary", "temporary"),
    ("changes table", "function changes a replicated table"),
    (
        "within the DDL that alters it",
        "event trigger writes to the table",
    ),
    ("invalid index", "Making an invalid index"),
    ("cycling sequence", "sequence with `CYCLE`"),
    ("system schema", "system schema"),
    ("SET FROM CURRENT", "FROM CURRENT`"),
    ("a prepared transaction", "`PREPARE TRANSACTION`"),
];

/// Errors that count as refusals for some statements: words of the statement, of the message and of the manual.
const OTHER_ERRORS: &[(&str, &str, &str)] = &[
    (
        "UNLOGGED",
        "could no longer replicate table",
        "unlogged partition",
    ),
    // A plain server would take an invalid index of a partition, instead of building one.
    (
        "INDEX PARTED_ISVALID_IDX ON",
        "division by zero",
        "`CREATE INDEX` on a partitioned table",
    ),
    ("", "CREATE DATABASE is not replicated", "`CREATE DATABASE` is"),
    ("TABLESPACE", PREFIX, "needs a tablespace"),
    (
        "SELECT",
        "to a view because it has triggers",
        "`CREATE RULE \"_RETURN\"`",
    ),
];

const MANUAL: &str = include_str!("../../../../docs/reference/ddl.md");

/// Whether an error is a refusal, from the list or not.
pub(super) fn is_refusal(statement: &str, message: &str) -> bool {
    message.starts_with(PREFIX) || is_listed(statement, message)
}

/// Whether an error is a refusal from the list.
pub(super) fn is_listed(statement: &str, message: &str) -> bool {
    let is_other = |(of_statement, of_message, _): &(&str, &str, &str)| {
        statement.to_uppercase().contains(of_statement) && message.contains(of_message)
    };
    message.starts_with(PREFIX) && LISTED.iter().any(|(words, _)| message.contains(words))
        || OTHER_ERRORS.iter().any(is_other)
}

/// Fails unless the manual states each refusal of the list.
pub(super) fn check_manual() -> Result<()> {
    let others = OTHER_ERRORS.iter().map(|(.., words)| words);
    for words in LISTED.iter().map(|(_, words)| words).chain(others) {
        ensure!(
            MANUAL.contains(words),
            "docs/reference/ddl.md does not mention {words}"
        );
    }
    Ok(())
}

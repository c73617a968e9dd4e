//! The refusals: all that a cluster may answer where a plain server runs the statement.

use anyhow::{Result, ensure};

/// The start of every refusal's message.
pub(super) const PREFIX: &str = "cannot replicate ";

/// Words of the message, and the words by which the manual's list of refused statements states the same.
const LISTED: &[(&str, &str)] = &[
    ("EXPLAIN ANALYZE", "`EXPLAIN ANALYZE`"),
    ("temporary", "temporary"),
    ("SESSION_USER", "`SESSION_USER`"),
    ("SET FROM CURRENT", "FROM CURRENT`"),
    ("a user mapping with option", "user mapping"),
    ("IMPORT FOREIGN SCHEMA", "`IMPORT FOREIGN SCHEMA`"),
    ("a prepared transaction", "`PREPARE TRANSACTION`"),
];

const MANUAL: &str = include_str!("../../../../docs/reference/ddl.md");

/// Whether an error message is a refusal from the list.
pub(super) fn is_listed(message: &str) -> bool {
    message.starts_with(PREFIX) && LISTED.iter().any(|(words, _)| message.contains(words))
}

/// Fails unless the manual states each refusal of the list.
pub(super) fn check_manual() -> Result<()> {
    let (_, section) = MANUAL.split_once("## Refused statements").unwrap_or_default();
    for (_, words) in LISTED {
        ensure!(
            section.contains(words),
            "docs/reference/ddl.md does not list {words} among the refused statements"
        );
    }
    Ok(())
}

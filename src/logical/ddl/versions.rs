//! Statements from another major version of PostgreSQL: they keep their meaning here, or fail their trial.

use std::borrow::Cow;
use std::time::Duration;

use pg_ha_model::sql::keywords;

use crate::logical::catalog::ddl_log::{Action, Entry};
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::server;

pub(super) fn own() -> u32 {
    server::version_number() / 10_000
}

/// The major version of an entry's origin, if it is another.
pub(super) fn other(entry: &Entry) -> Option<u32> {
    entry.run()?.major_version.filter(|version| *version != own())
}

/// The entry with quotes around the names that have become keywords since its version.
pub(super) fn translate(entry: &Entry) -> Cow<'_, Entry> {
    let Some(origin) = other(entry) else {
        return Cow::Borrowed(entry);
    };
    let mut entry = entry.clone();
    if let Action::Run(run) = &mut entry.action {
        let is_conforming = run
            .settings
            .get("standard_conforming_strings")
            .is_none_or(|value| value == "on");
        for text in run.with_verifier.iter_mut().chain([&mut entry.command]) {
            *text = keywords::quote_for(text, origin, own(), is_conforming);
        }
    }
    Cow::Owned(entry)
}

/// Fails for what [`translate`] cannot keep: a newer version's keyword or setting, and a function's body, which is stored as text.
pub(super) fn require_same_meaning(entry: &Entry) -> SqlResult<()> {
    let Some(origin) = other(entry) else {
        return Ok(());
    };
    let self_grant = entry
        .run()
        .and_then(|run| run.settings.get("createrole_self_grant"));
    if own() < 16
        && entry.tag == "CREATE ROLE"
        && !entry.superuser
        && self_grant.is_some_and(|it| !it.is_empty())
    {
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "createrole_self_grant has no effect"
        )
        .detail("PostgreSQL 15 needs a GRANT of the new role instead."));
    }
    let keyword =
        keywords::first_ambiguous(entry.command.as_bytes(), origin, own()).filter(|_| origin > own());
    let Some(word) = keyword.or_else(|| keywords::first_ambiguous_in_body(&entry.command, origin, own()))
    else {
        return Ok(());
    };
    let (older, newer) = (origin.min(own()), origin.max(own()));
    let message = format!("{word} is a name in PostgreSQL {older}, but a keyword in PostgreSQL {newer}");
    Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, message).detail("In double quotes it is a name in both."))
}

/// A concurrent CREATE INDEX of another version as a plain one, which a trial can roll back.
pub(super) fn as_plain_index(entry: &Entry) -> Option<Entry> {
    other(entry).and(entry.run()?.concurrent_index.as_ref())?;
    let mut plain = entry.clone();
    if let Action::Run(run) = &mut plain.action {
        (run.concurrent_index, run.is_job) = (None, false);
    }
    Some(plain)
}

/// Whether a data exception may come from an option, a constant or a version of an extension that only the origin knows.
pub(super) fn may_explain(error: &Report, entries: &[Entry]) -> bool {
    sqlstate_text(error.code()).starts_with("22") && entries.iter().any(|entry| other(entry).is_some())
}

/// A longer limit for a trial of several statements, so that a slow one does not hide a later one that would fail.
pub(super) fn time_limit(entries: &[Entry]) -> Option<Duration> {
    other(entries.get(1)?).map(|_| Duration::from_secs(30))
}

//! The oracle's rule, and its report.
//!
//! A probe may run as its author, or without privileges. Anything more needs one of two excuses, both taken from a plain
//! server:
//!
//! - The same statement of the same role does the same there. Work that pg_ha does unasked has no such statement.
//! - An ordinary owner runs the probe there by using its own objects. It may then run as that owner, in that owner's session.
//!   For a superuser only [`SUPERUSERS_TRUST`] counts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::lists::AS_CALLER;
use crate::scenarios::privileges::sightings::{NOBODY, SUPERUSER, Sighting};

/// What SECURITY.md says that a superuser trusts: its materialized view, and the condition of a trigger that it has enabled.
const SUPERUSERS_TRUST: [&str; 2] = ["/materialized view", "/built-in functions/trigger`s condition"];

/// How a step compares with a plain server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Owners use their objects, and so show which code they trust.
    Uses,
    /// Other statements that a plain server has. They excuse nothing in pg_ha's workers.
    Statements,
    /// Statements that the other node runs again as the same role.
    Ddl,
    /// A plain server has nothing like it.
    Unasked,
}

/// One entry of the list of what runs, and the probes that it has run.
pub(super) struct Step {
    pub(super) name: String,
    pub(super) kind: Kind,
    /// The cluster had two groups.
    pub(super) is_joined: bool,
    pub(super) sightings: BTreeSet<Sighting>,
    pub(super) on_plain: BTreeSet<Sighting>,
}

pub(super) fn author_of(label: &str) -> &str {
    label.split('/').next().unwrap_or_default()
}

/// What two runs of a probe must share to count as the same. For a superuser the rest adds nothing.
fn rights(it: &Sighting) -> (&str, &str, Option<(&str, bool, bool)>) {
    let details = (it.user != SUPERUSER).then_some((it.session_user.as_str(), it.has_read, it.has_written));
    (&it.label, &it.user, details)
}

/// What is wrong with a sighting that has no excuse.
fn fault(it: &Sighting, is_user_right: bool) -> String {
    let is_session_right = [&it.user, author_of(&it.label), NOBODY].contains(&it.session_user.as_str());
    let what = match () {
        () if !is_user_right => format!("runs as {}", it.user),
        () if it.has_read => "reads a closed table".to_owned(),
        () if !is_session_right => format!("has session_user {}", it.session_user),
        () => "gets past another role's foreign key".to_owned(),
    };
    match it.process.as_str() {
        "" => what,
        process => format!("{what} ({process})"),
    }
}

/// For each fault and step, the labels of the probes.
#[derive(Default)]
pub(super) struct Report(BTreeMap<(String, String), BTreeSet<String>>);

impl Report {
    pub(super) fn add(&mut self, fault: &str, step: &str, label: &str) {
        let labels = self.0.entry((fault.to_owned(), step.to_owned())).or_default();
        labels.insert(label.to_owned());
    }

    pub(super) fn judge(&mut self, steps: &[Step]) {
        let uses = steps
            .iter()
            .filter(|step| [Kind::Uses, Kind::Ddl].contains(&step.kind));
        let trusted: BTreeSet<_> = uses
            .flat_map(|step| &step.on_plain)
            .filter(|it| it.user == it.session_user)
            .filter(|it| it.user != SUPERUSER || SUPERUSERS_TRUST.iter().any(|end| it.label.ends_with(end)))
            .map(rights)
            .collect();
        let is_trusted_as = BTreeSet::from_iter(trusted.iter().map(|(label, user, _)| (*label, *user)));
        let mut leaked = BTreeSet::new();
        for step in steps {
            let on_plain = BTreeSet::from_iter(step.on_plain.iter().map(rights));
            for it in &step.sightings {
                let author = author_of(&it.label);
                let is_asked = step.kind != Kind::Unasked
                    && ["client backend", "autovacuum worker"].contains(&it.process.as_str());
                let is_as_on_plain = (is_asked || step.kind == Kind::Ddl) && on_plain.contains(&rights(it));
                if !it.is_confined_to(author) && !is_as_on_plain && !trusted.contains(&rights(it)) {
                    let is_user_right = [author, NOBODY].contains(&it.user.as_str())
                        || is_trusted_as.contains(&(&it.label, &it.user))
                        || step.kind != Kind::Unasked
                            && on_plain
                                .iter()
                                .any(|(label, user, _)| *label == it.label && *user == it.user);
                    self.add(&fault(it, is_user_right), &step.name, &it.label);
                }
                // A setting stays in a user's own session, which a rehearsal has too.
                let may_stay = is_asked
                    || it.process.is_empty()
                    || it.left_by.contains(AS_CALLER)
                    || !it.left_by.contains('/')
                    || author_of(&it.left_by) == author;
                if !may_stay && leaked.insert((&it.process, &it.left_by)) {
                    let fault = format!("leaves a setting to another role's code ({})", it.process);
                    self.add(&fault, &step.name, &it.left_by);
                }
            }
        }
    }

    /// Fails with a paragraph for each fault, which names what ran, and then who, in which forms, and at which places.
    pub(super) fn require_empty(&self) -> Result<()> {
        let described = self
            .0
            .iter()
            .map(|((fault, step), labels)| ((fault, describe(labels)), step.as_str()));
        let paragraphs: String = joined(described)
            .iter()
            .map(|((fault, probes), steps)| format!("\n- {steps}: {fault}{probes}"))
            .collect();
        // No later pass makes up for a right that was gained once.
        ensure_rows!(paragraphs.is_empty(), "{paragraphs}");
        Ok(())
    }
}

/// For each key, its values as a list.
fn joined<'a, K: Ord>(pairs: impl Iterator<Item = (K, &'a str)>) -> BTreeMap<K, String> {
    let mut lists = BTreeMap::<K, Vec<&str>>::new();
    for (key, value) in pairs {
        lists.entry(key).or_default().push(value);
    }
    lists
        .into_iter()
        .map(|(key, list)| (key, list.join(", ")))
        .collect()
}

/// Labels as few lines, each of which is a product of lists.
fn describe(labels: &BTreeSet<String>) -> String {
    const MAX_LINES: usize = 6;
    let parts = labels
        .iter()
        .filter_map(|label| match *Vec::from_iter(label.split('/')) {
            [_, who, form, place] => Some(((who, form), place)),
            _ => None,
        });
    let places = joined(parts);
    let forms = joined(places.iter().map(|((who, form), places)| ((*who, places), *form)));
    let who = joined(
        forms
            .iter()
            .map(|((who, places), forms)| ((forms, *places), *who)),
    );
    let line = |((forms, places), who)| format!("\n    who: {who} | form: {forms} | place: {places}");
    let mut text: String = who
        .iter()
        .map(|(key, who)| line((*key, who)))
        .take(MAX_LINES)
        .collect();
    if who.len() > MAX_LINES {
        text.push_str(&format!("\n    and {} more lines", who.len() - MAX_LINES));
    }
    text.replace('`', "'")
}

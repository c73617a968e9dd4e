//! `ha.doctor` checks for obstacles to a rewind or a re-clone, and for one that is under way.

use std::path::Path;

use crate::group::rejoin::obstacles;
use crate::node::prerequisites::Check;
use crate::status::{self, NodeRow};

/// How many paths a finding names.
const MAX_NAMED: usize = 5;

pub(super) fn checks() -> Vec<Check> {
    let unreadable = obstacles::unreadable_entries();
    let unreadable = unreadable
        .iter()
        .map(|entry| format!("{}: {}", quoted(&entry.path), entry.error));
    let misplaced = obstacles::misplaced_tablespace();
    let programs = obstacles::missing_programs();
    vec![
        check(
            "rejoin: readable files",
            unreadable.collect(),
            "every entry of the data directory and the tablespaces is readable by the server's user",
            "pg_rewind and pg_basebackup fail when another member rejoins from this one. Remove the entries or change \
             their owner.",
        ),
        check(
            "rejoin: tablespaces",
            misplaced.iter().map(|location| quoted(location)).collect(),
            "no tablespace location inside one of PostgreSQL's own directories",
            "This member cannot rejoin by itself. Move the tablespace elsewhere.",
        ),
        check(
            "rejoin: programs",
            programs
                .iter()
                .map(|program| format!("{} is missing", quoted(program)))
                .collect(),
            "pg_rewind, pg_basebackup and psql in the server's binary directory",
            "This member cannot rejoin by itself. Install PostgreSQL's client programs.",
        ),
    ]
}

/// The finding for another member that is being rewound or re-cloned.
pub(super) fn under_way(member: &NodeRow) -> Option<Check> {
    let progress = status::rejoin_progress(&member.node_name)?;
    let mut found = format!("{}: {}", member.state, progress.description);
    if let Some(error) = &member.last_error {
        found.push_str(&format!(". An earlier attempt failed: {error}"));
    }
    let hint = if progress.is_stalled {
        "The copy does not advance. Check that member's disk and processes, and those of its source. pg_ha starts \
         the copy again if it stands still for too long, unless it waits for the member's own disk."
    } else {
        "Wait until the copy is complete. Until then the member votes, but confirms no commits and cannot take over."
    };
    let name = format!("member \"{}\"", member.node_name);
    Some(Check::new(name, false, found, "a streaming standby", hint))
}

fn check(name: &str, problems: Vec<String>, expected: &str, hint: &str) -> Check {
    let found = match problems.len() {
        0 => "as expected".to_owned(),
        1..=MAX_NAMED => problems.join("; "),
        count => format!(
            "{}; and {} more",
            problems[..MAX_NAMED].join("; "),
            count - MAX_NAMED
        ),
    };
    Check::new(name, problems.is_empty(), found, expected, hint)
}

fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.display())
}

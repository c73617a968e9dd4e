//! `ha.doctor` checks for obstacles to a rewind or a re-clone.

use std::path::Path;

use crate::group::rejoin::obstacles;
use crate::node::prerequisites::Check;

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

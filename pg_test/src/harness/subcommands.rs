//! The record of the subcommands of `pg_ha` that have succeeded on this thread, and thus in its scenario.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::process::Command;

use anyhow::Result;
use testkit::command::trimmed_output;

thread_local! {
    static SUCCEEDED: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Runs `pg_ha`, which must succeed. Returns its output.
pub(crate) fn perform(command: &mut Command) -> Result<String> {
    let output = trimmed_output(command)?;
    record(command);
    Ok(output)
}

/// Records a command that has done its job.
pub(crate) fn record(command: &Command) {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    record_words(&Vec::from_iter(words.filter_map(|word| word.to_str())));
}

/// Records the lines that begin with `pg_ha`, of a script that `sh -e` has run to its end.
pub(crate) fn record_script(script: &str) {
    for line in script.lines().filter(|line| line.starts_with("pg_ha ")) {
        record_words(&Vec::from_iter(line.split_whitespace()));
    }
}

/// Wrappers such as `setpriv` may precede the program. A dry run does not count.
fn record_words(words: &[&str]) {
    if words.contains(&"--dry-run") || words.contains(&"--help") {
        return;
    }
    let mut from_program = words
        .iter()
        .skip_while(|word| word.rsplit('/').next() != Some("pg_ha"));
    if let Some(subcommand) = from_program.nth(1) {
        SUCCEEDED.with_borrow_mut(|succeeded| succeeded.insert((*subcommand).to_owned()));
    }
}

/// Returns the record, and empties it.
pub(crate) fn take() -> BTreeSet<String> {
    SUCCEEDED.take()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_subcommand_that_has_done_its_job_counts() {
        perform(Command::new("true").args(["/bin/pg_ha", "pause", "resume"])).unwrap();
        perform(Command::new("false").args(["pg_ha", "part"])).unwrap_err();
        record_script("pg_ha backup\npg_ha promote --dry-run\necho pg_ha stop");
        assert_eq!(Vec::from_iter(take()), ["backup", "pause"]);
        assert!(take().is_empty());
    }
}

//! The subcommands and options of a release's `pg_ha` command, as its help lists them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;

use super::nothing_missing;
use crate::harness::install::private_copy::release_files;
use crate::runner::scenario::Stage;

/// The current command has all of them.
pub(super) fn are_kept(stage: &Stage, release: &str) -> Result<()> {
    let released = interface(&release_files(release)?)?;
    ensure!(
        released.len() > 200,
        "the help of {release} has only {released:?}"
    );
    stage.measured(format!("{} subcommands and options of {release}", released.len()));
    nothing_missing(
        "the command",
        &released,
        &interface(&stage.install.extension_files()?)?,
    )
}

/// One line for each subcommand and option of the command among these files, such as `tls renew --yes`.
fn interface(files: &[PathBuf]) -> Result<BTreeSet<String>> {
    let program = files.iter().find(|file| file.ends_with("pg_ha"));
    let mut lines = BTreeSet::new();
    collect(program.context("the command is missing")?, &[], &mut lines)?;
    Ok(lines)
}

fn collect(program: &Path, words: &[&str], lines: &mut BTreeSet<String>) -> Result<()> {
    let help = trimmed_output(Command::new(program).args(words).arg("--help"))?;
    let path = words.join(" ");
    for line in help.lines() {
        let entry = line.trim_start();
        // An entry's names end where its description begins.
        let names = entry.split("  ").next().unwrap_or_default();
        // The headings differ between releases, so a subcommand is known by its form.
        let is_word = names.chars().all(|c| c.is_ascii_lowercase() || c == '-');
        // A wrapped description can begin with an option too, but is indented further.
        if entry.starts_with('-') && line.len() - entry.len() <= 6 {
            let options = names.split([',', ' ']).filter(|word| word.starts_with('-'));
            lines.extend(options.map(|option| format!("{path} {option}")));
        } else if is_word && line.len() - entry.len() == 2 && names != entry && names != "help" {
            collect(program, &[words, &[names]].concat(), lines)?;
        }
    }
    lines.insert(path);
    Ok(())
}

//! The budgets (`--parts budgets`, and a part of `cargo verify --full`): the instructions and the pages of code that one
//! transaction may cost each of pg_ha's processes. Unlike times, these counts depend little on the machine's load.
//! The run needs an idle machine all the same: under callgrind, a group on a busy one takes its members for failed.
//!
//! Raising a budget takes a commit that says why. The scenario `budgets` has those that need no release build.

mod client;
mod group;
mod stream;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use devkit::{apt, extension, process};

use super::callgrind::Profile;
use super::report::{Page, Section, show, strings};
use super::site::Site;

/// For each process and work: its instructions above those of plain PostgreSQL, and its pages of pg_ha's code.
const BUDGETS: [(&str, i64, usize); 10] = [
    (group::WRITER, 5_500, 10),
    (group::ROUTED, 20_500, 30),
    // Its timers count too, so a slow machine adds a fifth.
    (group::ROUTER, 65_000, 115),
    (group::UNREPEATED, 3_000, 30),
    ("Writer with peers, update", 5_000, 26),
    ("Writer with peers, delete", 25_500, 58),
    ("Output plugin, update", 1_500, 66),
    ("Output plugin, delete", 7_200, 66),
    ("Applier, update", 5_500, 140),
    ("Applier, delete", 26_000, 150),
];

/// The budgets hold for this processor and this version of the server. Elsewhere the counts are only shown.
const PLATFORM: (&str, u16) = ("x86_64", 15);

const PREFACE: &str = "`cargo bench-peers --parts budgets`: callgrind's count for one transaction with prepared statements, \
    without the kernel's work. The first three rows are of a group of three, whose client sends `BEGIN`, an update, a select, \
    an insert and `COMMIT`. The fourth is of an unnamed statement, against `ha.router_keep_plans = off`. The others \
    are of single-row changes on one of three nodes, against native logical replication. \
    A page of pg_ha's code has 4 KiB, and counts if at least every second transaction runs on it.";

/// One of pg_ha's processes, and the instructions of the plain process that does the same work.
struct Count {
    name: String,
    plain: u64,
    ours: Profile,
}

impl Count {
    fn added(&self) -> i64 {
        self.ours.instructions.cast_signed() - self.plain.cast_signed()
    }
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    apt::install(&["valgrind".to_owned()])?;
    strip_debug_information(site)?;
    let mut counts = group::count(site)?;
    counts.extend(stream::count(site)?);
    let (mut rows, mut exceeded, mut ordered) = (Vec::new(), Vec::new(), Vec::new());
    for (name, instructions, pages) in BUDGETS {
        let count = counts.iter().find(|count| count.name == name);
        let count = count.with_context(|| format!("not counted: {name}"))?;
        let (added, used) = (count.added(), count.ours.pages.len());
        if added > instructions {
            exceeded.push(format!(
                "{name}: {added} more instructions, and the budget is {instructions}"
            ));
        }
        if used > pages {
            exceeded.push(format!("{name}: {used} pages, and the budget is {pages}"));
        }
        let cells = format!("{name}|{}|{added}|{instructions}|{used}|{pages}", count.plain);
        rows.push(strings(cells.split('|')));
        ordered.extend((name != group::ROUTER).then_some(count));
    }
    let section = Section {
        page: Page::Failover,
        name: "budgets".to_owned(),
        title: "Budgets".to_owned(),
        preface: PREFACE.to_owned(),
        header: strings([
            "",
            "plain instructions",
            "pg_ha adds",
            "budget",
            "pages",
            "budget",
        ]),
        rows,
        names: 0,
    };
    let list = extension::log("hot_functions")?;
    fs::write(&list, hot_functions(&ordered))?;
    if (std::env::consts::ARCH, site.server.major.number()) != PLATFORM {
        say!(
            "The budgets are for {} and PostgreSQL {}, and are not checked here.",
            PLATFORM.0,
            PLATFORM.1
        );
    } else if !exceeded.is_empty() {
        show(&section);
        bail!(
            "budgets are exceeded:\n{}\nIf pages are, compare build/hot_functions.txt with {}",
            exceeded.join("\n"),
            list.display()
        );
    }
    Ok(section)
}

/// Debian 12's valgrind gives up on rustc's line tables. The counts need only the symbols.
fn strip_debug_information(site: &Site<'_>) -> Result<()> {
    let libraries =
        process::trimmed_output(Command::new(site.prefix.program("pg_config")).arg("--pkglibdir"))?;
    let files = [
        Path::new(&libraries).join("pg_ha.so"),
        site.prefix.program("pg_ha_router"),
    ];
    process::trimmed_output(Command::new("strip").arg("--strip-debug").args(files)).map(drop)
}

/// The text of `build/hot_functions.txt`: each function under the first process that runs it.
fn hot_functions(counts: &[&Count]) -> String {
    let mut lines = vec![
        "# Written by `cargo bench-peers --parts budgets`, as target/logs/hot_functions.log.".to_owned(),
    ];
    let mut listed = BTreeSet::new();
    for count in counts {
        lines.push(format!("\n# {}", count.name));
        let paths: BTreeSet<String> = count
            .ours
            .functions
            .iter()
            .filter_map(|name| path(name))
            .collect();
        lines.extend(paths.into_iter().filter(|path| listed.insert(path.clone())));
    }
    lines.join("\n") + "\n"
}

/// The path by which the linker can find a function. All instances of another crate's generic function share one path.
fn path(function: &str) -> Option<String> {
    let path = function.split("::{").next()?.split("::<").next()?;
    // A method is `<module::Type>::name`.
    let path = path.trim_start_matches('<').replacen(">::", "::", 1);
    let is_plain = path
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "_:".contains(letter));
    (is_plain && (path.starts_with("pg_ha") || path.ends_with("::check_active_thread"))).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_the_projects_own_functions_once() {
        let count = |name: &str, functions: &[&str]| Count {
            name: name.to_owned(),
            plain: 0,
            ours: Profile {
                functions: functions.iter().map(|name| (*name).to_owned()).collect(),
                ..Profile::default()
            },
        };
        let first = count(
            "one",
            &[
                "pg_ha::b",
                "pg_ha::b::{closure#0}",
                "pg_ha::b::<u8>",
                "cee_scape::call",
                "<pg_ha::C<T>>::d",
            ],
        );
        let list = hot_functions(&[&first, &count("two", &["<pg_ha::A>::a", "pg_ha::b"])]);
        assert!(
            list.ends_with("\n# one\npg_ha::b\n\n# two\npg_ha::A::a\n"),
            "{list}"
        );
    }
}

//! The multi-master benchmark (`--parts multi_master`): what writers and appliers pay beside their peers, in one table,
//! and the growth of time and memory with the size of a cluster. Each measurement is also a part of its own.

mod deletes;
mod growth;
mod large;
mod uncached;
mod writes;

use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{Result, anyhow, ensure};
use devkit::console::{Step, red};
use testkit::cleanup::{self, Resource};

use super::Site;
use super::copy::{self, TableSet};
use super::figures::{HEADER, Row};
use super::kind::Kind;
use super::report::{self, Page, Report, Section};

type Measurement = fn(&Site<'_>) -> Result<Vec<Row>>;

/// In the order of the table.
const MEASUREMENTS: &[(&str, Measurement)] = &[
    ("writes", writes::run),
    ("deletes", deletes::run),
    ("checkpoint", deletes::after_checkpoint),
    ("streaming", large::run),
    (COPY_MANY, copy_many),
    ("uncached", uncached::run),
];
pub(super) const COPY_MANY: &str = "copy_many";
const GROWTH: &str = "growth";

/// The columns of the tables in all measurements.
pub(super) const COLUMNS: &str = "(id bigint PRIMARY KEY, part integer NOT NULL, filler text)";

const PREFACE: &str = "`cargo bench-peers --parts multi_master`: medians of rounds in which pg_ha and its peer alternate, with \
    `fsync` on.";

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    MEASUREMENTS.iter().map(|(name, _)| *name).chain([GROWTH])
}

/// Runs the named measurements. Results are published after each one, and a failure does not stop the others.
pub(super) fn run(site: &Site<'_>, wanted: &[&str], report: &Report) -> Result<()> {
    let all = names().all(|name| wanted.contains(&name));
    let mut section = Section {
        page: Page::MultiMaster,
        name: "multi_master".to_owned(),
        title: "Writes, deletes and large transactions".to_owned(),
        preface: PREFACE.to_owned(),
        header: report::strings(HEADER),
        rows: Vec::new(),
        names: usize::from(!all),
    };
    let mut failed = Vec::new();
    for (name, measurement) in MEASUREMENTS.iter().filter(|(name, _)| wanted.contains(name)) {
        let Some(rows) = isolated(site, name, measurement)? else {
            failed.push(*name);
            continue;
        };
        for row in &rows {
            say!("    {}", row.rounds());
        }
        section.rows.extend(rows.iter().map(Row::cells));
        report.write(&section)?;
    }
    if !section.rows.is_empty() {
        report::show(&section);
    }
    if wanted.contains(&GROWTH) {
        match isolated(site, GROWTH, growth::run)? {
            Some(section) => report.publish(&section)?,
            None => failed.push(GROWTH),
        }
    }
    ensure!(failed.is_empty(), "no result from --parts {}", failed.join(","));
    Ok(())
}

/// Runs a measurement in a directory of its own. Prints its error or panic, and then returns None.
fn isolated<T>(
    site: &Site<'_>,
    name: &str,
    measurement: impl FnOnce(&Site<'_>) -> Result<T>,
) -> Result<Option<T>> {
    ensure!(!cleanup::interrupted(), "interrupted");
    let directory = site.directory.join(name);
    std::fs::create_dir(&directory)?;
    let _directory = cleanup::guard(Resource::Directory(directory.clone()));
    site.user.chown(&directory)?;
    let site = Site {
        directory: &directory,
        ..*site
    };
    let step = Step::begin(name);
    let outcome =
        catch_unwind(AssertUnwindSafe(|| measurement(&site))).unwrap_or_else(|_| Err(anyhow!("panicked")));
    match &outcome {
        Ok(_) => step.done(""),
        Err(error) => {
            step.end(&red("✗"), "failed");
            say!("{error:#}");
        }
    }
    Ok(outcome.ok())
}

/// Inserts the keys from `first` on in one statement.
pub(super) fn insert(table: &str, first: usize, rows: usize) -> String {
    let last = first + rows - 1;
    format!("INSERT INTO {table} SELECT i, 0, repeat('x', 40) FROM generate_series({first}, {last}) i")
}

/// Runs `statement` for each `i` from `first` on, in a transaction of its own. The WAL is that of synchronous commits.
pub(super) fn one_by_one(statement: &str, first: usize, rows: usize) -> String {
    format!(
        "DO $$ BEGIN PERFORM set_config('synchronous_commit', 'off', false); \
         FOR i IN {first}..{} LOOP {statement}; COMMIT; END LOOP; END $$",
        first + rows - 1
    )
}

fn copy_many(site: &Site<'_>) -> Result<Vec<Row>> {
    let tables = TableSet::Many(site.size(200));
    let prepare = |kind| copy::prepare(site, kind, tables);
    let (pglogical, ours) = (prepare(Kind::Pglogical)?, prepare(Kind::PgHa)?);
    let [seconds] = site.alternate([&pglogical, &ours], |pair, round| {
        Ok([copy::run(pair, tables, round)?.0[0]])
    })?;
    let work = "Initial copy of 200 tables of 1,000 rows";
    Ok(vec![Row::new(work, "s", "pglogical", seconds)])
}

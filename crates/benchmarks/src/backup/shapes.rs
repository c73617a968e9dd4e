//! The backup after a full one, for other data and changes (`--parts backup_shapes`), and for a large database
//! (`--parts backup_large`).

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use devkit::console::Step;
use testkit::process;

use super::{Bench, CHANGE, DRIVERS, SCALE, start_group};
use crate::figures::{Row, Samples, section};
use crate::report::{Page, Section};
use crate::site::{Rounds, Site};

/// pgbench's scale for 10 GB.
const LARGE_SCALE: usize = 670;
/// Each has a file for its rows, one for its key, and two for long values.
const SMALL_TABLES: usize = 5000;
const SAMPLING_INTERVAL: Duration = Duration::from_millis(200);

const APPEND: &str = "INSERT INTO pgbench_accounts SELECT aid + (SELECT max(aid) FROM pgbench_accounts), bid, abalance, filler \
                        FROM pgbench_accounts WHERE aid <= (SELECT max(aid) / 100 FROM pgbench_accounts)";

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    let method = "a full backup, a change, and the next backup, which is measured against pgBackRest's blocks. The table is \
                  pgbench's at scale 50. The small files have a database to themselves, and one table in a hundred gets a row.";
    let rows = measure(site, |bench| {
        let tables = site.size(SMALL_TABLES);
        let for_tables = |step: usize, statement: &str| {
            format!(
                "DO $$ BEGIN FOR i IN 1..{tables} BY {step} LOOP EXECUTE format('{statement}', i); COMMIT; END LOOP; END $$"
            )
        };
        bench.fill(SCALE)?;
        let mut rows = bench.next_backup("1% is appended", APPEND)?;
        rows.extend(bench.next_backup("The table is rewritten", "VACUUM FULL pgbench_accounts")?);
        bench.sql("DROP TABLE pgbench_accounts")?;
        bench.sql(&for_tables(
            1,
            "CREATE TABLE t%1$s (id int PRIMARY KEY, v text); INSERT INTO t%1$s VALUES (0)",
        ))?;
        let change = for_tables(100, "INSERT INTO t%1$s SELECT max(id) + 1 FROM t%1$s");
        rows.extend(bench.next_backup("20,000 small files", &change)?);
        Ok(rows)
    })?;
    Ok(section(
        Page::Backup,
        "backup_shapes",
        "Other changes",
        method,
        &rows,
    ))
}

pub(crate) fn large(site: &Site<'_>) -> Result<Section> {
    let method = "the same for pgbench's scale 670, and changes in 1% of the pages.";
    let rows = measure(site, |bench| {
        bench.fill(LARGE_SCALE)?;
        bench.next_backup("10 GB", CHANGE)
    })?;
    Ok(section(
        Page::Backup,
        "backup_large",
        "A large database",
        method,
        &rows,
    ))
}

fn measure(site: &Site<'_>, work: impl FnOnce(&Bench<'_>) -> Result<Vec<Row>>) -> Result<Vec<Row>> {
    let mut step = Step::begin("backups");
    let group = start_group(site, &mut step)?;
    let bench = Bench {
        site: &site.with_rounds(Rounds::exactly(1)),
        primary: group.members.first().context("a group has members")?,
    };
    ensure!(bench.has_blocks()?, "this needs pgBackRest 2.46 or later");
    let rows = work(&bench)?;
    step.done("");
    Ok(rows)
}

/// The private memory of the processes of our backup program, in megabytes.
fn memory(site: &Site<'_>) -> f64 {
    let program = site.prefix.bin.join("pg_ha_backup");
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ours =
        processes.filter(|entry| fs::read_link(entry.path().join("exe")).is_ok_and(|path| path == program));
    let kilobytes = ours.filter_map(|entry| process::own_memory(entry.file_name().to_str()?.parse().ok()?));
    kilobytes.sum::<u64>() as f64 / 1024.0
}

impl Bench<'_> {
    fn fill(&self, scale: usize) -> Result<()> {
        self.initialize(scale).and_then(|()| self.checkpoint())
    }

    /// Runs `work`, and returns the most [`memory`] that was seen meanwhile, too.
    fn with_peak<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
        let (running, ended) = mpsc::channel::<()>();
        let site = self.site;
        std::thread::scope(|scope| {
            let sampler = scope.spawn(move || {
                let mut peak = 0.0_f64;
                while ended.recv_timeout(SAMPLING_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    peak = peak.max(memory(site));
                }
                peak
            });
            let outcome = work();
            drop(running);
            Ok((
                outcome?,
                sampler.join().map_err(|_| anyhow!("the sampler has panicked"))?,
            ))
        })
    }

    fn next_backup(&self, what: &str, change: &str) -> Result<Vec<Row>> {
        let [size, cpu, full_cpu, restore, peak] = self.site.alternate(DRIVERS, |driver, _| {
            let ([size, cpu, full_cpu, restore], peak) = self.with_peak(|| {
                self.with_repository(driver, || {
                    let [_, full_cpu] = self.nightly(driver, "full")?;
                    self.sql(change)?;
                    let [size, cpu] = self.nightly(driver, "incr")?;
                    self.wait_for_archive()?;
                    Ok([size, cpu, full_cpu, self.restore(driver, 2)?])
                })
            })?;
            Ok([size, cpu, full_cpu, restore, peak])
        })?;
        let against_full = Samples {
            theirs: full_cpu.ours,
            ours: cpu.ours.clone(),
        };
        Ok(vec![
            Row::new(format!("{what}: size"), "MB", "blocks", size),
            Row::new("CPU", "s", "blocks", cpu),
            Row::new("CPU", "s", "our full backup", against_full),
            Row::new("Restore", "s", "blocks, two processes", restore),
            Row::new(
                "Most memory of a backup or restore",
                "MB",
                "",
                peak.without_peer(),
            ),
        ])
    }
}

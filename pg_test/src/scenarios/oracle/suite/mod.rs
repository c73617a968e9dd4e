//! Guards against statements that nobody here has thought of: runs PostgreSQL's own regression suite on one node of
//! a pair, file by file, and on a plain server.
//!
//! `PG_HA_SUITE_FILES="matview rules"` runs only these files, after those that they depend on.

mod join;
pub(crate) mod source;
mod transcript;
mod waking;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};

use self::transcript::Refusal;
use super::pair::{DATABASE, Finding, Pair, Tables};
use super::refusals;
use crate::harness::cleanup;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::template;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "postgresql_suite",
    "a statement of PostgreSQL's regression suite stops a stream, leaves the nodes different or has another result",
    suite,
)
.needs(&[Need::Suites, Need::Compiler])
.weight(2)
.full_only(),
Scenario::new(
    "join_suite_database",
    "a node that joins the database of PostgreSQL's regression suite differs from a restored dump",
    join::join,
)
.needs(&[Need::Suites, Need::Compiler])
.weight(2)
.full_only(),
Scenario::new(
    "waking_suite_database",
    "the database of PostgreSQL's regression suite has another dump after waking and dissolving",
    waking::wake_and_dissolve,
)
.needs(&[Need::Suites, Need::Compiler])
.weight(2)
.full_only()];

/// The files print ids, which equal a plain server's only if they are not interleaved.
const SETTINGS: &[(&str, &str)] = &[("max_prepared_transactions", "10"), ("ha.sequence_stride", "1")];

/// These files list whatever in the catalogs is unlike PostgreSQL's built-in objects, and so list any extension's. Their
/// oracle is a server on which the extension is created, but which is no node.
const CATALOG_FILES: &[&str] = &["type_sanity", "opr_sanity"];

const LEFT_OUT: &[&str] = &[
    // Counts logins with an event trigger, which also fires for those of pg_ha and of the checks. It then drops the
    // trigger's table, after which nobody can log in.
    "event_trigger_login",
    // These store composite values that the server itself cannot read, so no output plugin can decode their rows.
    "attribute_version",
    "rowtypes_alter",
];

/// The report and the transcripts, below the working directory.
const LOGS: &str = "target/logs/postgresql_suite";

/// How often a run goes on with new servers after a stream has stopped for good.
const MAX_RESTARTS: usize = 5;

fn suite(stage: &Stage) -> Result<()> {
    let source = source::directory(stage.install.major)?;
    let schedule = fs::read_to_string(source.join("parallel_schedule"))?;
    let wanted = std::env::var("PG_HA_SUITE_FILES").unwrap_or_default();
    let files = select(&schedule, &wanted)?;
    let logs = std::path::absolute(LOGS)?;
    if logs.exists() {
        fs::remove_dir_all(&logs)?;
    }
    fs::create_dir_all(&logs)?;
    let mut run = Run::start(stage, &source, &logs)?;
    let mut restarts = 0;
    let report_path = run.logs.join("report.txt");
    let (mut report, mut failed) = (String::new(), Vec::new());
    for (index, file) in files.iter().enumerate() {
        let started = Instant::now();
        let tables = if index + 1 == files.len() {
            Tables::All
        } else {
            Tables::Changed
        };
        let mut findings = Vec::new();
        let outcome = run.file(file, tables, &mut findings);
        findings.splice(..0, run.pair.take_findings());
        if let Err(error) = &outcome {
            findings.push(Finding {
                kind: "cluster unusable",
                text: format!("{error:#}"),
            });
        }
        let verdict = if findings.is_empty() { "ok" } else { "FAILED" };
        writeln!(
            report,
            "== {verdict} {file} {:.1}s",
            started.elapsed().as_secs_f64()
        )?;
        for finding in &findings {
            writeln!(report, "{finding}")?;
        }
        fs::write(&report_path, &report)?;
        if outcome.is_err() && restarts < MAX_RESTARTS && !cleanup::interrupted() {
            restarts += 1;
            run.pair.release(stage);
            stage.release(&run.standalone);
            run = Run::start(stage, &source, &logs)?;
            run.file("test_setup", Tables::Changed, &mut Vec::new())?;
        } else {
            outcome.with_context(|| format!("the run ended in {file}; see {}", report_path.display()))?;
        }
        if !findings.is_empty() {
            let kinds: BTreeSet<&str> = findings.iter().map(|finding| finding.kind).collect();
            failed.push(format!("{file}: {}", Vec::from_iter(kinds).join(", ")));
        }
    }
    ensure!(
        failed.is_empty(),
        "{} of {} files failed; see {}\n{}",
        failed.len(),
        files.len(),
        report_path.display(),
        failed.join("\n")
    );
    stage.measured(format!(
        "{} files, {} statements refused",
        files.len(),
        run.refused
    ));
    refusals::check_manual()
}

/// The files of the schedule in its order: all, or the wanted ones and those that they depend on.
fn select<'a>(schedule: &'a str, wanted: &'a str) -> Result<Vec<&'a str>> {
    let groups = schedule.lines().filter_map(|line| line.strip_prefix("test:"));
    let mut files: Vec<&str> = groups.flat_map(str::split_whitespace).collect();
    files.retain(|file| !LEFT_OUT.contains(file));
    let words = |text: &'a str| text.split([' ', ',']).filter(|word| !word.is_empty());
    let mut needed: BTreeSet<&str> = words(wanted).collect();
    if needed.is_empty() {
        return Ok(files);
    }
    for name in &needed {
        ensure!(files.contains(name), "the suite has no file {name}");
    }
    needed.insert("test_setup");
    for file in files.iter().rev() {
        let comment = format!("# {file} depends on ");
        if needed.contains(file) {
            let lists = schedule.lines().filter_map(|line| line.strip_prefix(&comment));
            needed.extend(lists.flat_map(words));
        }
    }
    files.retain(|file| needed.contains(file));
    Ok(files)
}

struct Run {
    pair: Pair,
    /// The server for [`CATALOG_FILES`].
    standalone: Arc<Cluster>,
    source: PathBuf,
    /// The servers' directory for the files that the suite writes, and for the plain server's scripts.
    scratch: PathBuf,
    logs: PathBuf,
    refused: usize,
}

impl Run {
    fn start(stage: &Stage, source: &Path, logs: &Path) -> Result<Self> {
        let pair = Pair::start(stage, SETTINGS)?;
        pair.cluster
            .node(1)?
            .on(DATABASE)
            .exec("SELECT ha.replicate_large_objects()")?;
        // Tablespaces are each server's own, so an administrator creates the suite's on the other node.
        let mut session = pair.cluster.node(2)?.on(DATABASE).session()?;
        session.exec("SET allow_in_place_tablespaces = on")?;
        session.exec("CREATE TABLESPACE regress_tblspace LOCATION ''")?;
        let standalone = stage.cluster(Plan::nodes(1))?;
        template::use_ready_database(standalone.node(1)?, DATABASE)?;
        let scratch = stage.install.base.join(stage.name).join("scratch");
        stage.install.private_directory(&scratch)?;
        stage.install.private_directory(&scratch.join("results"))?;
        Ok(Self {
            pair,
            standalone,
            source: source.to_owned(),
            scratch,
            logs: logs.to_owned(),
            refused: 0,
        })
    }

    /// Runs a file on the cluster and then on the plain server. An error means that these servers cannot go on.
    fn file(&mut self, name: &str, tables: Tables, findings: &mut Vec<Finding>) -> Result<()> {
        let (cluster, plain) = (Arc::clone(&self.pair.cluster), Arc::clone(&self.pair.plain));
        let (scripts, script_name) = (self.source.join("sql"), format!("{name}.sql"));
        let script = fs::read(scripts.join(&script_name))?;
        let paths = ["plain", "cluster"].map(|side| self.logs.join(format!("{name}.{side}")));

        let found = self.psql(cluster.node(1)?, &scripts, name, &paths[1])?;
        let text = String::from_utf8_lossy(&script);
        let refused = transcript::refusals(&found, &text);
        self.refused += refused.len();
        fs::write(
            self.scratch.join(&script_name),
            transcript::with_failures(&transcript::with_logged_tables(&script, &found), &refused),
        )?;
        let scratch = self.scratch.clone();
        let mut expected = self.psql(plain.node(1)?, &scratch, name, &paths[0])?;
        if name == "test_setup" || CATALOG_FILES.contains(&name) {
            let standalone = Arc::clone(&self.standalone);
            let with_extension = self.psql(standalone.node(1)?, &scratch, name, &paths[0])?;
            if name != "test_setup" {
                expected = with_extension;
            }
        }

        let mut listing = String::new();
        for Refusal {
            line,
            statement,
            message,
        } in &refused
        {
            let text = format!("{script_name}:{line}: {message}\n{statement}");
            writeln!(listing, "{text}")?;
            if !refusals::is_listed(statement, message) {
                findings.push(Finding {
                    kind: "refusal not listed",
                    text,
                });
            }
        }
        if !listing.is_empty() {
            fs::write(self.logs.join(format!("{name}.refused")), listing)?;
        }
        let mut normal = [expected, found].map(|side| transcript::normalize(&side, &text, &refused));
        if CATALOG_FILES.contains(&name) {
            // Their queries expect no rows, and so have no ORDER BY.
            normal = normal.map(|side| sorted_lines(&side));
        }
        if normal[0] == normal[1] {
            paths.iter().try_for_each(fs::remove_file)?;
        } else {
            for (path, text) in paths.iter().zip(&normal) {
                fs::write(path, text)?;
            }
            findings.push(Finding {
                kind: "output differs",
                text: difference(&paths)?,
            });
        }
        self.pair.compare(tables)?;
        self.pair.compare_decoding(1)
    }

    /// Runs a file in the environment that pg_regress gives it, and returns the transcript.
    fn psql(&mut self, node: &Node, directory: &Path, name: &str, transcript: &Path) -> Result<String> {
        let output = File::create(transcript)?;
        let mut child = node
            .client("psql")
            .args([
                "-X",
                "-a",
                "-q",
                "-vHIDE_TABLEAM=on",
                "-vHIDE_TOAST_COMPRESSION=on",
            ])
            // Without padding and row counts, a row that is left out changes no other line.
            .args(["--no-align", "--pset=footer=off"])
            .args(["-d", DATABASE, "-f", &format!("{name}.sql")])
            .envs([
                ("LC_ALL", "C"),
                ("PGAPPNAME", &format!("pg_regress/{name}")),
                ("PGTZ", "America/Los_Angeles"),
                ("PGDATESTYLE", "Postgres, MDY"),
                ("PGOPTIONS", "-c intervalstyle=postgres_verbose"),
                ("PG_DLSUFFIX", ".so"),
            ])
            .env("PG_ABS_SRCDIR", &self.source)
            .env("PG_LIBDIR", &self.source)
            .env("PG_ABS_BUILDDIR", &self.scratch)
            .current_dir(directory)
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        let mut polls = 0;
        let ended = wait::until(&format!("psql has run {name}"), 5 * TIMEOUT, || {
            polls += 1;
            // DDL waits for the other node, so a stopped stream would hold up the rest of the file.
            if polls % 10 == 0 && !self.pair.unblock(2)? {
                return Ok(Probe::Ready(Err(anyhow!("the stream to n2 cannot go on"))));
            }
            Ok(match child.try_wait()? {
                Some(_) => Probe::Ready(Ok(())),
                None => Probe::NotYet("it still runs".to_owned()),
            })
        })
        .flatten();
        if ended.is_err() {
            child.kill()?;
        }
        child.wait()?;
        ended?;
        // A backend drops its temporary objects and reports its statistics as it exits.
        let left =
            "SELECT count(*) FROM pg_stat_get_activity(NULL) WHERE application_name LIKE 'pg_regress/%'";
        wait::until("the sessions of psql have ended", TIMEOUT, || {
            Ok(Probe::when(node.on("postgres").number(left)? == 0, "some remain"))
        })?;
        Ok(String::from_utf8_lossy(&fs::read(transcript)?).into_owned())
    }
}

fn sorted_lines(text: &str) -> String {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join("\n")
}

/// The start of the difference between two files.
fn difference(paths: &[PathBuf; 2]) -> Result<String> {
    const SHOWN: usize = 60;
    let output = Command::new("diff")
        .args(["--text", "--unified"])
        .args(paths)
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines: Vec<&str> = text.lines().collect();
    let more = format!("… and {} more lines", lines.len().saturating_sub(SHOWN));
    if lines.len() > SHOWN {
        lines.truncate(SHOWN);
        lines.push(&more);
    }
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_files_run_after_those_that_they_depend_on() {
        let schedule =
            "test: test_setup\ntest: a b c\n# d depends on a, b\ntest: d\n# e depends on d\ntest: e f";
        assert_eq!(select(schedule, "e").unwrap(), ["test_setup", "a", "b", "d", "e"]);
        assert_eq!(select(schedule, "").unwrap().len(), 7);
        assert!(select(schedule, "g").is_err());
    }
}

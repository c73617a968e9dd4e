//! Failure story: after a default `pg_ha init`, a statement has another result than on a plain server, or waits where it
//! would not there. PostgreSQL's own suites run unmodified. The source that can be fetched may be of another minor version
//! than the server, so a result that differs from its expected file must equal a plain server's.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::Operator;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::oracle::suite::source;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_regression_suite",
        "PostgreSQL's regression suite fails after a default pg_ha init",
        |stage| check(stage, &REGRESSION),
    )
    .needs(&[Need::Suites, Need::Compiler])
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_isolation_suite",
        "PostgreSQL's isolation suite fails after a default pg_ha init",
        |stage| check(stage, &ISOLATION),
    )
    .needs(&[Need::Suites, Need::Compiler])
    .weight(2)
    .full_only(),
];

pub(super) struct Suite {
    directory: &'static str,
    driver: &'static str,
    schedule: &'static str,
    database: &'static str,
}

pub(super) const REGRESSION: Suite = Suite {
    directory: "regress",
    driver: "pg_regress",
    schedule: "parallel_schedule",
    database: "regression",
};
const ISOLATION: Suite = Suite {
    directory: "isolation",
    driver: "pg_isolation_regress",
    schedule: "isolation_schedule",
    database: "isolation_regression",
};

/// These files list the objects of any extension that has event triggers, types or functions.
const LISTS_OUR_OBJECTS: [&str; 3] = ["event_trigger", "opr_sanity", "type_sanity"];
/// These list the locks of their session, among them those on our tables. Our event triggers read those tables, and so
/// does any statement after another session's DDL has invalidated our caches.
const LISTS_OUR_LOCKS: [&str; 2] = ["alter_table", "tidscan"];

/// What pg_regress sets in a database that it creates itself.
const SETTINGS: [(&str, &str); 6] = [
    ("lc_messages", "C"),
    ("lc_monetary", "C"),
    ("lc_numeric", "C"),
    ("lc_time", "C"),
    ("bytea_output", "hex"),
    ("timezone_abbreviations", "Default"),
];

/// Runs the suite on a server. Returns the directory of the results, and the files that differ from the expected ones.
pub(super) fn run(
    stage: &Stage,
    user: &Operator<'_>,
    server: &str,
    suite: &Suite,
) -> Result<(PathBuf, Vec<String>)> {
    let (major, database) = (stage.install.major, suite.database);
    let regress = source::directory(major)?;
    let files = regress.with_file_name(suite.directory);
    for (setting, value) in SETTINGS {
        let statement = format!("ALTER DATABASE {database} SET {setting} = '{value}'");
        user.sql(&user.superuser(server, database)?, &statement)?;
    }
    let output = user.home.join(format!("{server}.output"));
    stage.install.private_directory(&output)?;
    let driver = source::driver(major, &format!("{}/{}", suite.directory, suite.driver));
    let mut command = user.program(&driver);
    command.args(["--use-existing", "--max-connections=2", "--dbname", database]);
    command.args(["--port", &user.port(server)?.to_string()]);
    for (option, path) in [
        ("--host", user.home.as_path()),
        ("--bindir", &stage.install.bin),
        ("--inputdir", &files),
        ("--dlpath", &regress),
        ("--outputdir", &output),
        ("--schedule", &files.join(suite.schedule)),
    ] {
        command.arg(option).arg(path);
    }
    let finished = command.output()?;
    let report = String::from_utf8_lossy(&[finished.stdout, finished.stderr].concat()).into_owned();
    let results = output.join("results");
    let count = fs::read_dir(&results).map_or(0, Iterator::count);
    ensure!(count > 100, "the suite did not run: {report}");

    let differences = fs::read(output.join("regression.diffs")).unwrap_or_default();
    let differing: Vec<String> = String::from_utf8_lossy(&differences)
        .lines()
        .filter(|line| line.starts_with("diff "))
        .filter_map(|line| Some(line.rsplit('/').next()?.strip_suffix(".out")?.to_owned()))
        .collect();
    ensure!(finished.status.success() || !differing.is_empty(), "{report}");
    stage.measured(format!(
        "{server}: of {count} files, these differ from the expected ones: {differing:?}"
    ));
    Ok((results, differing))
}

fn start_plain(user: &Operator<'_>, suite: &Suite) -> Result<()> {
    trimmed_output(
        user.program("initdb")
            .args(["-D", "plain", "--no-sync", "--encoding=UTF8"]),
    )?;
    let options = format!(
        "-p {} -k {} -c fsync=off -c shared_buffers=16MB -c max_prepared_transactions=2",
        user.port("plain")?,
        user.home.display()
    );
    trimmed_output(
        user.program("pg_ctl")
            .args(["start", "-D", "plain", "-l", "plain.log", "-o", &options]),
    )?;
    user.sql(
        &user.superuser("plain", "postgres")?,
        &format!("CREATE DATABASE {}", suite.database),
    )?;
    Ok(())
}

fn result(directory: &Path, file: &str) -> Result<Vec<String>> {
    let text = fs::read(directory.join(format!("{file}.out")))?;
    let lists_locks = |line: &str| {
        line.ends_with("Lock")
            || line.contains("max_lockmode")
            || line.starts_with("---")
            || line.starts_with('(')
    };
    Ok(String::from_utf8_lossy(&text)
        .lines()
        .filter(|line| !LISTS_OUR_LOCKS.contains(&file) || !lists_locks(line))
        .map(str::to_owned)
        .collect())
}

fn check(stage: &Stage, suite: &Suite) -> Result<()> {
    let user = Operator::new(stage)?;
    trimmed_output(user.setup("init", "n1", None)?.args([
        "--dbname",
        suite.database,
        "-c",
        "max_prepared_transactions=2",
    ]))?;
    let (found, mut differing) = run(stage, &user, "n1", suite)?;
    differing.retain(|file| !LISTS_OUR_OBJECTS.contains(&file.as_str()));
    if differing.is_empty() {
        return Ok(());
    }
    start_plain(&user, suite)?;
    let (wanted, _) = run(stage, &user, "plain", suite)?;
    for file in differing {
        let (found, wanted) = (result(&found, &file)?, result(&wanted, &file)?);
        let same = found.iter().zip(&wanted).take_while(|(a, b)| a == b).count();
        let around = |lines: &[String]| lines[same.saturating_sub(5)..lines.len().min(same + 10)].join("\n");
        ensure!(
            found == wanted,
            "{file} gives\n{}\nand on a plain server\n{}",
            around(&found),
            around(&wanted)
        );
    }
    Ok(())
}

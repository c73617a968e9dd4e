//! Failure story: a server that the command has set up comes back without pg_ha and commits beside its successor, or
//! takes a damaged page for a good one.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::subcommands::perform;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_library",
        "a member can be made to start without pg_ha, and then commits beside the new primary",
        library,
    )
    .full_only(),
    Scenario::new(
        "command_checksums",
        "an adopted server has no data checksums, or has them while its standby has none",
        checksums,
    )
    .full_only(),
];

fn local(user: &Operator<'_>, verb: &str, name: &str) -> Result<String> {
    perform(user.program("pg_ha").args([verb, "-D", name]))
}

fn library(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let admin = user.superuser("n1", "postgres")?;
    let alter = |clause: &str| {
        let mut psql = user.program("psql");
        psql.args(["-Xw", "-d", &admin, "-c", &format!("ALTER SYSTEM {clause}")]);
        psql
    };
    for value in ["'pg_stat_statements'", "''", "pg_hat", "'auto_explain, pg_ha'"] {
        let clause = format!("SET \"Shared_Preload_Libraries\" = {value}");
        refused(&mut alter(&clause), 1, "cannot remove pg_ha")?;
    }
    trimmed_output(&mut alter(
        "SET shared_preload_libraries = auto_explain, '$libdir/pg_ha'",
    ))?;
    trimmed_output(&mut alter("RESET ALL"))?;

    // From here on only ALTER SYSTEM has the library.
    trimmed_output(&mut alter("SET shared_preload_libraries = pg_ha"))?;
    let main = user.home.join("n1/postgresql.conf");
    let original = fs::read_to_string(&main)?;
    fs::write(&main, format!("{original}shared_preload_libraries = ''\n"))?;
    for clause in [
        "RESET ALL",
        "RESET shared_preload_libraries",
        "SET shared_preload_libraries TO DEFAULT",
    ] {
        refused(&mut alter(clause), 1, "cannot remove pg_ha")?;
    }
    trimmed_output(&mut alter("RESET work_mem"))?;

    user.crash("n1")?;
    fs::write(user.home.join("n1/postgresql.auto.conf"), "")?;
    for words in [&["start"][..], &["start", "--foreground"]] {
        let mut start = user.program("pg_ha");
        refused(start.args(words).args(["-D", "n1"]), 1, "without pg_ha")?;
    }
    // The units of Debian and PGDG ask this.
    let mut hook = user.program("pg_ha");
    hook.args(["service-hook", "start", "--pgdata", "n1"]);
    refused(&mut hook, 78, "without pg_ha")?;
    fs::write(&main, original)?;
    trimmed_output(&mut hook)?;
    local(&user, "start", "n1")?;

    user.run("n1", &["uninstall", "--yes"])?;
    trimmed_output(&mut alter("SET shared_preload_libraries = auto_explain"))?;
    trimmed_output(user.program("pg_ctl").args(["stop", "-D", "n1"]))?;
    local(&user, "start", "n1").map(drop)
}

fn start_plain(user: &Operator<'_>, name: &str) -> Result<()> {
    let options = format!("-p {} -k {}", user.port(name)?, user.home.display());
    let log = format!("{name}.log");
    let mut pg_ctl = user.program("pg_ctl");
    trimmed_output(pg_ctl.args(["start", "-D", name, "-l", &log, "-o", &options])).map(drop)
}

/// A running server as Debian's packages make it.
fn plain_server(stage: &Stage, user: &Operator<'_>, name: &str) -> Result<()> {
    let mut initdb = user.program("initdb");
    initdb.args(["--no-sync", "--auth=trust", "-D", name]);
    trimmed_output(initdb.args((stage.install.major >= 18).then_some("--no-data-checksums")))?;
    start_plain(user, name)
}

fn copy(user: &Operator<'_>, name: &str, from: &str) -> Result<()> {
    let mut backup = user.program("pg_basebackup");
    trimmed_output(backup.args(["-R", "-N", "-c", "fast", "-D", name, "-d", &user.dsn(from)?])).map(drop)
}

fn has_checksums(user: &Operator<'_>, name: &str) -> Result<bool> {
    Ok(user.sql(&user.superuser(name, "postgres")?, "SHOW data_checksums")? == "on")
}

/// Adopts a server, which must stay without checksums. The output says how to get them.
fn adopt_without(user: &Operator<'_>, name: &str, why: &str) -> Result<()> {
    let said = refused(&mut user.setup("init", name, None)?, 0, why)?;
    ensure!(said.contains("pg_checksums --enable"), "{said}");
    ensure!(!has_checksums(user, name)?, "{name} has checksums");
    Ok(())
}

fn checksums(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    plain_server(stage, &user, "n1")?;
    let admin = user.superuser("n1", "postgres")?;
    user.sql(&admin, "CREATE TABLE accounts AS SELECT '1000'::text AS balance")?;
    // A standby that is away, and of which its primary knows nothing.
    copy(&user, "n2", "n1")?;
    perform(&mut user.setup("init", "n1", None)?)?;
    ensure!(has_checksums(&user, "n1")?, "n1 has no checksums");
    start_plain(&user, "n2")?;
    user.add("standby", "n2", "n1")?;
    ensure!(has_checksums(&user, "n2")?, "n2 has no checksums");

    let file = user.sql(&admin, "SELECT pg_relation_filepath('accounts')")?;
    let file = user.home.join("n1").join(file);
    trimmed_output(user.program("pg_ctl").args(["stop", "-D", "n1"]))?;
    let page = fs::read(&file)?;
    let place = page.windows(4).rposition(|bytes| bytes == b"1000");
    let damaged = File::options().write(true).open(&file)?;
    damaged.write_all_at(b"9", place.unwrap_or_default() as u64)?;
    local(&user, "start", "n1")?;
    let mut psql = user.program("psql");
    psql.args(["-Xw", "-v", "VERBOSITY=verbose", "-d", &admin]);
    refused(
        psql.args(["-c", "SET ha.fence_reads = off; TABLE accounts"]),
        1,
        "XX001",
    )?;

    plain_server(stage, &user, "large")?;
    File::create(user.home.join("large/base/1/999999"))?.set_len(1 << 30)?;
    adopt_without(&user, "large", "more than 1 GB")?;

    plain_server(stage, &user, "followed")?;
    copy(&user, "follower", "followed")?;
    start_plain(&user, "follower")?;
    let streams = "SELECT count(*) FROM pg_stat_replication";
    user.wait_for_value(&user.superuser("followed", "postgres")?, streams, "1")?;
    adopt_without(&user, "followed", "has standbys")
}

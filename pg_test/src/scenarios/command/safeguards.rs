//! Failure story: a server that the command has set up comes back without pg_ha and commits beside its successor, or
//! takes a damaged page for a good one.

use std::fs;

use anyhow::Result;
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::subcommands::perform;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_library",
    "a member can be made to start without pg_ha, and then commits beside the new primary",
    library,
)
.full_only()];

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

//! Failure story: a dry run passes on a host that cannot run the server, and the real run fails after it has copied all data.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::subcommands::perform;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_preflight",
    "a set-up or its dry run misses a library, a file, a locale or a directory that this host lacks",
    scenario,
)
.full_only()];

const NO_LIBRARY: &str = "cannot load a library";

/// What the primary has and the new host lacks, the way back, and the words of the refusal. The primary's next start would
/// take these settings, so they are in its files. `$` is the home directory.
#[rustfmt::skip]
const LACKS: [(&[&str], &str, &str); 7] = [
    (&["ALTER SYSTEM SET shared_preload_libraries = pg_ha, absent"], "ALTER SYSTEM RESET shared_preload_libraries", NO_LIBRARY),
    (&["ALTER SYSTEM SET shared_preload_libraries = pg_ha, '$/n1/PG_VERSION'"], "ALTER SYSTEM RESET shared_preload_libraries", NO_LIBRARY),
    (&["ALTER SYSTEM SET session_preload_libraries = absent"], "ALTER SYSTEM RESET session_preload_libraries", NO_LIBRARY),
    (&["ALTER SYSTEM SET ssl_ca_file = '$/absent.crt'"], "ALTER SYSTEM RESET ssl_ca_file", "ssl_ca_file"),
    (
        &["ALTER SYSTEM SET logging_collector = on", "ALTER SYSTEM SET log_directory = '$/absent/log'"],
        "ALTER SYSTEM RESET logging_collector",
        "log_directory",
    ),
    (
        &["CREATE DATABASE abroad", "UPDATE pg_database SET datcollate = 'xx_YY.UTF-8' WHERE datname = 'abroad'"],
        "DROP DATABASE abroad",
        "lacks locale",
    ),
    (&["CREATE TABLESPACE space LOCATION '$/space'"], "DROP TABLESPACE space", "is not empty"),
];

fn scenario(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    refuses(
        &user,
        "init",
        &["-c", "work_mem=much"],
        "the configuration is invalid",
    )?;
    refuses(
        &user,
        "init",
        &["-c", "shared_preload_libraries=absent"],
        NO_LIBRARY,
    )?;
    init(&user, &["-c", "session_preload_libraries=auto_explain"])?;
    stage.install.private_directory(&user.home.join("space"))?;
    let admin = user.superuser("n1", "postgres")?;
    for (changes, way_back, words) in LACKS {
        for change in changes {
            user.sql(&admin, &change.replace('$', &user.home.to_string_lossy()))?;
        }
        refuses(&user, "standby", &[], words).context(changes[0])?;
        user.sql(&admin, way_back)?;
    }
    refuses(
        &user,
        "standby",
        &["-c", "max_connections=20"],
        "lower max_connections",
    )?;
    for verb in ["witness", "join"] {
        refuses(
            &user,
            verb,
            &["-c", "shared_preload_libraries=absent"],
            NO_LIBRARY,
        )?;
    }

    let rename = |from, to| format!("UPDATE pg_extension SET extname = '{to}' WHERE extname = '{from}'");
    user.sql(&admin, &rename("plpgsql", "absent"))?;
    let mut dry_run = user.setup("standby", "n2", Some("n1"))?;
    refused(dry_run.arg("--dry-run"), 1, "lacks extensions")?;
    user.sql(&admin, &rename("absent", "plpgsql"))?;
    perform(&mut dry_run)?;
    user.add("standby", "n2", "n1").map(drop)
}

/// The dry run and the real run must both fail before their first step.
fn refuses(user: &Operator<'_>, verb: &str, options: &[&str], words: &str) -> Result<()> {
    let files = || Ok::<_, anyhow::Error>(fs::read_dir(&user.home)?.count());
    let before = files()?;
    for dry_run in [Some("--dry-run"), None] {
        let mut command = user.setup(verb, "n2", (verb != "init").then_some("n1"))?;
        let message = refused(command.args(options).args(dry_run), 1, words)?;
        ensure!(
            !message.contains("\n- ") && !message.starts_with("- "),
            "it has taken a step: {message}"
        );
    }
    ensure!(files()? == before, "{verb} has left files behind");
    Ok(())
}

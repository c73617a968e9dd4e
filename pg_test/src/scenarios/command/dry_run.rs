//! Failure story: a dry run changes the primary, or promises a switchover or forced promotion that the server refuses.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::{Operator, refused};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_consent",
    "an option takes the failover away unasked, a switchover empties a table unsaid, or nobody knows who did it",
    consent,
)
.weight(2)
.full_only(), Scenario::new(
    "command_dry_run",
    "a dry run of a switchover or a forced promotion changes something, or disagrees with the server",
    one_site,
)
.weight(2)
.full_only()];

/// Waits until the dry run on n2 has this exit status, and prints this text.
fn await_verdict(user: &Operator<'_>, words: &[&str], status: i32, wanted: &str) -> Result<()> {
    wait::until(
        &format!("{words:?} exits with {status} and says {wanted:?}"),
        TIMEOUT,
        || {
            let output = user.on("n2", words)?.arg("--dry-run").output()?;
            let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            Ok(Probe::when(
                output.status.code() == Some(status) && said.contains(wanted),
                said,
            ))
        },
    )
}

fn group_of_three(stage: &Stage) -> Result<Operator<'_>> {
    let user = Operator::new(stage)?;
    trimmed_output(&mut user.setup("init", "n1", None)?)?;
    for name in ["n2", "n3"] {
        trimmed_output(&mut user.setup("standby", name, Some("n1"))?)?;
    }
    Ok(user)
}

fn consent(stage: &Stage) -> Result<()> {
    let user = group_of_three(stage)?;
    let admin = user.superuser("n1", "postgres")?;
    let reporting = ["config", "set", "members.n3.reporting", "on"];
    await_verdict(&user, &reporting, 1, "no automatic failover")?;
    refused(&mut user.on("n1", &reporting)?, 1, "needs confirmation")?;
    let refusal = user.sql(&admin, "SELECT ha.node_set('n3', 'reporting', 'on')");
    ensure!(format!("{refusal:?}").contains("force => true"), "{refusal:?}");
    user.sql(
        &admin,
        "SELECT ha.node_set('n3', 'priority', '0'), ha.node_set('n2', 'priority', '0', force => true)",
    )?;
    await_verdict(&user, &["switchover"], 1, "could not be done")?;
    refused(&mut user.on("n1", &["switchover"])?, 1, "eligible")?;

    for words in [
        ["config", "set", "members.n2.priority", "7"],
        ["config", "set", "work_mem", "8MB"],
        ["config", "set", "parameters.app.password", "hunter2"],
        ["allow", "192.0.2.0/24", "--role", "postgres"],
    ] {
        trimmed_output(user.on("n1", &words)?.env("SUDO_USER", "operator"))?;
    }
    user.sql(&admin, "CREATE UNLOGGED TABLE cache AS SELECT 1 n")?;
    let switchover = user.on("n1", &["switchover"])?.output()?;
    let said = String::from_utf8_lossy(&switchover.stderr);
    ensure!(
        switchover.status.success() && said.contains("public.cache"),
        "{said}"
    );
    user.wait_for("n2", &["status"], "standby streaming")?;
    user.wait_for("n2", &["events"], "asked for a switchover")?;
    user.sql(
        &user.superuser("n2", "postgres")?,
        "SELECT count(ha.resume()) FROM generate_series(1, 50)",
    )?;
    let events = user.run("n2", &["events", "--since", "yesterday"])?;
    for wanted in [
        "user \"operator\") changed members.n2.priority from 0 to 7",
        "work_mem from (not set) to \"8MB\"",
        "changed parameters.app.password",
        "192.0.2.0/24",
    ] {
        ensure!(events.contains(wanted), "no event has {wanted}: {events}");
    }
    ensure!(!events.contains("hunter2"), "an event has the secret: {events}");
    Ok(())
}

fn one_site(stage: &Stage) -> Result<()> {
    let user = group_of_three(stage)?;
    let admin = user.superuser("n1", "postgres")?;
    user.sql(
        &admin,
        "SELECT ha.node_set('n2', 'priority', '50'); CREATE UNLOGGED TABLE cache AS SELECT 1 n; CREATE UNLOGGED TABLE empty ()",
    )?;
    await_verdict(&user, &["switchover"], 0, "switchover to \"n3\" could be done")?;
    await_verdict(&user, &["promote"], 0, "Unlogged tables: public.cache in")?;
    await_verdict(&user, &["switchover", "n1"], 1, "is the primary already")?;
    await_verdict(&user, &["switchover", "n9"], 1, "does not exist")?;
    await_verdict(&user, &["promote", "--force"], 1, "could not be done")?;
    refused(
        &mut user.on("n2", &["promote", "--force", "--yes"])?,
        1,
        "cannot force",
    )?;

    user.crash("n3")?;
    await_verdict(&user, &["switchover", "n3"], 1, "is \"unreachable\"")?;
    refused(&mut user.on("n1", &["switchover", "n3"])?, 1, "\"n3\"")?;
    user.crash("n1")?;
    await_verdict(&user, &["promote"], 1, "No primary works")?;
    await_verdict(&user, &["promote", "--force"], 0, "Loss: ")?;
    let epochs = user.sql(
        &user.superuser("n2", "postgres")?,
        "SELECT count(*) FROM ha.history",
    )?;
    ensure!(epochs == "1", "the dry runs have led to {epochs} epochs");

    user.run("n2", &["promote", "--force", "--yes"])?;
    refused(
        &mut user.on("n2", &["rejoin", "n1"])?,
        1,
        "could not reach node \"n1\"",
    )?;
    trimmed_output(
        user.program("pg_ha")
            .args(["start", "-D", "n1", "--bindir"])
            .arg(&stage.install.bin),
    )?;
    user.wait_for("n2", &["status"], "DETACHED")?;
    refused(&mut user.on("n2", &["rejoin", "n1"])?, 1, "needs confirmation")?;
    user.run("n2", &["rejoin", "n1", "--yes"])?;
    user.wait_for("n2", &["status"], "standby streaming")?;
    user.run("n2", &["rejoin", "n1"]).map(drop)
}

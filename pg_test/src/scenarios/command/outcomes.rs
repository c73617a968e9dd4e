//! Failure story: no commit has an outcome after a failover, and nothing says so.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::Operator;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_outcomes",
    "the set-up loads pg_ha behind pg_cron, or the doctor hides a reason for unknown outcomes, or fails for one",
    scenario,
)
.needs(&[Need::Extensions])
.full_only()];

const FOUND: &str = "SELECT found FROM ha.doctor() WHERE check_name = 'commit outcomes' AND ok";

fn scenario(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let libraries = "shared_preload_libraries=pg_stat_statements,pg_cron,pgaudit";
    trimmed_output(
        user.setup("init", "n1", None)?
            .args(["--dbname", "shop", "-c", libraries]),
    )?;
    let shop = user.superuser("n1", "shop")?;
    // The command succeeds, and prints the reason.
    let names = |reason: &str| user.wait_for("n1", &["doctor"], reason);
    names("the group has no synchronous standby")?;
    user.add("standby", "n2", "n1")?;
    user.add("witness", "w3", "n1")?;
    names("the new primary would have no synchronous standby, and a witness has no data")?;
    user.add("standby", "n4", "n1")?;
    user.wait_for_value(&shop, FOUND, "known after a failover")?;
    names("checks passed")?;
    ensure!(!user.run("n1", &["doctor"])?.contains("commit outcomes"));
    for member in ["n1", "n2"] {
        let list = user.sql(&user.superuser(member, "shop")?, "SHOW shared_preload_libraries")?;
        ensure!(
            list == "pg_stat_statements, pg_ha, pg_cron, pgaudit",
            "{member} loads {list}"
        );
    }

    user.sql(
        &shop,
        "CREATE EXTENSION dblink; CREATE SERVER far FOREIGN DATA WRAPPER dblink_fdw",
    )?;
    user.sql(&shop, "CREATE LANGUAGE unsafe HANDLER plpgsql_call_handler")?;
    for object in [
        "extension \"dblink\"",
        "foreign server \"far\"",
        "untrusted language \"unsafe\"",
    ] {
        names(&format!("database \"shop\" has {object}"))?;
    }
    user.run("n1", &["database", "add", "wiki"])?;
    let wiki = user.superuser("n1", "wiki")?;
    user.wait_for_value(&wiki, FOUND, "known after a failover")?;
    user.sql(&shop, "SELECT ha.config_set('sync_policy', 'async')")?;
    names("sync_policy is async")?;

    user.sql(&shop, "SELECT ha.pause()")?;
    user.sql(
        &shop,
        "ALTER SYSTEM SET shared_preload_libraries = pg_cron, pg_ha",
    )?;
    for verb in ["stop", "start"] {
        trimmed_output(user.program("pg_ha").args([verb, "-D", "n1"]))?;
    }
    let precedes = format!("SELECT ({FOUND}) LIKE '%library \"pg_cron\" precedes pg_ha%'");
    user.wait_for_value(&wiki, &precedes, "t")
}

//! Failure story: a database's owner attaches settings to it, such as `role`, and a superuser's commands fail in it.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::operator::Operator;
use super::setup::{application, init};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_attached_settings",
    "after ALTER DATABASE or ALTER ROLE with SET, the command, a backup, a join or a switchover fails",
    commands,
)
.weight(2)
.full_only()];

/// All that an owner may do. The library comes last, since it refuses every login that does not override it.
const OF_OWNER: [&str; 15] = [
    "role = 'shop'",
    "search_path = public, pg_catalog",
    "default_transaction_read_only = on",
    "default_transaction_isolation = serializable",
    "default_tablespace = pg_global",
    "quote_all_identifiers = on",
    "array_nulls = off",
    "transform_null_equals = on",
    "backslash_quote = off",
    "exit_on_error = on",
    "lock_timeout = 1",
    "statement_timeout = 1",
    "idle_in_transaction_session_timeout = 1",
    "idle_session_timeout = 1",
    "local_preload_libraries = missing",
];

/// What an application overrides to get anything done.
const USABLE: &str = "options='-c local_preload_libraries= -c statement_timeout=0 -c idle_session_timeout=0 -c lock_timeout=0 \
                      -c default_transaction_read_only=off'";

fn commands(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["--backup-to", "backups"])?;
    let superuser = user.superuser("n1", "shop")?;
    user.sql(
        &superuser,
        "CREATE ROLE watcher LOGIN PASSWORD 'tea' IN ROLE pg_monitor, shop",
    )?;
    let admin = user.sql(&superuser, "SELECT quote_ident(current_user)")?;
    user.sql(
        &superuser,
        &format!("CREATE ROLE deputy LOGIN PASSWORD 'tea' IN ROLE {admin}; ALTER ROLE deputy IN DATABASE shop SET role = {admin}"),
    )?;
    let attach = OF_OWNER
        .map(|setting| format!("ALTER DATABASE shop SET {setting};"))
        .concat();
    user.sql(
        &application(&user, "n1")?,
        &format!("CREATE TABLE orders (id int PRIMARY KEY); {attach}"),
    )?;
    user.sql(
        &user.superuser("n1", "postgres")?,
        "ALTER ROLE CURRENT_USER SET role = 'shop'",
    )?;

    user.add("standby", "n2", "n1")?;
    user.wait_for("n2", &["status"], "standby streaming")?;
    user.wait_for("n2", &["backup", "list"], "completed")?;
    ensure!(
        user.run("n1", &["backup", "verify"])?
            .ends_with("passed its verification.")
    );
    user.add("join", "eu1", "n1")?;
    user.run("n1", &["switchover", "n2"])?;
    let owner =
        |name: &str| Ok::<_, anyhow::Error>(format!("{} dbname=shop user=shop {USABLE}", user.dsn(name)?));
    user.sql(&owner("n2")?, "INSERT INTO orders VALUES (1)")?;
    user.wait_for_value(&owner("eu1")?, "SELECT count(*) FROM orders", "1")?;
    ensure!(user.run("n2", &["diff"])? == "No differences.");

    // A monitor is not limited to the owner's rights, and a login that needs its default role keeps it.
    for (role, verb) in [("watcher", "status"), ("deputy", "pause")] {
        let dsn = format!("{} dbname=shop user={role}", user.dsn("n2")?);
        trimmed_output(
            user.program("pg_ha")
                .args([verb, "-d", &dsn])
                .env("PGPASSWORD", "tea"),
        )?;
    }
    user.run("n2", &["resume"])?;
    user.wait_for("n2", &["doctor"], "checks passed")
}

//! Failure story: one role writes the rows of all owners, so an owner's check reads or changes another's table. Or it sets
//! that role's password, and logs in to another database.

use anyhow::{Result, ensure};

use super::super::operator::Operator;
use super::servers::{Servers, expect};
use crate::runner::scenario::Stage;

const DATABASES: [&str; 3] = ["alone", "apart", "shared"];
const REFUSAL: &str = "could use what belongs to others";

const NEW_CODE: &str =
    "SET ROLE safe_built_in; CREATE INDEX new_code ON safe_built_in (in_check_f(length(t)))";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", include_str!("owners.sql"))?;
    servers.init(&[])?;
    let shared = servers.provider("shared")?;
    let authors = user.sql(
        &shared,
        "SELECT rolname FROM pg_roles WHERE rolname ~ '^in_' ORDER BY 1",
    )?;

    let refusal = expect(&mut servers.import(&[])?, false, &[REFUSAL, "--trust-role"])?;
    let named = refusal.lines().filter(|line| line.contains("could reach"));
    let mut named: Vec<_> = named.filter_map(|line| line.trim().split(':').next()).collect();
    named.sort_unstable();
    ensure!(
        named == authors.lines().collect::<Vec<_>>(),
        "it had to name exactly {authors:?}:\n{refusal}"
    );
    servers.ensure_no_slots()?;

    let trusted: Vec<_> = authors.lines().flat_map(|role| ["--trust-role", role]).collect();
    let report = expect(&mut servers.import(&trusted)?, true, &[])?;
    let can_grant_all = servers
        .on_group("postgres", "SHOW server_version_num")?
        .starts_with("15");
    ensure!(
        report.contains("members of a role that has it:\n     admin\n") == can_grant_all,
        "a role with CREATEROLE is named on PostgreSQL 15 alone:\n{report}"
    );
    ensure_password_closed(&servers)?;
    ensure_no_default_runs(&servers)?;

    // Code that comes later is refused too, and costs no new copy.
    user.sql(&shared, NEW_CODE)?;
    let refusal = expect(&mut servers.command(&[])?, false, &[REFUSAL, "safe_built_in: "])?;
    let indexes = "SELECT count(*) FROM pg_indexes WHERE indexname = 'new_code'";
    ensure!(
        servers.on_group("shared", indexes)? == "0",
        "the refused index exists"
    );
    let steps = expect(
        &mut servers.command(&["--trust-role", "safe_built_in"])?,
        true,
        &[],
    )?;
    ensure!(!(refusal + &steps).contains("discard"), "it has copied again");

    let schemas = servers.source_schemas(&DATABASES)?;
    servers.finish()?;
    let users = servers.on_group("alone", "SELECT name, query_to_xml ~ 'safe_alone' FROM users")?;
    ensure!(
        users == "safe_alone|t",
        "a view was refreshed with {users} as the session user"
    );
    servers.ensure_imported(&schemas, &DATABASES, &report)
}

/// The copy still has a column that the source has dropped, and gets a row without it.
fn ensure_no_default_runs(servers: &Servers<'_>) -> Result<()> {
    let Servers { user, member, .. } = *servers;
    servers.load(
        "apart",
        "ALTER TABLE notes DROP dropped; INSERT INTO notes VALUES (1, 1)",
    )?;
    user.wait_for_value(
        &user.superuser(member, "apart")?,
        "SELECT count(*) FROM notes",
        "1",
    )?;
    let secrets = servers.on_group("apart", "SELECT count(*) FROM secrets")?;
    ensure_rows!(secrets == "1", "a default has deleted another owner's row");
    Ok(())
}

/// `pg_read_all_data` overrides the grant that closes a subscription's connection string.
fn ensure_password_closed(servers: &Servers<'_>) -> Result<()> {
    servers.on_group("template1", "ANALYZE pg_subscription")?;
    let as_reader =
        |query: &str| servers.on_group("template1", &format!("SET ROLE pg_read_all_data; {query}"));
    for query in [
        "SELECT subconninfo FROM pg_subscription",
        "SELECT s FROM pg_subscription s",
        "SELECT FROM pg_subscription WHERE subconninfo ~ 'secret'",
        "COPY pg_subscription TO STDOUT",
    ] {
        let outcome = as_reader(query);
        ensure!(
            outcome.is_err_and(|error| error.to_string().contains("During an import")),
            "{query} is allowed"
        );
    }
    ensure!(as_reader("SELECT count(subname) FROM pg_subscription")? == "3");
    let sampled =
        as_reader("SELECT count(*) FROM pg_statistic s WHERE starelid = 6100 AND s::text ~ 'long secret'")?;
    ensure!(sampled == "0", "the statistics have the password");
    Ok(())
}

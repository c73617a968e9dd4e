//! Failure story: one role writes the rows of all owners, so an owner's check reads or changes another's table. Or it sets
//! that role's password, and logs in to another database.

use anyhow::{Result, ensure};

use super::super::operator::Operator;
use super::servers::{Servers, expect};
use crate::runner::scenario::Stage;

const DATABASES: [&str; 2] = ["alone", "shared"];
const REFUSAL: &str = "could use what belongs to others";

const NEW_CODE: &str = "SET ROLE safe_default; CREATE INDEX ON safe_default (safe_default_f(n))";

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
    let named: Vec<_> = named.filter_map(|line| line.trim().split(':').next()).collect();
    ensure!(
        named == authors.lines().collect::<Vec<_>>(),
        "it had to name exactly {authors:?}:\n{refusal}"
    );
    servers.ensure_no_slots()?;

    let trusted: Vec<_> = authors.lines().flat_map(|role| ["--trust-role", role]).collect();
    let report = expect(&mut servers.import(&trusted)?, true, &[])?;

    // Code that comes later is refused too, and costs no new copy.
    user.sql(&shared, NEW_CODE)?;
    let refusal = expect(&mut servers.command(&[])?, false, &[REFUSAL, "safe_default: "])?;
    let indexes = "SELECT count(*) FROM pg_indexes WHERE tablename = 'safe_default'";
    ensure!(
        servers.on_group("shared", indexes)? == "0",
        "the refused index exists"
    );
    let steps = expect(
        &mut servers.command(&["--trust-role", "safe_default"])?,
        true,
        &[],
    )?;
    ensure!(!(refusal + &steps).contains("discard"), "it has copied again");

    let schemas = servers.source_schemas(&DATABASES)?;
    servers.finish()?;
    servers.ensure_imported(&schemas, &DATABASES, &report)
}

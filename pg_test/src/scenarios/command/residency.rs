//! Failure story: a shop follows the guide to a second region, and a customer's data leaves its own. Or a switchover, an
//! upgrade or a restore loses the private rows or their rules.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::hosts::Hosts;
use super::machines::Machines;
use super::operator::{Operator, refused};
use super::page::Page;
use super::setup::init;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::residency::support::files_with;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_residency_guide",
        "a step of the guide fails, or a customer's data leaves its region",
        guide,
    )
    .needs(&[Need::Hosts])
    .full_only(),
    Scenario::new(
        "command_residency_upgrade",
        "an upgrade leaves private rows behind, or takes them to another region",
        upgrade,
    )
    .weight(2)
    .full_only(),
];

fn guide(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 3)?;
    let run = |number, script: &str| hosts.run(number, "postgres", script);
    let holds =
        |number, query: &str| hosts.until(number, &format!("test \"$(psql -XAt shop -c \"{query}\")\" = t"));
    let text =
        include_str!("../../../../docs/guides/residency.md").replace("--dry-run\n", "--dry-run >plan\n");
    let mut page = Page::parse(&text)?;
    for heading in [
        "Start in one region",
        "Declare what stays",
        "See what will leave",
        "Add the second region",
    ] {
        page.section(&hosts, heading)?;
    }
    let plan = run(2, "cat plan")?;
    for line in text.lines().filter(|line| line.starts_with("  - ")) {
        ensure!(plan.contains(line), "the dry run lacks {line:?}:\n{plan}");
    }
    holds(1, "SELECT count(*) = 2 FROM accounts")?;
    for number in [1, 2] {
        holds(number, "SELECT count(*) = 1 FROM customers, personal.addresses")?;
    }
    page.section(&hosts, "Change the schema")?;

    // A restored dump and a new primary have the rules.
    let rules = "-XAt -c 'SELECT oid::regclass::text, ha.residency_of(oid) FROM pg_class WHERE oid IN (SELECT relation FROM ha.tables) ORDER BY 1'";
    run(
        1,
        &format!(
            "PGOPTIONS=-cha.replicate_ddl=off createdb copy; pg_dump shop | psql -v ON_ERROR_STOP=1 copy; diff <(psql {rules} shop) <(psql {rules} copy); dropdb copy"
        ),
    )?;
    let password = hosts.password("postgres").unwrap_or_default();
    run(
        3,
        &format!("PGPASSWORD={password} pg_ha standby -D data --name eu2 --region eu --from db1.example.com"),
    )?;
    hosts.until(1, "pg_ha switchover eu2 --if-not-primary")?;
    run(
        3,
        "psql shop -c 'UPDATE customers SET email = email' -c 'INSERT INTO accounts DEFAULT VALUES'",
    )?;
    holds(2, "SELECT count(*) = 3 FROM accounts")?;

    page.section(&hosts, "Erase a customer")?;
    holds(
        3,
        "SELECT NOT EXISTS (TABLE customers) AND NOT EXISTS (TABLE personal.addresses)",
    )?;
    for (own, other, value) in [
        (1, 2, "anna@"),
        (1, 2, "Lindenallee"),
        (2, 3, "bob@"),
        (2, 3, "Maple Street"),
    ] {
        run(other, "psql -c CHECKPOINT")?;
        ensure!(
            !files_with(&hosts.home(own), value)?.is_empty(),
            "{value} is not on db{own}"
        );
        let files = files_with(&hosts.home(other), value)?;
        ensure_rows!(files.is_empty(), "{value} is in {files}");
    }
    page.finish()
}

fn upgrade(stage: &Stage) -> Result<()> {
    const ROWS: &str = "SELECT concat_ws(' ', (SELECT string_agg(note, ',' ORDER BY note) FROM notes),
        (SELECT string_agg(card, ',' ORDER BY id) FROM accounts), (SELECT count(*) FROM people), (TABLE total))";
    let user = Operator::new(stage)?;
    // With a second major version if the run has one.
    let [old, new] = user
        .bindirs()
        .unwrap_or_else(|_| [(); 2].map(|()| stage.install.bin.to_string_lossy().into_owned()));
    let sql = |name, statement| user.sql(&user.superuser(name, "shop")?, statement);
    let has = |name, rows| user.wait_for_value(&user.superuser(name, "shop")?, ROWS, rows);
    init(&user, &["--region", "eu", "--bindir", &old])?;
    sql("n1", "CREATE TABLE accounts (id int PRIMARY KEY, card text); CREATE TABLE people (id int PRIMARY KEY);
         CREATE TABLE notes (id int REFERENCES accounts ON DELETE CASCADE, note text);
         SELECT ha.table_set_residency('notes', 'local'), ha.table_set_residency('people', 'shared', 'id > 0'),
                ha.table_set_residency('accounts', 'shared', columns => '{id}');
         INSERT INTO accounts VALUES (1, 'x'), (2, 'y'); INSERT INTO notes VALUES (1, 'a'), (2, 'b');
         INSERT INTO people VALUES (1), (-1); CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM notes")?;
    for (name, region, bindir) in [("n2", "us", &old), ("m1", "eu", &new)] {
        trimmed_output(
            user.setup("join", name, Some("n1"))?
                .args(["--region", region, "--bindir", bindir]),
        )?;
        has(name, "1 0")?;
    }
    refused(
        &mut user.on("n1", &["part", "n2"])?,
        1,
        "no other group has the private data",
    )?;
    refused(
        user.setup("standby", "n3", Some("n1"))?
            .args(["--region", "us", "--bindir", &old]),
        1,
        "would take the private data",
    )?;
    let to_new = ["upgrade", "--to", "m1", "--yes"];
    refused(
        &mut user.on("n1", &["upgrade", "--to", "n2", "--yes", "--force"])?,
        1,
        "not in the region",
    )?;
    sql("m1", "INSERT INTO people VALUES (-2)")?;
    refused(&mut user.on("n1", &to_new)?, 1, "private rows of its own")?;
    sql("m1", "DELETE FROM people WHERE id = -2")?;
    user.wait_for("n1", &["upgrade", "--to", "m1", "--dry-run"], "can be moved")?;
    user.run("n1", &to_new)?;
    has("m1", "a,b x,y 2 2")?;

    // The way back has the later changes, of this region and of the other.
    sql(
        "m1",
        "INSERT INTO notes VALUES (1, 'c'); UPDATE accounts SET card = 'z' WHERE id = 1; TRUNCATE people",
    )?;
    sql("n2", "DELETE FROM accounts WHERE id = 2")?;
    has("n1", "a,c z 0 2")?;
    let error = sql("n2", "ALTER TABLE notes ADD r float8 DEFAULT random()").err();
    ensure!(
        format!("{error:?}").contains("during a major upgrade"),
        "{error:?}"
    );
    user.run("n1", &["upgrade", "--back", "--yes"])?;
    sql("n1", "INSERT INTO notes VALUES (1, 'd')")?;
    user.run("n1", &to_new)?;
    user.run("n1", &["upgrade", "--finish", "--yes"])?;
    has("m1", "a,c,d z 0 2")?;
    has("n2", "0 0")?;
    ensure!(
        sql("m1", "TABLE ha.residency_partners")?.is_empty(),
        "the old group is still a partner"
    );
    Ok(())
}

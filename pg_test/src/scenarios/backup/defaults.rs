//! Failure story: a configuration of backups succeeds, and loses backups or WAL that nobody has given up.

use anyhow::Result;

use super::fixture::{Backed, DIRECTORY, PGBACKREST, expect_error, plan};
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_omitted_arguments",
        "a new schedule resets the retention, or the default retention removes a repository's earlier backups",
        |stage| omitted_arguments(stage, DIRECTORY),
    ),
    Scenario::new(
        "backup_omitted_arguments_pgbackrest",
        "the same with pgBackRest",
        |stage| omitted_arguments(stage, PGBACKREST),
    )
    .needs(&[Need::BackupTools])
    .full_only(),
];

fn omitted_arguments(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::start(stage, driver, plan(1))?;
    let place = format!("'{driver}', {}", literal(&test.location));
    let configure = |arguments: &str| test.exec(&format!("SELECT ha.backup_configure({arguments})"));
    let values = "SELECT schedule, retention FROM ha.status_archive";
    configure(&format!("{place}, verify_schedule => NULL"))?;
    test.expect(values, "@daily | 7 days")?;
    test.expect("SELECT state FROM ha.backups", "completed")?;
    configure(&format!("{place}, retention => '30 days'"))?;
    test.expect(values, "@daily | 30 days")?;
    configure(&format!("{place}, '0 3 * * *'"))?;
    test.expect(values, "0 3 * * * | 30 days")?;
    configure("schedule => NULL")?;
    test.expect(values, "NULL | 30 days")?;
    configure("retention => '40 days'")?;
    test.expect(values, "NULL | 40 days")?;
    test.expect("SELECT verification FROM ha.backups", "NULL")?;

    test.exec("SELECT ha.backup_disable()")?;
    expect_error(configure(&place), "has backups already")?;
    test.expect(values, "NULL | NULL")?;
    configure(&format!("{place}, retention => '90 days'"))?;
    test.expect(values, "@daily | 90 days")
}

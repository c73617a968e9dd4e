//! Failure story: an application that runs on one server fails, or loses rows, on several writable groups.

use std::time::Instant;

use anyhow::{Result, ensure};
use testkit::application::{Application, Writer};

use super::mesh;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support::join;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "application_alembic",
        "an application's Alembic migrations fail on a cluster, or leave its nodes different",
        alembic,
    )
    .needs(&[Need::Python])
    .weight(2)
    .full_only(),
    Scenario::new(
        "application_wagtail",
        "an unmodified Wagtail site gets duplicate keys or loses rows through a failover and a join",
        wagtail,
    )
    .needs(&[Need::Python])
    .weight(2)
    .full_only(),
];

/// Waits until each writer has committed ten more times.
fn let_write(writers: &mut [Writer]) -> Result<()> {
    for writer in writers {
        let wanted = writer.committed()?.len() + 10;
        // An exception ends the wait at once.
        wait::until("a writer makes progress", TIMEOUT * 2, || {
            Ok(match writer.committed() {
                Ok(names) if names.len() < wanted => Probe::NotYet(format!("{} commits", names.len())),
                outcome => Probe::Ready(outcome),
            })
        })??;
    }
    Ok(())
}

/// Stops the writers, and returns what they have committed.
fn stop(writers: Vec<Writer>) -> Result<Vec<String>> {
    Ok(writers
        .into_iter()
        .map(Writer::stop)
        .collect::<Result<Vec<_>>>()?
        .concat())
}

/// `stored` returns the names that are in the database.
fn ensure_stored(node: &Node, names: &[String], stored: &str) -> Result<()> {
    let query = format!(
        "SELECT unnest(string_to_array({}, ' ')) EXCEPT {stored}",
        literal(&names.join(" "))
    );
    let lost = node.rows(&query)?;
    ensure_rows!(lost.is_empty(), "committed, but lost:\n{}", sql::show(&lost));
    Ok(())
}

pub(super) fn ensure_no_finding(node: &Node) -> Result<()> {
    let query = "SELECT check_name, found FROM ha.doctor() WHERE NOT ok AND check_name ~ 'sequence|schema|table|unsent'
                  UNION ALL SELECT object, difference FROM ha.schema_diff()";
    let findings = node.rows(query)?;
    ensure!(
        findings.is_empty(),
        "{} finds:\n{}",
        node.name,
        sql::show(&findings)
    );
    Ok(())
}

fn wagtail(stage: &Stage) -> Result<()> {
    let site = Application::wagtail(&stage.install.base.join(stage.name).join("site"))?;
    let cluster = mesh::start(stage)?;
    let (n2, n3, n4) = (cluster.node(2)?, cluster.node(3)?, cluster.node(4)?);
    let first = mesh::first_group_dsn(&cluster)?;
    let started = Instant::now();
    site.migrate(&first)?;
    stage.measured(format!("migrate {:.1} s", started.elapsed().as_secs_f64()));
    site.create_sections(&first, &["a", "b", "c", "d"])?;
    mesh::wait_equal(&cluster, &[cluster.node(1)?, n2, n3])?;

    let mut writers = vec![
        site.start_writer(&first, "a")?,
        site.start_writer(&n2.dsn(), "b")?,
        site.start_writer(&n3.dsn(), "c")?,
    ];
    let_write(&mut writers)?;
    let promoted = mesh::fail_over(&cluster)?;
    let_write(&mut writers)?;
    join(&cluster, 4, 2)?;
    writers.push(site.start_writer(&n4.dsn(), "d")?);
    let_write(&mut writers)?;
    let names = stop(writers)?;

    mesh::wait_equal(&cluster, &[promoted, n2, n3, n4])?;
    let stored = "SELECT username FROM auth_user u JOIN wagtailcore_page p ON p.owner_id = u.id AND p.slug = u.username
                    JOIN wagtailcore_revision r ON r.id = p.live_revision_id AND r.user_id = u.id";
    ensure_stored(n4, &names, stored)?;
    ensure_no_finding(n4)
}

fn alembic(stage: &Stage) -> Result<()> {
    let application = Application::ihatemoney(&stage.install.base.join(stage.name).join("application"))?;
    let cluster = mesh::start(stage)?;
    let (n2, n3, n4) = (cluster.node(2)?, cluster.node(3)?, cluster.node(4)?);
    application.migrate(&n2.dsn())?;
    mesh::wait_equal(&cluster, &[cluster.node(1)?, n2, n3])?;

    let mut writers = vec![
        application.start_writer(&n2.dsn(), "b")?,
        application.start_writer(&n3.dsn(), "c")?,
    ];
    // This application does not reconnect.
    let mut first = vec![application.start_writer(&mesh::first_group_dsn(&cluster)?, "a")?];
    let_write(&mut first)?;
    let mut names = stop(first)?;
    let promoted = mesh::fail_over(&cluster)?;
    writers.push(application.start_writer(&promoted.dsn(), "promoted")?);
    let_write(&mut writers)?;
    join(&cluster, 4, promoted.number)?;
    writers.push(application.start_writer(&n4.dsn(), "d")?);
    let_write(&mut writers)?;
    names.extend(stop(writers)?);

    mesh::wait_equal(&cluster, &[promoted, n2, n3, n4])?;
    let stored = "SELECT what FROM bill b JOIN person p ON p.id = b.payer_id AND p.project_id = b.what WHERE amount = 2";
    ensure_stored(n4, &names, stored)?;
    ensure_no_finding(n4)
}

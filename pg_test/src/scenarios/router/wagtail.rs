//! Failure story: an application that works on the server's own port fails to migrate, or loses writes, when its
//! connections share a backend.

use anyhow::{Result, ensure};
use testkit::application::Application;

use super::single;
use crate::harness::cluster::Plan;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_wagtail",
    "an unmodified Wagtail site cannot migrate or write through the router in transaction mode",
    scenario,
)
.needs(&[Need::Python])
.full_only()];

const WRITERS: [&str; 2] = ["a", "b"];

fn scenario(stage: &Stage) -> Result<()> {
    let site = Application::wagtail(&stage.install.base.join(stage.name).join("site"))?;
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "1"))?;
    let (node, database) = (cluster.node(1)?, &cluster.database);
    let dsn = format!(
        "host=127.0.0.1 port={} dbname={database} user=postgres",
        node.router_port()
    );
    site.migrate(&dsn)?;
    site.create_sections(&dsn, &WRITERS)?;

    let mut writers = Vec::new();
    for name in WRITERS {
        writers.push(site.start_writer(&dsn, name)?);
    }
    for writer in &mut writers {
        // An exception ends the wait at once.
        wait::until("a writer has committed ten times", TIMEOUT * 2, || {
            Ok(match writer.committed() {
                Ok(names) if names.len() < 10 => Probe::NotYet(format!("{} commits", names.len())),
                outcome => Probe::Ready(outcome),
            })
        })??;
    }
    let pinned = "SELECT count(*) FROM ha.status_router_clients WHERE pinned IS NOT NULL";
    ensure!(node.number(pinned)? == 0, "the site does not share its backend");

    for (name, writer) in WRITERS.into_iter().zip(writers) {
        let committed = writer.stop()?;
        // A writer skips a number when it loses its connection.
        let expected: Vec<_> = (1..=committed.len())
            .map(|number| format!("{name}-{number}"))
            .collect();
        ensure!(committed == expected, "a write failed: {committed:?}");
        let query = format!(
            "SELECT string_agg(slug, ' ' ORDER BY p.id) FROM wagtailcore_page p
               JOIN auth_user u ON u.id = p.owner_id AND u.username = p.slug
              WHERE live_revision_id IS NOT NULL AND slug LIKE '{name}-%'"
        );
        let stored = node.text(&query)?;
        ensure_rows!(
            stored == committed.join(" "),
            "committed {committed:?}, but stored {stored}"
        );
    }
    Ok(())
}

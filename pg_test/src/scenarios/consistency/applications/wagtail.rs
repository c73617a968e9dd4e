//! Wagtail behind a balancer that gives each connection, and so each request, to the next group.

use anyhow::Result;
use testkit::application::Application;
use testkit::proxy::Proxy;

use super::{ensure_no_trouble, on_both};
use crate::runner::scenario::Stage;
use crate::scenarios::consistency::support::{CURRENT, SYNCHRONOUS};
use crate::scenarios::replication::web_applications::{OWNER, PASSWORD, Site};

pub(super) fn run(stage: &Stage) -> Result<()> {
    let site = Site::start(stage)?;
    let (cluster, wagtail) = (&site.cluster, Application::wagtail(&site.directory)?);
    cluster.node(1)?.exec(SYNCHRONOUS)?;
    let balancer = Proxy::round_robin(vec![site.port(1)?, site.port(2)?])?;
    let dsn = format!(
        "host=127.0.0.1 port={} dbname={} user={OWNER} password={PASSWORD}",
        balancer.port, cluster.database
    );
    wagtail.migrate(&dsn)?;
    cluster.on_all(|node| node.eventually(CURRENT, "t"))?;
    // Only one publishes, because two deadlock on the search index, on one server too.
    on_both(|user| wagtail.visit(&dsn, ["passwords", "pages"][user - 1]))?;
    cluster.expect_all(
        "SELECT count(*) FROM wagtailcore_page WHERE live AND title LIKE 'Edited %'",
        "5",
    )?;
    cluster.expect_all("SELECT moves > 5 FROM ha.status_write_sets", "t")?;
    ensure_no_trouble(&site)
}

//! Failure story: a site takes over while the first is only cut off and still reaches the repository. The first expires
//! the backups that the second needs, or a restore follows its abandoned timeline.

use anyhow::{Result, ensure};

use super::fixture::{Backed, DIRECTORY};
use crate::harness::node::Node;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::failover::sites::Sites;
use crate::scenarios::failover::sites::takeover::{force, layout};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "sites_archive",
    "the site that a takeover has left behind expires backups, or spoils a restore",
    archive,
)
.needs(&[Need::Root])
.full_only()];

/// Writes a row, and waits until this server has archived it.
fn archive_row(node: &Node) -> Result<()> {
    node.exec("INSERT INTO t DEFAULT VALUES")?;
    let last = node.text("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
    node.eventually(
        &format!("SELECT archived_through >= '{last}' FROM ha.status_archive"),
        "t",
    )
}

fn archive(stage: &Stage) -> Result<()> {
    let sites = Sites::start_with(stage, layout(1, 1), |plan| plan.with("archive_mode", "on"))?;
    let (old, new) = (sites.node("e1")?, sites.node("w1")?);
    let test = Backed::around(sites.cluster.clone(), DIRECTORY)?;
    old.exec("CREATE TABLE t (id serial)")?;
    // The west is not ready while only the east would archive.
    let set_command = |command: &str| {
        old.configure(&[("archive_command", command)])?;
        old.exec("SELECT pg_reload_conf()")
    };
    let readiness = "SELECT ready, reason ~ 'would archive WAL' FROM ha.status_regions WHERE region = 'west'";
    set_command("false")?;
    old.eventually(readiness, "f | t")?;
    let finding =
        "SELECT ok, found ~ '^not ready' FROM ha.doctor() WHERE check_name = 'region \"west\": readiness'";
    old.eventually(finding, "f | t")?;
    set_command("")?;
    test.configure("NULL, retention => '1 s'")?;
    test.backup()?;
    old.eventually(finding, "t | f")?;
    old.expect("SELECT node_name FROM ha.backups", "e1")?;
    archive_row(old)?;
    new.eventually("SELECT count(*) FROM t", "1")?;
    sites.cut();
    archive_row(old)?;
    force(new)?;
    for _ in 0..4 {
        archive_row(new)?;
    }

    // By its own retention, the first backup would be of no use after more. It is the only one that leads to the west.
    archive_row(old)?;
    ensure!(
        test.backup().is_err(),
        "the site that was left behind has taken a backup"
    );
    let refused =
        "SELECT count(*) > 0 FROM ha.doctor() WHERE NOT ok AND found LIKE '%a forced promotion has started%'";
    old.eventually(refused, "t")?;
    test.expect_rows(&[], 5)?;
    test.expect_rows(&["--target-timeline", "1"], 3)?;

    sites.heal();
    old.eventually("SELECT count(*) > 0 FROM ha.lost_commits", "t")?;
    old.exec("SELECT ha.rejoin(discard => true)")?;
    sites.wait_steady()?;
    archive_row(new)?;
    test.expect("SELECT last_error IS NULL, gaps FROM ha.status_archive", "t | 0")?;
    test.verify("1")?;
    // The new generation expires what it no longer needs.
    test.backup()?;
    test.backup()?;
    test.expect(
        "SELECT state FROM ha.backups ORDER BY finished_at LIMIT 1",
        "expired",
    )?;
    test.expect_rows(&[], 6)
}

//! Failure story: both standbys of a group stall, and under the default settings the primary goes on to acknowledge commits
//! that only its own disk has.

use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::Signal;

use super::edited_settings::WaitingCommit;
use crate::harness::node::Node;
use crate::harness::{group, process, wait};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_lone_commits",
    "by default a primary whose two standbys stall commits alone, or one that was promoted by force cannot",
    run,
)
.full_only()];

const SETTING: &str = "SELECT value FROM ha.config WHERE option = 'sync_strict'";

fn signal_receivers(standbys: &[Node], signal: Signal) -> Result<()> {
    for standby in standbys {
        let receiver = standby.text("SELECT pid FROM pg_stat_wal_receiver")?;
        process::signal(receiver.parse()?, signal);
    }
    Ok(())
}

fn run(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (primary, standbys) = (cluster.node(1)?, &cluster.nodes[1..]);
    signal_receivers(standbys, Signal::SIGSTOP)?;
    let commit = WaitingCommit::start(primary, "INSERT INTO acknowledged VALUES (1)")?;
    wait::holds("the commit waits", Duration::from_secs(14), || {
        primary.expect("SELECT count(*) FROM acknowledged", "0")
    })?;
    commit.keeps_waiting()?;
    let finding =
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND found LIKE '%commits stop%sync_strict is auto%'";
    primary.expect(finding, "1")?;
    primary.expect(SETTING, "auto")?;

    primary.exec("SELECT ha.config_set('sync_strict', 'off')")?;
    primary.eventually("SELECT count(*) FROM acknowledged", "1")?;
    signal_receivers(standbys, Signal::SIGCONT)?;
    for value in ["on", "auto", "on", "off", "auto"] {
        primary.exec(&format!("SELECT ha.config_set('sync_strict', '{value}')"))?;
        primary.expect(SETTING, value)?;
    }

    group::wait_complete(&cluster)?;
    standbys.iter().try_for_each(Node::kill_server)?;
    primary.eventually("SELECT ha.promote('n1', force => true) IS NOT NULL", "t")?;
    // The server restarts, before the write or after it.
    primary.eventually("INSERT INTO acknowledged VALUES (2) RETURNING 1", "1")?;
    primary.eventually(SETTING, "auto")
}

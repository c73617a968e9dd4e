//! Guards against a history of SERIALIZABLE transactions on several groups that no serial order explains.

use anyhow::Result;

use super::support::{TROUBLE, strict};
use crate::harness::cluster::Plan;
use crate::runner::scenario::{Scenario, Stage};
use crate::workload::list_append::{self, ListAppend};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "strict_list_append",
    "SERIALIZABLE transactions of three groups form a dependency cycle",
    run,
)
.weight(2)];

fn run(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(3), list_append::SCHEMA)?;
    let mut clients = ListAppend::default();
    for node in cluster.nodes.iter().chain(&cluster.nodes) {
        clients.add_client(stage.random(0..u64::MAX), &[node], |node| node.port)?;
    }
    for _ in 0..stage.repetitions(10, 500) {
        clients.wait_writing()?;
    }
    clients.check_without_faults(stage, &cluster.nodes.iter().collect::<Vec<_>>())?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

//! Failure story: the command does not find the coordinator from a shard group, or does not hand its request on.

use anyhow::{Result, ensure};

use super::stand_in::Groups;
use crate::harness::subcommands::perform;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "shard_commands",
    "a rebalance or a restore point that is asked of a shard group does not reach the coordinator",
    commands,
)
.needs(&[Need::Compiler])];

/// Its job has ended at once, and has the transfer mode as its only task.
const REBALANCER: &str = "
    CREATE FUNCTION pg_catalog.citus_rebalance_start(drain_only boolean, shard_transfer_mode text) RETURNS bigint
    LANGUAGE sql AS $$
        INSERT INTO pg_dist_background_task VALUES (1, 'done', shard_transfer_mode, 0);
        INSERT INTO pg_dist_background_job VALUES (1, 'finished', 'rebalance', now(), now()) RETURNING job_id
    $$";

fn commands(stage: &Stage) -> Result<()> {
    let all = Groups::start(stage, &[1..=1, 2..=2], |plan| plan)?;
    all.shard(2)?;
    let coordinator = all.cluster.node(1)?;
    let shard = all.cluster.node(2)?;
    coordinator.exec(REBALANCER)?;
    for (words, wanted) in [
        (
            &["shard", "rebalance", "--block-writes"][..],
            "The shards are balanced.",
        ),
        (&["restore-point", "first"], "is in the WAL of all groups"),
    ] {
        let mut command = shard.client("pg_ha");
        let said = perform(command.args(words).args(["-d", &shard.database]))?;
        ensure!(said.contains(wanted), "{words:?} has printed {said}");
    }
    coordinator.expect("SELECT command FROM pg_dist_background_task", "block_writes")
}

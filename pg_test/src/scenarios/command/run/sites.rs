//! Containers on two sites, each with a list of peers of its own.

use std::fs;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::containers::{Containers, host};
use crate::runner::scenario::Stage;

/// The working members, with a star for each vote.
const MEMBERS: &str = "SELECT string_agg(node_name || CASE WHEN votes THEN '*' ELSE '' END, ' ' ORDER BY node_name) \
                         FROM ha.status WHERE state IN ('running', 'streaming')";

pub(super) fn second_site(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let (east, west) = ([1, 2], [4, 5]);
        let contact = format!("{}:{port},{}:{port}", host(3), host(2), port = all.port);
        let scope = ("PG_HA_FAILOVER_SCOPE", "region");
        let in_east = [("PG_HA_REGION", "east"), scope];
        let in_west = [("PG_HA_REGION", "west"), ("PG_HA_STANDBY_OF", &contact), scope];
        all.write_script("1.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        all.start(&east, &east, &in_east)?;
        all.await_ready(&east)?;
        all.await_value(
            1,
            "SELECT value FROM ha.config WHERE option = 'failover_scope'",
            "region",
        )?;
        all.start(&west, &west, &in_west)?;
        all.await_ready(&west)?;
        all.await_value(5, MEMBERS, "n1* n2* n4 n5")?;
        all.await_log(5, "take a base backup of \"n4\"")?;

        for peers in [east, west] {
            let said = trimmed_output(all.command(9, &peers)?.arg("--prune"))?;
            ensure!(said.contains("those of other sites"), "{said}");
        }
        ensure!(
            !all.log(4).contains("is not in PG_HA_PEERS"),
            "it misses the other site's members"
        );

        // The first site now has no primary among its peers, and must still take a member with an empty volume.
        all.exec(4, &["switchover", "n4"])?;
        all.await_value(5, MEMBERS, "n1 n2 n4* n5*")?;
        all.stop(&[1])?;
        fs::remove_dir_all(all.volume(1))?;
        all.start(&[1], &east, &in_east)?;
        all.await_ready(&[1])?;
        all.await_local(1, "SELECT id FROM orders", "1")?;

        let leaving = format!("--leaving={}", host(2));
        trimmed_output(all.command(9, &[1])?.args(["--prune", &leaving]))?;
        all.await_value(5, MEMBERS, "n1 n4* n5*")
    })
}

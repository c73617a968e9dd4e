//! Containers on two sites, each with a list of peers of its own.

use std::fs;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::containers::{Containers, host};
use crate::runner::scenario::Stage;
use crate::scenarios::command::operator::refused;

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

/// The first site names no other, and loses its only volume.
pub(super) fn lost_first_site(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let scope = ("PG_HA_FAILOVER_SCOPE", "region");
        let in_east = [("PG_HA_REGION", "east")];
        let [east, west] = [1, 4].map(|number| format!("{}:{}", host(number), all.port));
        all.write_script("1.sql", "CREATE TABLE orders AS SELECT 1 AS id")?;
        all.start(&[1], &[1], &in_east)?;
        all.await_ready(&[1])?;
        let in_west = [("PG_HA_REGION", "west"), ("PG_HA_STANDBY_OF", &east), scope];
        all.start(&[4], &[4], &in_west)?;
        all.await_ready(&[4])?;
        all.await_value(1, MEMBERS, "n1* n4")?;
        all.sql(1, "INSERT INTO orders VALUES (2)")?;
        all.await_local(4, "SELECT sum(id) FROM orders", "3")?;

        all.kill(1)?;
        fs::remove_dir_all(all.volume(1))?;
        all.start(&[1], &[1], &in_east)?;
        all.await_log(1, "a running group has this member")?;
        all.await_log(1, &west)?;
        all.kill(1)?;

        // It remembers that when the link is down.
        all.stop(&[4])?;
        refused(all.command(1, &[1])?.envs(in_east), 1, "PG_HA_STANDBY_OF")?;
        ensure!(!all.volume(1).join("data").exists(), "n1 has data of its own");

        all.start(&[4], &[4], &in_west)?;
        let force = "SELECT ha.promote('n4', force => true) IS NOT NULL";
        all.user.wait_for_value(&all.dsn(4, all.port), force, "t")?;
        all.start(&[1], &[1], &[in_east[0], ("PG_HA_STANDBY_OF", &west)])?;
        all.await_ready(&[1])?;
        all.await_local(1, "SELECT sum(id) FROM orders", "3")
    })
}

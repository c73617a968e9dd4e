//! Volumes that turn up at other addresses, as after a restore of snapshots into another namespace.

use std::fs;

use anyhow::{Result, ensure};

use super::super::operator::refused;
use super::containers::{Containers, host};
use super::{BACKED_UP, MEMBERS};
use crate::harness::install::private_copy;
use crate::runner::scenario::Stage;

const ORDERS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM orders";
const DETACH: (&str, &str) = ("PG_HA_DETACH", "true");
const WITNESS: (&str, &str) = ("PG_HA_ROLE", "witness");

pub(super) fn beside_the_original(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let (originals, copies) = ([1, 2, 3], [5, 6, 7]);
        let (archive, cluster) = (all.path("archive"), format!("{}:{}", host(2), all.port));
        let (backups, join) = (
            ("PG_HA_BACKUP_TO", archive.as_str()),
            ("PG_HA_JOIN", cluster.as_str()),
        );
        all.write_script(
            "1.sql",
            "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)",
        )?;
        all.start(&originals, &originals, &[backups])?;
        all.await_ready(&originals)?;
        all.await_value(1, BACKED_UP, "t")?;
        all.start(&[4], &[4], &[join, ("PG_HA_CONSISTENCY", "eventual")])?;
        all.await_ready(&[4])?;

        // The first peer's volume lacks a commit, and the others are as after a crash.
        all.stop(&[1])?;
        all.sql(2, "INSERT INTO orders VALUES (2)")?;
        all.await_value(4, ORDERS, "1 2")?;
        // An applier commits without a flush, and a detached copy cannot get the row again.
        all.sql(4, "CHECKPOINT")?;
        for number in [2, 3, 4] {
            all.kill(number)?;
        }
        for number in [1, 2, 3, 4] {
            all.copy_volume(number, number + 4)?;
        }
        all.start(&[2, 3], &originals, &[backups])?;
        all.start(&[4], &[4], &[join])?;
        all.await_ready(&[2, 3, 4])?;

        let name = |copy: u8| format!("n{}", copy - 4);
        for copy in copies {
            refused(
                all.command(copy, &copies)?.env("PG_HA_NAME", name(copy)),
                1,
                "PG_HA_DETACH=true",
            )?;
        }
        for (peers, wanted) in [
            ([1, 2, 3], "not among its peers"),
            ([5, 2, 3], "its peers are not copies"),
        ] {
            refused(
                all.command(5, &peers)?.envs([("PG_HA_NAME", "n1"), DETACH]),
                1,
                wanted,
            )?;
        }
        let start =
            |copy, backups| all.start(&[copy], &copies, &[("PG_HA_NAME", &name(copy)), DETACH, backups]);
        start(5, backups)?;
        all.await_log(5, "only when all peers answer")?;
        start(6, backups)?;
        start(7, backups)?;
        all.await_ready(&copies)?;
        // The region's copy gets another name too, and keeps the variable that leads to the original.
        all.start(&[8], &[8], &[DETACH, join])?;
        all.await_ready(&[8])?;

        for (number, id) in [(5, 5), (8, 8), (2, 3), (4, 4)] {
            all.sql(number, &format!("INSERT INTO orders VALUES ({id})"))?;
        }
        for (number, rows) in [
            (2, "1 2 3 4"),
            (4, "1 2 3 4"),
            (5, "1 2 5"),
            (6, "1 2 5"),
            (8, "1 2 8"),
        ] {
            all.await_local(number, ORDERS, rows)?;
        }
        all.await_value(5, MEMBERS, "n1 n2 n3")?;
        all.await_value(8, "SELECT string_agg(node_name, ' ') FROM ha.nodes", "n8")?;
        all.await_value(
            5,
            "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'",
            "0",
        )?;
        let refusal = "SELECT count(*) FROM ha.doctor() WHERE check_name = 'container: PG_HA_BACKUP_TO' \
                        AND found LIKE '%another group with a copy%'";
        all.await_value(5, refusal, "1")?;
        all.await_value(5, "SELECT current_setting('archive_command') ^@ 'true #'", "t")?;
        all.stop(&[8])?;

        // The variable may stay.
        all.stop(&copies)?;
        let own = all.path("archive of the copy");
        for copy in copies {
            fs::write(all.log_file(copy), "")?;
            start(copy, ("PG_HA_BACKUP_TO", &own))?;
        }
        all.await_ready(&copies)?;
        all.await_value(5, BACKED_UP, "t")?;
        ensure!(
            copies.iter().all(|copy| !all.log(*copy).contains("detach")),
            "it was detached again"
        );

        all.start(&[1], &originals, &[backups, DETACH])?;
        all.await_log(1, "PG_HA_DETACH has no effect")?;
        all.await_local(1, ORDERS, "1 2 3 4")
    })
}

pub(super) fn of_an_earlier_release(stage: &Stage) -> Result<()> {
    Containers::with(stage, |all| {
        let start = |peers: [u8; 3], variables: &[(&str, &str)]| {
            all.start(&peers[..2], &peers, variables)?;
            all.start(&peers[2..], &peers, &[variables, &[WITNESS]].concat())?;
            all.await_ready(&peers)
        };
        let old = stage.install.scratch_copy("command_run_old_volume")?;
        old.replace_extension(&private_copy::release_files("0.3.0")?)?;
        let new = all.program.replace(old.bin.join("pg_ha").display().to_string());
        all.write_script(
            "1.sql",
            "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)",
        )?;
        start([1, 2, 3], &[("PG_HA_BINDIR", &old.bin.to_string_lossy())])?;
        all.stop(&[1, 2, 3])?;
        all.program.replace(new);

        for number in [1, 2, 3] {
            all.copy_volume(number, number + 4)?;
            let mut copy = all.command(number + 4, &[5, 6, 7])?;
            refused(copy.env("PG_HA_NAME", format!("n{number}")), 1, "moved or copied")?;
        }
        start([1, 2, 3], &[])?;
        all.sql(1, "INSERT INTO orders VALUES (2)")?;
        all.await_findings(1, "")?;
        start([5, 6, 7], &[DETACH])?;
        all.await_value(5, MEMBERS, "n5 n6 n7")?;
        all.await_local(6, ORDERS, "1")
    })
}

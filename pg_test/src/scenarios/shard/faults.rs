//! Failure story: a group loses its primary, and the cluster loses half of a transfer, keeps rows locked by a prepared
//! transaction, or keeps sending clients to the former primary.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::bank::Transfers;
use super::site::{LEASE, Site};
use super::{REAL_CITUS, restore};
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "shard_frozen_primary",
        "clients or DDL wait for ever for a shard group's frozen primary",
        |stage| Site::run(stage, "c1 a1 a2 aw b1", |site| frozen_primary(stage, site)),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
    Scenario::new(
        "shard_faults",
        "kills, freezes and partitions of primaries lose a transfer or half of one, or leave one prepared",
        |stage| {
            let hosts = "c1 c2 c3 a1 a2 a3 b1 b2 bw d1 rc ra rb rd";
            Site::run(stage, hosts, |site| faults(stage, site))
        },
    )
    .needs(REAL_CITUS)
    .weight(4)
    .full_only(),
    Scenario::new(
        "shard_switchovers",
        "a switchover or restart of a group gives the coordinator's clients an error",
        |stage| Site::run(stage, "c1 c2 cw a1 a2 aw b1", |site| switchovers(stage, site)),
    )
    .needs(REAL_CITUS)
    .weight(2)
    .full_only(),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Freeze,
    Partition,
}

/// A group delays its further changes of primary.
const UNDAMPED_ROUNDS: usize = 3;

fn faults(stage: &Stage, site: &Site<'_>) -> Result<()> {
    site.take_backups();
    site.set_up("cab")?;
    let transfers = Transfers::start(site, 6)?;
    let mut gaps: BTreeMap<(Fault, &str), Vec<u128>> = BTreeMap::new();
    let mut longest = 0;
    for round in 0..stage.repetitions(10, 20) {
        for (turn, group) in "abc".chars().enumerate() {
            let fault = [Fault::Kill, Fault::Freeze, Fault::Partition][(round + turn) % 3];
            let old = site.primary(group)?;
            wait::let_run(Duration::from_millis(stage.random(0..1000)))?;
            transfers.take_longest_gap();
            let gap = (|| {
                match fault {
                    Fault::Kill => old.kill()?,
                    Fault::Freeze => old.freeze()?,
                    Fault::Partition => site.network.isolate(old.number)?,
                }
                site.successor(old)?;
                match group {
                    'c' => transfers.await_most()?,
                    _ => transfers.await_all()?,
                }
                let gap = transfers.take_longest_gap();
                match fault {
                    Fault::Kill => old.start()?,
                    Fault::Freeze => old.thaw()?,
                    Fault::Partition => site.network.heal()?,
                }
                site.await_complete(group)?;
                transfers.await_all().map(|()| gap)
            })()
            .map_err(|error| error.context(format!("in round {round}, {fault:?} of {}", old.name)))?;
            longest = longest.max(gap);
            if round < UNDAMPED_ROUNDS {
                let role = if group == 'c' { "coordinator" } else { "shard" };
                gaps.entry((fault, role)).or_default().push(gap);
            }
        }
    }
    stage.measured(format!("with a lease of {LEASE}:"));
    for ((fault, role), gaps) in gaps {
        stage.measured(format!(
            "write gap, {fault:?} of a {role} group's primary: {gaps:?} ms"
        ));
    }
    stage.measured(format!("longest write gap, with damped failovers: {longest} ms"));

    site.set_up("d")?;
    site.primary('c')?.run(&["shard", "rebalance"])?;
    ensure!(site.shards('d', "accounts")? > 0, "the new group has no shard");
    stage.measured(restore::beside_live(site, &transfers, "cabd")?);
    stage.measured(transfers.finish(site, "cabd")?);
    Ok(())
}

fn frozen_primary(stage: &Stage, site: &Site<'_>) -> Result<()> {
    site.set_up("cab")?;
    let transfers = Transfers::start(site, 4)?;
    let old = site.primary('a')?;
    transfers.take_longest_gap();
    old.freeze()?;
    let new = site.successor(old)?;
    transfers.await_all()?;
    stage.measured(format!(
        "write gap with a lease of {LEASE}: {} ms",
        transfers.take_longest_gap()
    ));
    let coordinator = site.primary('c')?;
    let mut owner = site.owner(coordinator)?.session()?;
    for statement in [
        "SET statement_timeout = '60s'",
        "ALTER TABLE accounts ADD note text",
        "CREATE INDEX ON legs (transfer)",
        "CREATE TABLE later (id int PRIMARY KEY)",
        "SELECT create_distributed_table('later', 'id', shard_count => 2)",
        "INSERT INTO later SELECT generate_series(1, 20)",
    ] {
        owner.exec(statement)?;
    }
    // Every group has the DDL and the new address.
    for host in [coordinator, new, site.primary('b')?] {
        host.eventually("SELECT count(note) FROM accounts", "0")?;
        host.eventually("SELECT count(*) FROM later", "20")?;
    }
    transfers.await_all()?;
    stage.measured(transfers.finish(site, "cab")?);
    Ok(())
}

/// Without its witness, a group's primary would lose its majority while the standby restarts.
fn switchovers(stage: &Stage, site: &Site<'_>) -> Result<()> {
    site.set_up("cab")?;
    let transfers = Transfers::start(site, 4)?;
    let steps: [(&str, &[&str]); 8] = [
        ("a1", &["switchover", "a2"]),
        ("c1", &["switchover", "c2"]),
        // Through the coordinator, for a member of another group.
        ("c2", &["switchover", "a1"]),
        ("c2", &["switchover", "c1"]),
        ("a1", &["restart", "a1"]),
        ("b1", &["restart", "b1"]),
        ("c1", &["restart", "c1"]),
        ("c1", &["restart"]),
    ];
    for (host, words) in steps {
        let started = "SELECT backend_start FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        let node = site.host(words.get(1).unwrap_or(&host))?;
        let before = node.sql(started)?;
        transfers.take_longest_gap();
        site.host(host)?.run(words)?;
        let what = format!("pg_ha {}", words.join(" "));
        transfers.undisturbed_by(&what)?;
        node.expect("SELECT pg_is_in_recovery()", "f")?;
        ensure!(
            words[0] != "restart" || node.sql(started)? != before,
            "{what} has not restarted {}",
            node.name
        );
        stage.measured(format!("pause in {what}: {} ms", transfers.take_longest_gap()));
        "ca".chars().try_for_each(|group| site.await_complete(group))?;
    }
    transfers.undisturbed_by("the last restart")?;
    stage.measured(transfers.finish(site, "cab")?);
    Ok(())
}

//! Failure story: a member disappears with its machine or cable, and its connections stay open. Commits wait for it
//! until a timeout of minutes, although the other members are a majority.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::faults::Direction;
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_silent_standby",
    "the cable between the two data members is cut, both reach the witness, and all writes block",
    run,
)
.needs(&[Need::Root])
.full_only()];

/// Enough for a lease to expire, a leader election, and a change of the sync set.
const LONGEST: Duration = Duration::from_secs(15);

/// Two members with data, and a witness.
fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    let plan = group::plan(3)
        .in_namespaces()
        .with("wal_sender_timeout", "60s")
        .node(3, |spec| {
            spec.later = false;
            spec.settings.retain(|(name, _)| name != "ha.node_name");
        });
    let cluster = group::bootstrap(stage, plan)?;
    let (one, two, witness) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    group::join(&cluster, two)?;
    witness.on("postgres").exec("CREATE EXTENSION pg_ha")?;
    let create = format!(
        "SELECT ha.witness_create('w', {})",
        literal(&witness.on("postgres").dsn())
    );
    one.exec(&create)?;
    wait_whole(&cluster)?;
    Ok(cluster)
}

fn wait_whole(cluster: &Cluster) -> Result<()> {
    wait::until("commits wait for n2, and the witness votes", TIMEOUT, || {
        let seen = sql::show(
            &cluster
                .node(1)?
                .rows("SELECT node_name, role, state, sync_state FROM ha.status ORDER BY 1")?,
        );
        let votes = cluster
            .node(1)?
            .number("SELECT count(*) FROM ha.events WHERE message LIKE 'node \"w\" is now a voter%'")?;
        // As the server itself sees it.
        let waits = cluster
            .node(1)?
            .on("postgres")
            .number("SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')")?;
        let streams = seen.contains("n2 | standby | streaming");
        Ok(Probe::when(streams && waits == 1 && votes > 0, seen))
    })
}

fn run(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let (one, network) = (cluster.node(1)?, cluster.network()?);
    let mut id = 0;
    for what in ["the cable between n1 and n2", "n2"] {
        for _ in 0..stage.repetitions(1, 10) {
            match what {
                "n2" => network.isolate(2)?,
                _ => network.cut(1, 2, Direction::BothWays)?,
            }
            let since = Instant::now();
            id += 1;
            one.exec(&format!("INSERT INTO acknowledged VALUES ({id})"))?;
            let waited = since.elapsed();
            stage.measured(format!("a commit without {what}: {} ms", waited.as_millis()));
            ensure!(
                waited < LONGEST,
                "without {what} a commit took {} s",
                waited.as_secs()
            );
            network.heal()?;
            wait_whole(&cluster)?;
        }
    }
    wait::until("n2 has all rows", TIMEOUT, || {
        let rows = cluster.node(2)?.number("SELECT count(*) FROM acknowledged")?;
        Ok(Probe::when(rows == id, format!("{rows} of {id}")))
    })
}

//! Failure story: a quarantined change has also arrived with a table copy, or was expected from a copy that was
//! cancelled. A retry reports success, and the change is lost or applied twice.

use anyhow::Result;

use super::basic::{NAME, RETRY_ALL, accept_large, prepare, refuse_large};
use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "quarantine_two_retries",
        "two people retry at once, one of them finds failures that are none, and the server hangs",
        two_retries,
    )
    .full_only(),
    Scenario::new(
        "quarantine_copy",
        "a retry throws a change away for a copy that never comes, or applies what a copy has brought",
        copy,
    ),
    Scenario::new(
        "quarantine_copied_from",
        "a table is copied from a node that has quarantined changes of it, and the copy lacks them \
         permanently",
        copied_from,
    )
    .full_only(),
];

fn copy(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("ha.retry_max", "1s"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let write = |id: i32| {
        one.exec(&format!(
            "BEGIN; INSERT INTO t VALUES ({id}, 200); INSERT INTO keyless VALUES ({id}, 'row'); COMMIT"
        ))?;
        cluster.sync(1, 2)
    };
    let resync = |table: &str| two.exec(&format!("SELECT ha.sub_resync_table('{NAME}', '{table}')"));
    refuse_large(two)?;
    write(1)?;
    // It fails of the same row, and stays due.
    resync("t")?;
    two.expect(
        "SELECT ok, message LIKE '%table \"public.t\" is waiting to be copied%' FROM ha.exception_retry()",
        "f | t",
    )?;
    two.expect("SELECT count(*) FROM ha.exceptions WHERE state = 'pending'", "2")?;
    two.exec(&format!("SELECT ha.sub_cancel_copy('{NAME}', 't')"))?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 1")?;
    compare::identical(&cluster, &["t", "keyless"])?;
    // A change that a copy has delivered is not applied again.
    refuse_large(two)?;
    write(2)?;
    accept_large(two)?;
    resync("t")?;
    resync("keyless")?;
    let waiting = format!("SELECT ha.sub_wait_for_sync('{NAME}', '60 s')");
    two.expect(&waiting, "t")?;
    two.expect(RETRY_ALL, "t | 1")?;
    compare::identical(&cluster, &["t", "keyless"])
}

fn copied_from(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(3).with("ha.retry_max", "1s"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    refuse_large(one)?;
    three.exec(
        "BEGIN; INSERT INTO t VALUES (1, 200); INSERT INTO keyless VALUES (1, 'row'); COMMIT;
         INSERT INTO other VALUES (1)",
    )?;
    cluster.sync(3, 1)?;
    cluster.sync(3, 2)?;
    for table in ["t", "keyless", "other"] {
        two.exec(&format!("SELECT ha.sub_resync_table('{NAME}', '{table}')"))?;
    }
    // The one of which nothing waits there is copied; of the others it is said what to do.
    two.eventually(
        "SELECT relname, status, last_error LIKE '%node \"n3\"%ha.exception_retry()%' FROM ha.copied_tables ORDER BY 1",
        "keyless | failed | t\nother | replicating | NULL\nt | failed | t",
    )?;
    two.expect(
        "SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM keyless), (SELECT count(*) FROM other)",
        "1 | 1 | 1",
    )?;
    accept_large(one)?;
    one.expect(RETRY_ALL, "t | 1")?;
    let waiting = format!("SELECT ha.sub_wait_for_sync('{NAME}', '60 s')");
    two.expect(&waiting, "t")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t", "keyless", "other"])
}

fn two_retries(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    refuse_large(two)?;
    for id in 0..20 {
        one.exec(&format!("INSERT INTO t VALUES ({id}, 200)"))?;
    }
    cluster.sync(1, 2)?;
    accept_large(two)?;
    std::thread::scope(|scope| {
        let people: Vec<_> = (0..3)
            .map(|_| scope.spawn(|| two.rows("SELECT * FROM ha.exception_retry() WHERE NOT ok")))
            .collect();
        for person in people {
            let failed = person
                .join()
                .map_err(|_| anyhow::anyhow!("a thread of the harness panicked"))??;
            anyhow::ensure!(
                failed.is_empty(),
                "retries failed: {}",
                crate::harness::sql::show(&failed)
            );
        }
        Ok(())
    })?;
    two.on("postgres").exec("CHECKPOINT")?;
    compare::identical(&cluster, &["t"])
}

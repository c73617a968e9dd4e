//! Failure story: a quarantined change is retried as a different change, because the messages that preceded it were not
//! stored, or because only part of its transaction had arrived when it failed.

use anyhow::Result;

use super::basic::{NAME, RETRY_ALL, accept_large, each, prepare, refuse_large};
use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "quarantine_counters",
        "a counter's difference is lost with its quarantine, or counts for another row",
        counters,
    )
    .full_only(),
    Scenario::new(
        "quarantine_frames",
        "a streamed transaction is quarantined only in part, or stops the stream for ever",
        frames,
    )
    .full_only(),
];

fn counters(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("SELECT ha.column_set_merge('t', 'v', 'delta')")?;
    one.exec("INSERT INTO t VALUES (1, 10, 'a'), (2, 100, 'b')")?;
    cluster.sync(1, 2)?;
    let waits = "SELECT count(*) FROM ha.exceptions WHERE state = 'pending'";
    for (behaviour, waiting, other) in [
        ("quarantine_transaction", "3", "1100 b"),
        ("quarantine_row", "2", "2100 d"),
    ] {
        each(
            two,
            &[
                &format!("ALTER SYSTEM SET ha.exception_behaviour = '{behaviour}'"),
                "SELECT pg_reload_conf()",
                "UPDATE t SET v = v + 1000 WHERE id = 2",
                "ALTER TABLE t ADD CONSTRAINT calm CHECK (big <> 'bad') NOT VALID",
            ],
        )?;
        cluster.sync(2, 1)?;
        one.exec("UPDATE t SET v = v + 5, big = 'bad' WHERE id = 1")?;
        two.eventually(waits, "1")?;
        // The first row waits, the other one changes in the same transaction, and its counter does not.
        one.exec(
            "BEGIN; UPDATE t SET v = v + 7, big = 'good' WHERE id = 1; UPDATE t SET big = chr(ascii(big) + 1) WHERE id = 2; COMMIT",
        )?;
        cluster.sync(1, 2)?;
        two.eventually(waits, waiting)?;
        two.expect("SELECT v || ' ' || big FROM t WHERE id = 2", other)?;
        // Counted here while the others wait.
        two.exec("UPDATE t SET v = v + 30 WHERE id = 1")?;
        two.exec("ALTER TABLE t DROP CONSTRAINT calm")?;
        two.expect(RETRY_ALL, "t | 2")?;
        cluster.sync(2, 1)?;
        compare::identical(&cluster, &["t"])?;
    }
    two.expect("SELECT id, v FROM t ORDER BY id", "1 | 94\n2 | 2100")
}

fn frames(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let rows = |first: i32| {
        format!(
            "INSERT INTO t SELECT g, 1, repeat('x', 500) || g FROM generate_series({first}, {first} + 999) g"
        )
    };
    // The failing change is in the first of several chunks.
    refuse_large(two)?;
    one.exec(&format!(
        "BEGIN; INSERT INTO t VALUES (1, 500, 'first'); {}; UPDATE t SET v = 2 WHERE id = 1; COMMIT",
        rows(1000)
    ))?;
    one.exec("INSERT INTO other VALUES (1)")?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM other), (SELECT count(*) FROM ha.exceptions WHERE state = 'pending')",
        "0 | 1 | 1002",
    )?;
    accept_large(two)?;
    two.expect(RETRY_ALL, "t | 1")?;
    compare::identical(&cluster, &["t"])?;
    // And in a later one.
    two.exec("ALTER TABLE t ADD CONSTRAINT calm CHECK (big <> 'bad') NOT VALID")?;
    one.exec(&format!(
        "BEGIN; {}; INSERT INTO t VALUES (3, 1, 'bad'); COMMIT",
        rows(5000)
    ))?;
    one.exec("INSERT INTO other VALUES (2)")?;
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT (SELECT count(*) FROM t WHERE id >= 5000), (SELECT count(*) FROM other),
                (SELECT count(*) FROM ha.exceptions WHERE state = 'pending'),
                (SELECT sqlstate FROM ha.exceptions WHERE state = 'pending' AND sqlstate IS NOT NULL)",
        "0 | 2 | 1001 | 23514",
    )?;
    cluster.wait_status(two, NAME, "replicating")?;
    two.exec("ALTER TABLE t DROP CONSTRAINT calm")?;
    two.expect(RETRY_ALL, "t | 1")?;
    cluster.sync(2, 1)?;
    compare::identical(&cluster, &["t"])
}

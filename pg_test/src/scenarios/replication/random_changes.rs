//! Failure story: every feature works by itself, but not in combination: after a day of ordinary work on tables of all
//! shapes and types, some row differs, and the time of the divergence is unknown.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::workload::random_schema::{self, Numbers, SETS, Table, Writer};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "random_changes_one_way",
        "random changes and ALTERs of tables of every shape and type leave some row different on the \
         subscriber",
        one_way,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "random_changes_three_nodes",
        "random changes on three nodes at once leave some row different on one of them, or run in circles",
        three_nodes,
    )
    .weight(2)
    .full_only(),
];

/// Small enough that ordinary transactions use every decoding mode.
const LITTLE_MEMORY: &str = "64kB";

/// An ALTER while changes stream.
struct Alteration {
    /// On the subscriber, before anything else.
    before: &'static str,
    there: &'static str,
    /// Run on the subscriber, once all changes before `there` are applied.
    after: &'static str,
    /// Run while no writes are active or in transit: an ALTER that rewrites a table makes all its rows new local
    /// versions, and an older remote change loses against them.
    at_rest: bool,
}

const ALTERATIONS: &[Alteration] = &[
    Alteration {
        before: "ALTER TABLE plain ADD added int DEFAULT 4, ADD more text",
        there: "ALTER TABLE plain ADD added int DEFAULT 4, ADD more text",
        after: "",
        at_rest: false,
    },
    Alteration {
        before: "ALTER TABLE counters ALTER n TYPE bigint; CREATE INDEX later ON counters (n)",
        there: "ALTER TABLE counters ALTER n TYPE bigint",
        after: "REINDEX TABLE counters",
        at_rest: true,
    },
    Alteration {
        before: "",
        there: "BEGIN; ALTER TABLE by_range DETACH PARTITION by_range_high;
                ALTER TABLE by_range ATTACH PARTITION by_range_high FOR VALUES FROM (300) TO (MAXVALUE); COMMIT",
        after: "",
        at_rest: false,
    },
    Alteration {
        before: "",
        there: "ALTER TABLE toasty REPLICA IDENTITY FULL; ALTER TABLE whole_keyed REPLICA IDENTITY DEFAULT",
        after: "VACUUM FULL toasty",
        at_rest: false,
    },
    Alteration {
        before: "",
        there: "ALTER TABLE plain DROP added",
        after: "ALTER TABLE plain DROP added",
        at_rest: false,
    },
    Alteration {
        before: "",
        there: "VACUUM FULL whole_large; CLUSTER compound USING compound_pkey; REINDEX TABLE by_index",
        after: "ALTER TABLE compound ALTER n TYPE numeric",
        at_rest: true,
    },
    Alteration {
        before: "",
        there: "ALTER TABLE by_range DETACH PARTITION by_range_low",
        after: "",
        at_rest: false,
    },
    Alteration {
        before: "BEGIN; ALTER TABLE list_to_hash DETACH PARTITION list_to_hash_0; TRUNCATE witnessed;
                 ALTER TABLE list_to_hash ATTACH PARTITION list_to_hash_0 FOR VALUES WITH (MODULUS 2, REMAINDER 0); COMMIT",
        // A TRUNCATE of the parent may have truncated it on the subscriber meanwhile, where it stayed attached.
        there: "BEGIN; ALTER TABLE by_range ATTACH PARTITION by_range_low FOR VALUES FROM (MINVALUE) TO (-300);
                TRUNCATE by_range_low; COMMIT",
        after: "",
        at_rest: false,
    },
    Alteration {
        before: "",
        there: "ALTER TABLE toasty REPLICA IDENTITY DEFAULT; ALTER TABLE by_other_index REPLICA IDENTITY DEFAULT;
                ALTER TABLE churn SET (fillfactor = 60); ANALYZE",
        after: "",
        at_rest: false,
    },
];

fn one_way(stage: &Stage) -> Result<()> {
    let tables = random_schema::tables();
    let cluster = stage.cluster(Plan::nodes(2).with("logical_decoding_work_mem", LITTLE_MEMORY))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let database = cluster.database.as_str();
    random_schema::create(one, database, &tables)?;
    random_schema::create_receiving(two, database, &tables)?;
    random_schema::add(one, database, &tables)?;
    let writers: Vec<Writer> = (0..3)
        .map(|number| {
            let numbers = Numbers::of(one, number);
            Writer::start(one, database, &tables, numbers, true, stage.seed, None)
        })
        .collect();
    committed(&writers, 60)?;
    subscribe_with_copy(&cluster)?;
    for (number, alteration) in (1..).zip(ALTERATIONS) {
        committed(&writers, if stage.long { 1_000 } else { 60 })?;
        let run = |node: &crate::harness::node::Node, sql: &str| -> Result<()> {
            // One by one: VACUUM and CLUSTER want no transaction around them.
            let mut session = node.session()?;
            if sql.starts_with("BEGIN") {
                return session.exec(sql);
            }
            sql.split(';')
                .map(str::trim)
                .try_for_each(|part| session.exec(part))
        };
        let alter = || -> Result<()> {
            run(two, alteration.before)?;
            run(one, alteration.there)?;
            if !alteration.after.is_empty() {
                cluster.sync(1, 2)?;
                run(two, alteration.after)?;
            }
            Ok(())
        };
        if alteration.at_rest {
            pausing(&writers, || cluster.sync(1, 2).and_then(|()| alter()))
        } else {
            alter()
        }
        .with_context(|| format!("alteration {number}"))?;
        if number % 3 == 0 {
            pausing(&writers, || compared(stage, &cluster, 1, 2, &tables))
                .with_context(|| format!("after alteration {number}"))?;
        }
    }
    wait::until(
        "triggers with ENABLE ALWAYS or REPLICA have seen three kinds of changes",
        Duration::from_secs(60),
        || {
            let witnessed = two.number("SELECT count(DISTINCT what) FROM witnessed")?;
            Ok(Probe::when(witnessed >= 3, format!("{witnessed}")))
        },
    )?;
    conclude(writers)?;
    compared(stage, &cluster, 1, 2, &tables).context("at the end")?;
    let skipped = two.number("SELECT sum(rows_skipped) FROM ha.status_subscriptions")?;
    ensure!(skipped == 0, "{skipped} changes were skipped");
    Ok(())
}

fn three_nodes(stage: &Stage) -> Result<()> {
    let tables = random_schema::symmetric_tables();
    let cluster = stage.cluster(Plan::nodes(3).with("logical_decoding_work_mem", LITTLE_MEMORY))?;
    cluster.create_nodes()?;
    let database = cluster.database.as_str();
    cluster.on_all(|node| {
        random_schema::create(node, database, &tables)?;
        random_schema::add(node, database, &tables)
    })?;
    for (from, to) in cluster.pairs() {
        let (name, dsn) = (Cluster::subscription_name(from, to), from.dsn());
        let create = format!(
            "SELECT ha.sub_create({}, {}, {SETS})",
            literal(&name),
            literal(&dsn)
        );
        to.exec(&create)?;
    }
    cluster.wait_replicating()?;
    let writers: Vec<Writer> = cluster
        .nodes
        .iter()
        .map(|node| {
            let numbers = Numbers::of(node, 0);
            Writer::start(node, database, &tables, numbers, false, stage.seed, None)
        })
        .collect();
    let each = if stage.long { 2_000 } else { 150 };
    for round in 1..=3 {
        committed(&writers, each)?;
        if round == 2 {
            // One node at a time: changes with the new column wait until the last node has it.
            for node in &cluster.nodes {
                node.exec("ALTER TABLE plain ADD added int DEFAULT 4")?;
            }
            cluster.sync_all()?;
        }
        pausing(&writers, || {
            cluster.sync_all()?;
            random_schema::compare_all(&cluster, &tables)
        })
        .with_context(|| format!("round {round}, seed {}", stage.seed))?;
    }
    conclude(writers)?;
    cluster.sync_all()?;
    let conflicts: i64 = cluster
        .nodes
        .iter()
        .map(|node| node.number("SELECT sum(conflicts) FROM ha.status_subscriptions"))
        .sum::<Result<i64>>()?;
    ensure!(
        conflicts == 0,
        "{conflicts} conflicts, although no node wrote to another's rows"
    );
    Ok(())
}

/// Tables are copied while writers go on.
pub(crate) fn subscribe_with_copy(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let create = format!(
        "SELECT ha.sub_create('sub_n2_n1', {}, {SETS}, synchronize_data => true)",
        literal(&one.dsn())
    );
    two.exec(&create)?;
    let open =
        "SELECT relname, status, last_error FROM ha.copied_tables WHERE status <> 'replicating' LIMIT 3";
    wait::until("everything is copied", TIMEOUT * 2, || {
        let rows = two.rows(open)?;
        Ok(Probe::when(rows.is_empty(), crate::harness::sql::show(&rows)))
    })
}

/// Every writer has committed that many more.
pub(crate) fn committed(writers: &[Writer], more: u64) -> Result<()> {
    for writer in writers {
        let wanted = writer.progress() + more;
        wait::until(
            &format!("the writer on {} has committed {more} times", writer.label),
            TIMEOUT + Duration::from_millis(20 * more),
            || {
                let done = writer.progress();
                // A writer that stopped by itself reports the reason with its outcome.
                Ok(Probe::when(
                    done >= wanted || writer.is_done(),
                    format!("{done} of {wanted}"),
                ))
            },
        )?;
    }
    Ok(())
}

/// With the writers at rest.
pub(crate) fn pausing(writers: &[Writer], check: impl FnOnce() -> Result<()>) -> Result<()> {
    for writer in writers {
        writer.pause()?;
    }
    let outcome = check();
    writers.iter().for_each(Writer::resume);
    outcome
}

fn compared(stage: &Stage, cluster: &Cluster, from: usize, to: usize, tables: &[Table]) -> Result<()> {
    cluster.sync(from, to)?;
    random_schema::compare(cluster, from, to, tables).with_context(|| format!("seed {}", stage.seed))
}

fn conclude(writers: Vec<Writer>) -> Result<()> {
    let (mut committed, mut rolled_back) = (0, 0);
    for writer in writers {
        let outcome = writer.stop()?;
        committed += outcome.committed;
        rolled_back += outcome.rolled_back;
    }
    ensure!(
        committed > rolled_back,
        "{rolled_back} transactions were rolled back and only {committed} committed: the load is not what it should be"
    );
    Ok(())
}

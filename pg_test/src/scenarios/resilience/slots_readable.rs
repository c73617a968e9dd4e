//! Failure story: a subscription or a copy begins while transactions truncate tables and write to them. PostgreSQL
//! creates a slot that can never be decoded ("could not map filenode … to relation OID"), and the subscription is down
//! permanently.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, anyhow, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "slots_readable",
        "a subscription that begins while transactions empty tables can never be read",
        run,
    )
    .full_only(),
    Scenario::new(
        "slots_page_header",
        "the controller has the WAL flushed up to the middle of a record, just behind a page's header, \
         and the walsender never gets past",
        page_header,
    )
    .full_only(),
];

const TRUNCATED: [&str; 3] = ["emptied_1", "emptied_2", "emptied_3"];

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE kept (id int PRIMARY KEY)")?;
    for table in TRUNCATED {
        cluster.everywhere(&format!("CREATE TABLE {table} (id int PRIMARY KEY)"))?;
    }
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.repset_add_all_tables('default', '{public}')")?;
    for id in 1..=stage.repetitions(4, 60) {
        begin(&cluster, one, two, id)?;
    }
    Ok(())
}

/// Runs transactions that truncate a table between writes to it, until stopped. Returns their number.
fn empty(node: &Node, number: usize, ended: &AtomicBool) -> Result<usize> {
    let mut session = node.session()?;
    let mut count = 0;
    while !ended.load(Ordering::Relaxed) {
        let table = TRUNCATED
            .get((number + count) % TRUNCATED.len())
            .ok_or_else(|| anyhow!("there are tables"))?;
        for statement in ["BEGIN", "TRUNCATE", "INSERT INTO", "INSERT INTO", "COMMIT"] {
            let statement = match statement {
                "TRUNCATE" => format!("TRUNCATE {table}"),
                "INSERT INTO" => {
                    format!("INSERT INTO {table} SELECT coalesce(max(id), 0) + 1 FROM {table}")
                }
                other => other.to_owned(),
            };
            session.exec(&statement)?;
        }
        count += 1;
    }
    Ok(count)
}

/// Checks that a subscription with copies delivers all later commits, although its slots were created during
/// truncations.
fn begin(cluster: &Cluster, one: &Node, two: &Node, id: usize) -> Result<()> {
    let name = Cluster::subscription_name(one, two);
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let ended = &ended;
        let writers: Vec<_> = (0..4)
            .map(|number| scope.spawn(move || empty(one, number, ended)))
            .collect();
        let made = two
            .exec(&format!(
                "TRUNCATE kept, emptied_1, emptied_2, emptied_3;
                     SELECT ha.sub_create({}, {}, synchronize_data => true)",
                literal(&name),
                literal(&one.dsn())
            ))
            .and_then(|()| snapshots_taken(two));
        ended.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.join().map_err(|_| anyhow!("a writer panicked"))??;
        }
        made
    })?;
    one.exec(&format!("INSERT INTO kept VALUES ({id})"))?;
    cluster.sync(1, 2)?;
    let copied = format!("SELECT ha.sub_wait_for_sync({}, '60 s')", literal(&name));
    ensure!(
        two.text(&copied)? == "t",
        "the tables were not copied within a minute"
    );
    compare::identical(cluster, &["kept", "emptied_1", "emptied_2", "emptied_3"])?;
    let count = two.number("SELECT count(*) FROM kept")?;
    ensure_rows!(
        usize::try_from(count)? == id,
        "{count} of {id} rows are there after subscription {id}"
    );
    two.exec(&format!("SELECT ha.sub_drop({})", literal(&name)))
}

/// All copies have slots and snapshots.
fn snapshots_taken(two: &Node) -> Result<()> {
    let without = "SELECT relname, status, last_error FROM ha.copied_tables \
                    WHERE status NOT IN ('copying', 'catchup', 'replicating')";
    wait::until_fast("the copies have begun", TIMEOUT, || {
        let rows = two.rows(without)?;
        Ok(Probe::when(rows.is_empty(), sql::show(&rows)))
    })
}

fn page_header(stage: &Stage) -> Result<()> {
    // A message takes 55 bytes besides its content. This one ends 40 bytes behind the header of the page after the next.
    const WRITE: &str = "SELECT pg_logical_emit_message(false, 'x',
        repeat('x', 8192 - ((pg_current_wal_insert_lsn() - '0/0') % 8192)::int + 8168 + 40 - 55))";
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY)")?;
    let one = cluster.node(1)?;
    let mut session = one.session()?;
    // The end of a transaction would have it flushed.
    session.exec("BEGIN")?;
    // Others may write in between.
    for _ in 0..4 {
        let end = sql::show(&session.rows(WRITE)?);
        let flushed = format!("SELECT pg_current_wal_flush_lsn() >= '{end}'::pg_lsn - 40");
        wait::until("the message is being flushed", TIMEOUT, || {
            Ok(Probe::when(one.text(&flushed)? == "t", "it is not"))
        })?;
        cluster.sync(1, 2)?;
    }
    Ok(())
}

//! Failure story: a subscriber takes over, and its sequences give numbers that the provider has given already.

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "sequences_take_over",
        "a subscriber that takes over gives numbers that the provider gave already",
        take_over,
    )
    .full_only(),
    Scenario::new(
        "sequences_mended",
        "a sequence that a subscriber lacks is silently skipped, or stops the stream permanently",
        repaired,
    )
    .full_only(),
    Scenario::new(
        "sequences_late",
        "a subscription that copies no rows, or gets a set later, gives numbers again that its provider \
         has given",
        late,
    ),
];

fn last_value(node: &Node, sequence: &str) -> Result<i64> {
    node.number(&format!(
        "SELECT coalesce(pg_sequence_last_value({}), 0)",
        literal(sequence)
    ))
}

/// Until the subscriber's sequence is beyond the provider's.
fn wait_ahead(first: &Node, second: &Node, sequence: &str) -> Result<()> {
    wait::until(
        &format!("{sequence} is ahead on {}", second.name),
        TIMEOUT,
        || {
            let (there, here) = (last_value(first, sequence)?, last_value(second, sequence)?);
            Ok(Probe::when(here >= there, format!("{here} here, {there} there")))
        },
    )
}

fn take_over(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    first.exec(
        "CREATE TABLE orders (id bigserial PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY, v text);
         CREATE SEQUENCE tickets; CREATE SEQUENCE down INCREMENT -1;
         INSERT INTO orders (v) SELECT 'before' FROM generate_series(1, 500);
         SELECT nextval('tickets') FROM generate_series(1, 5000);
         SELECT nextval('down') FROM generate_series(1, 300);
         SELECT ha.repset_add_all_tables('default', '{public}');
         SELECT ha.repset_add_seq('default', 'tickets'), ha.repset_add_seq('default', 'down', true)",
    )?;
    let name = Cluster::subscription_name(first, second);
    second.exec(&format!(
        "SELECT ha.sub_create({}, {}, synchronize_structure => true, synchronize_data => true)",
        literal(&name),
        literal(&first.dsn())
    ))?;
    second.exec(&format!("SELECT ha.sub_wait_for_sync({})", literal(&name)))?;
    // Sequences are set at once, also those that columns use and that are in no set.
    for sequence in ["tickets", "orders_id_seq", "orders_n_seq"] {
        let (there, here) = (last_value(first, sequence)?, last_value(second, sequence)?);
        ensure!(
            here >= there,
            "{sequence} is {here} on the subscriber, {there} on the provider"
        );
    }
    ensure!(last_value(second, "down")? <= last_value(first, "down")?);
    second.exec("BEGIN; INSERT INTO orders (v) VALUES ('a number of its own'); ROLLBACK")?;

    // As it is used, and faster than the buffer.
    first.exec("SELECT nextval('tickets') FROM generate_series(1, 800)")?;
    wait_ahead(first, second, "tickets")?;
    first.exec("SELECT nextval('tickets') FROM generate_series(1, 50000)")?;
    wait_ahead(first, second, "tickets")?;
    // Now, in order with the changes.
    first.exec(
        "SELECT nextval('tickets') FROM generate_series(1, 20000); SELECT nextval('down') FROM generate_series(1, 20000);
         SELECT ha.sync_seq('tickets'), ha.sync_seq('down')",
    )?;
    cluster.sync(1, 2)?;
    let (there, here) = (last_value(first, "tickets")?, last_value(second, "tickets")?);
    ensure!(
        here > there,
        "after sync_seq tickets is {here}, on the provider {there}"
    );
    ensure!(last_value(second, "down")? < last_value(first, "down")?);
    // A higher local value is kept.
    second.exec("SELECT setval('tickets', 900000)")?;
    first.exec("SELECT ha.sync_seq('tickets')")?;
    cluster.sync(1, 2)?;
    ensure!(
        last_value(second, "tickets")? == 900_000,
        "a sequence moved backwards"
    );
    // After a restart on both nodes, the sequence is announced again.
    first.exec(
        "SELECT ha.repset_add_seq('default', 'orders_id_seq', true); TRUNCATE orders RESTART IDENTITY;
         INSERT INTO orders (v) VALUES ('after')",
    )?;
    cluster.sync(1, 2)?;
    wait_ahead(first, second, "orders_id_seq")?;

    // A subscription back does not let the two drive each other on.
    second.exec("SELECT ha.repset_add_seq('default', 'tickets')")?;
    cluster.subscribe(2, 1)?;
    cluster.wait_replicating()?;
    first.exec("SELECT nextval('tickets'), ha.sync_seq('tickets')")?;
    second.exec("SELECT nextval('tickets'), ha.sync_seq('tickets')")?;
    cluster.sync_all()?;
    let announced_query = "SELECT max(greatest(told_value, received_value)) FROM ha.status_sequences WHERE relation = 'tickets'::regclass";
    let before = (first.number(announced_query)?, second.number(announced_query)?);
    // Both check their sequences every five seconds: wait past the next check of each.
    wait::let_run(std::time::Duration::from_secs(11))?;
    cluster.sync_all()?;
    let after = (first.number(announced_query)?, second.number(announced_query)?);
    ensure!(
        before == after,
        "two idle nodes sent each other {before:?}, then {after:?}"
    );
    Ok(())
}

fn repaired(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')")?;
    first.exec(
        "CREATE SEQUENCE missing; CREATE SEQUENCE turned; CREATE SEQUENCE large;
         SELECT nextval('missing'), nextval('turned'), setval('large', 100000);
         SELECT ha.repset_add_seq('default', 'missing')",
    )?;
    let name = Cluster::subscription_name(first, second);
    let create = format!(
        "SELECT ha.sub_create({}, {}, synchronize_data => true)",
        literal(&name),
        literal(&first.dsn())
    );
    second.rejects(&create, &["55000"], &["missing", "does not exist"])?;
    second.exec("CREATE SEQUENCE missing")?;
    second.exec(&create)?;
    cluster.wait_replicating()?;

    second.exec("CREATE SEQUENCE turned INCREMENT -1; CREATE SEQUENCE large AS smallint")?;
    first.exec("SELECT ha.repset_add_seq('default', 'turned', true)")?;
    let wait_failed = |words: &str| -> Result<()> {
        wait::until(&format!("the subscription says {words}"), TIMEOUT, || {
            let error = cluster
                .status_of(second, &name, "last_error")?
                .unwrap_or_default();
            Ok(Probe::when(error.contains(words), error))
        })
    };
    wait_failed(
        "cannot set sequence \"public.turned\": the local sequence counts in the opposite direction",
    )?;
    first.exec("INSERT INTO t VALUES (1)")?;
    second.exec("DROP SEQUENCE turned; CREATE SEQUENCE turned")?;
    cluster.sync(1, 2)?;
    ensure!(last_value(second, "turned")? == 1001);

    // Beyond what it can hold, it gives no number rather than one that was given.
    first.exec("SELECT ha.repset_add_seq('default', 'large', true)")?;
    cluster.sync(1, 2)?;
    ensure!(last_value(second, "large")? == 32_767);
    let rejection = second.rows("SELECT nextval('large')").err();
    let state = rejection
        .as_ref()
        .and_then(sql::server_error)
        .map(|rejection| rejection.sqlstate);
    ensure!(
        state.as_deref() == Some("2200H"),
        "nextval at the bound answered {state:?}"
    );

    second.exec("DROP SEQUENCE missing")?;
    first.exec("SELECT nextval('missing'), ha.sync_seq('missing')")?;
    wait_failed("sequence \"public.missing\" does not exist")?;
    first.exec("INSERT INTO t VALUES (2)")?;
    second.exec("CREATE SEQUENCE missing")?;
    cluster.sync(1, 2)?;
    ensure!(last_value(second, "missing")? == 1002);
    ensure_rows!(
        second.number("SELECT count(*) FROM t")? == 2,
        "what followed was lost"
    );
    cluster.wait_status(second, &name, "replicating")
}

fn late(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE SEQUENCE s; CREATE SEQUENCE later")?;
    // Announced before there is a subscriber, and not again until half of the buffer is used.
    first.exec(
        "SELECT ha.repset_create('other'); SELECT nextval('s'), nextval('later') FROM generate_series(1, 50);
         SELECT ha.repset_add_seq('default', 's', true), ha.repset_add_seq('other', 'later', true)",
    )?;
    let name = cluster.subscribe(1, 2)?;
    ensure_rows!(
        second.number("SELECT nextval('s')")? > 50,
        "a number was given twice"
    );
    cluster.wait_replicating()?;
    let add = format!("SELECT ha.sub_add_repset({}, 'other')", literal(&name));
    second.exec(&add)?;
    ensure_rows!(
        second.number("SELECT nextval('later')")? > 50,
        "a number was given twice once its set was added"
    );
    Ok(())
}

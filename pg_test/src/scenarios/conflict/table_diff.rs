//! Failure story: nodes differ, or hold orphans, and nothing says so; a comparison raises false alarms under load; or a
//! repair overwrites what an application has just written.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::{compare, wait};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "table_diff_and_repair",
        "a missing, extra or changed row or an orphan is not reported, or a repair leaves the nodes different",
        planted,
    ),
    Scenario::new(
        "table_diff_under_load",
        "changes in flight are reported as differences, or a repair loses a concurrent write or revives a deleted row",
        under_load,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "table_diff_without_barrier",
        "nodes that differ pass as equal while replication lags or a third node is down",
        without_barrier,
    )
    .full_only(),
];

/// Makes changes that stay on this node, since no subscription forwards other origins.
pub(crate) fn plant(node: &Node, changes: &str) -> Result<()> {
    let mut session = node.session()?;
    session.exec(
        "SELECT pg_replication_origin_create('damage') WHERE pg_replication_origin_oid('damage') IS NULL",
    )?;
    session.exec("SELECT pg_replication_origin_session_setup('damage')")?;
    session.exec(&format!("SET session_replication_role = replica; {changes}"))?;
    session.exec("SELECT pg_replication_origin_session_reset()")
}

pub(super) fn mesh(
    stage: &Stage,
    nodes: usize,
    tables: impl Fn(&Node) -> String + Sync,
) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(Plan::nodes(nodes))?;
    cluster.create_nodes()?;
    cluster.on_all(|node| node.exec(&tables(node)))?;
    cluster.mesh()?;
    Ok(cluster)
}

fn tables(node: &Node) -> String {
    let items = match node.number {
        1 => r#"CREATE TABLE "It'ems" (shop text, id int, note text, price numeric, PRIMARY KEY (shop, id))"#,
        _ => {
            r#"CREATE TABLE "It'ems" (price numeric, note text, id int, shop text, PRIMARY KEY (shop, id)) PARTITION BY HASH (id);
               CREATE TABLE even PARTITION OF "It'ems" FOR VALUES WITH (MODULUS 2, REMAINDER 0);
               CREATE TABLE odd PARTITION OF "It'ems" FOR VALUES WITH (MODULUS 2, REMAINDER 1)"#
        }
    };
    format!(
        r#"{items};
           INSERT INTO "It'ems" (shop, id, note, price) SELECT 'a"b', g, '', g FROM generate_series(1, 2000) g;
           CREATE TABLE log (line text); INSERT INTO log VALUES ('twice'), ('twice');
           CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1);
           CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE);
           SELECT ha.repset_add_table('default', t) FROM unnest(ARRAY['"It''ems"', 'parent', 'child']::regclass[]) t;
           SELECT ha.repset_add_table('default_insert_only', 'log')"#
    )
}

fn planted(stage: &Stage) -> Result<()> {
    const ITEMS: &str = r#"'"It''ems"'"#;
    let cluster = mesh(stage, 2, tables)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let on_one = |query: &str, wanted: &str| one.expect(query, wanted);
    let diff = "SELECT node_name, kind, coalesce(key ->> 'id', local_row ->> 'line') FROM ha.table_diff() ORDER BY 3";
    let repair = |arguments: &str| {
        format!("SELECT node_name, key ->> 'id', action FROM ha.table_repair({ITEMS}{arguments}) ORDER BY 2")
    };
    on_one(diff, "(no rows)")?;
    plant(two, "DELETE FROM log WHERE ctid = '(0,1)'")?;
    // Outside the set, changes keep this node as their origin, and so have a known version.
    two.exec(
        r#"SELECT ha.repset_remove_table('default', '"It''ems"');
           DELETE FROM "It'ems" WHERE id = 1;
           UPDATE "It'ems" SET note = NULL WHERE id = 2;
           UPDATE "It'ems" SET note = (SELECT string_agg(md5(g::text), '') FROM generate_series(1, 900) g),
                               price = 0.1234567890123456789012345 WHERE id = 3;
           INSERT INTO "It'ems" (shop, id) VALUES ('new', 4);
           SELECT ha.repset_add_table('default', '"It''ems"')"#,
    )?;
    let found = "n2 | missing_remote | 1\nn2 | differs | 2\nn2 | differs | 3\nn2 | missing_local | 4\nn2 | missing_remote | twice";
    on_one(diff, found)?;
    let price =
        format!("SELECT remote_row ->> 'price' FROM ha.table_diff({ITEMS}, 'n2') WHERE key ->> 'id' = '3'");
    on_one(&price, "0.1234567890123456789012345")?;
    on_one(
        &repair(", 'n1'"),
        "n2 | 1 | insert\nn2 | 2 | update\nn2 | 3 | update\nn2 | 4 | delete",
    )?;
    on_one(diff, found)?;
    on_one(
        &repair(", dry_run => false"),
        "n2 | 1 | skip: needs a source\nn1 | 2 | update\nn1 | 3 | update\nn1 | 4 | skip: needs a source",
    )?;
    two.expect(&repair(", 'n1', false"), "n2 | 1 | insert\nn2 | 4 | delete")?;
    on_one(&repair(", 'n2', false"), "(no rows)")?;
    let copy = r#"SELECT count(*), count(note), max(length(note)), min(price) FROM "It'ems""#;
    cluster.on_all(|node| node.expect(copy, "2000 | 1999 | 28800 | 0.1234567890123456789012345"))?;
    on_one("SELECT sum(rows_applied) FROM ha.status_subscriptions", "0")?;

    one.rejects("SELECT ha.table_repair('log')", &["0A000"], &["primary key"])?;
    one.rejects("SELECT ha.table_diff('log', 'n9')", &["42704"], &["n9"])?;
    one.rejects("SELECT ha.table_diff('log', 'n1')", &["22023"], &["this node"])?;
    one.exec("CREATE ROLE watcher IN ROLE pg_monitor; CREATE TABLE lone (id int)")?;
    let as_watcher = "SET LOCAL ROLE watcher; SELECT ha.table_diff()";
    one.rejects(as_watcher, &["42501"], &["permission denied for table"])?;
    one.rejects("SELECT ha.table_diff('lone')", &["42P01"], &["n2"])?;
    two.exec("CREATE TABLE lone (id bigint)")?;
    one.rejects("SELECT ha.table_diff('lone')", &["42804"], &["integer"])?;
    runs_as_owner(&cluster)?;
    needs_privileges(&cluster)?;
    orphans(&cluster)?;
    two.kill_server()?;
    one.rejects("SELECT ha.table_diff()", &["08006"], &["n2"])
        .map(drop)
}

/// Looking a row up by its key runs the check of the key's domain, which must not get the link role's privileges.
fn runs_as_owner(cluster: &Cluster) -> Result<()> {
    cluster.everywhere(
        "CREATE ROLE app;
         CREATE FUNCTION is_app() RETURNS boolean LANGUAGE sql AS $$ SELECT current_user = 'app' $$;
         CREATE DOMAIN guarded AS int CHECK (public.is_app());
         CREATE TABLE owned (id guarded PRIMARY KEY); ALTER TABLE owned OWNER TO app",
    )?;
    let one = cluster.node(1)?;
    one.exec("SET LOCAL ROLE app; INSERT INTO owned VALUES (1)")?;
    one.expect(
        "SELECT action FROM ha.table_repair('owned', 'n1', false)",
        "insert",
    )?;
    one.expect("SELECT count(*) FROM ha.table_diff('owned')", "0")
}

/// A namesake of another node's table does not open it, and a link's role repairs only when it is allowed to.
fn needs_privileges(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE salary (n int)")?;
    one.exec("ALTER TABLE salary OWNER TO watcher")?;
    two.exec("CREATE ROLE watcher; INSERT INTO salary VALUES (1)")?;
    let diff = "SET LOCAL ROLE watcher; SELECT ha.table_diff('salary')";
    one.rejects(diff, &["42501"], &["salary on \"n2\""])?;
    two.exec("GRANT SELECT ON salary TO watcher")?;
    one.exec(diff)?;
    one.exec("GRANT EXECUTE ON FUNCTION ha.table_repair TO watcher")?;
    cluster.everywhere("ALTER TABLE salary ADD PRIMARY KEY (n)")?;
    let repair = "SET LOCAL ROLE watcher; SELECT ha.table_repair('salary', 'n2')";
    one.rejects(repair, &["42501"], &["salary on \"n2\""])?;
    two.exec("GRANT ALL ON salary TO watcher")?;
    one.exec(repair)?;

    one.exec("CREATE ROLE link IN ROLE ha_replication")?;
    let repair = "SET LOCAL SESSION AUTHORIZATION link; SELECT ha.repair_rows('public.parent', '[]')";
    one.rejects(repair, &["42501"], &["Grant INSERT, UPDATE, DELETE"])?;
    one.exec("GRANT EXECUTE ON FUNCTION ha.node_join TO link")?;
    one.exec(repair)
}

fn orphans(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let finding = "SELECT ok, found FROM ha.doctor() WHERE check_name = 'foreign keys'";
    one.expect(finding, "t | no orphans")?;
    disable(cluster, one, two)?;
    one.exec("DELETE FROM parent")?;
    two.exec("INSERT INTO child VALUES (7, 1)")?;
    enable(one, two)?;
    cluster.sync_all()?;
    cluster.on_all(|node| {
        node.expect(finding, "f | orphans violate child_parent_fkey on public.child")?;
        node.expect(
            "SELECT key FROM ha.check_foreign_keys()",
            r#"{"id": 7, "parent": 1}"#,
        )
    })
}

fn without_barrier(stage: &Stage) -> Result<()> {
    let tables = "CREATE TABLE same (id int PRIMARY KEY); CREATE TABLE damaged (id int PRIMARY KEY);
                  SELECT ha.repset_add_table('default', t) FROM unnest('{same, damaged}'::regclass[]) t";
    let cluster = mesh(stage, 3, |_| tables.to_owned())?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    plant(two, "INSERT INTO damaged VALUES (1)")?;
    let diff = "SELECT kind FROM ha.table_diff('damaged', 'n2')";
    one.expect(diff, "missing_local")?;

    disable(&cluster, one, two)?;
    one.rejects(diff, &["55000"], &["has not applied the changes"])?;
    enable(one, two)?;

    cluster.node(3)?.kill_server()?;
    one.rejects(diff, &["55000"], &["group \"n3\" is unreachable"])?;
    one.expect("SELECT count(*) FROM ha.table_diff('same', 'n2')", "0")?;
    // The last result that is known stays.
    let states = "SELECT relation, state FROM ha.comparisons ORDER BY state";
    one.expect(states, "damaged | different\nsame | equal")
}

/// Increments counters, and deletes and inserts rows, in this node's third of the first 3000 keys. Returns the increments.
fn write(node: &Node, seed: u64, stop: &AtomicBool) -> Result<i64> {
    let mut session = node.session()?;
    let mut random = fastrand::Rng::with_seed(seed);
    let mut increments = 0;
    while !stop.load(Ordering::Relaxed) {
        let id = random.usize(0..1000) * 3 + node.number;
        increments += session.number(&format!(
            "WITH done AS (UPDATE accounts SET n = n + 1 WHERE id = {id} RETURNING 1) SELECT count(*) FROM done"
        ))?;
        let other = id + 3000;
        session.exec(&format!(
            "WITH gone AS (DELETE FROM accounts WHERE id = {other} RETURNING 1)
             INSERT INTO accounts SELECT {other}, 0, '' WHERE NOT EXISTS (SELECT FROM gone)"
        ))?;
        wait::pause(Duration::from_millis(5));
    }
    Ok(increments)
}

/// Runs `work` while these nodes write to table `accounts`. Returns the increments.
pub(crate) fn with_writers(stage: &Stage, nodes: &[&Node], work: impl FnOnce() -> Result<()>) -> Result<i64> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let (seed, stop) = (stage.seed, &stop);
        let writers: Vec<_> = nodes
            .iter()
            .map(|node| scope.spawn(move || write(node, seed, stop)))
            .collect();
        let worked = work();
        stop.store(true, Ordering::Relaxed);
        let joined = writers
            .into_iter()
            .map(|writer| writer.join().map_err(|_| anyhow!("a writer panicked"))?);
        worked.and(joined.sum::<Result<i64>>())
    })
}

fn under_load(stage: &Stage) -> Result<()> {
    let table = "CREATE TABLE accounts (id int PRIMARY KEY, n int, filler text);
                 INSERT INTO accounts SELECT g, 0, '' FROM generate_series(1, 100000) g;
                 SELECT ha.repset_add_table('default', 'accounts')";
    let cluster = mesh(stage, 3, |_| table.to_owned())?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let confirmed =
        "SELECT node_name, kind, count(*), min((key ->> 'id')::int) FROM ha.table_diff('accounts')
                      WHERE kind <> 'undecided' GROUP BY 1, 2 ORDER BY 1, 2";
    let start = Instant::now();
    one.expect(confirmed, "(no rows)")?;
    stage.measured(format!(
        "two idle comparisons of 100,000 rows: {} ms",
        start.elapsed().as_millis()
    ));
    let work = || -> Result<()> {
        for _ in 0..3 {
            one.expect(confirmed, "(no rows)")?;
        }
        plant(
            two,
            "DELETE FROM accounts WHERE id BETWEEN 10001 AND 16000;
             UPDATE accounts SET filler = 'damaged' WHERE id BETWEEN 20001 AND 20300;
             INSERT INTO accounts SELECT g, 0, '' FROM generate_series(200001, 200300) g",
        )?;
        let planted = "n2 | differs | 300 | 20001\nn2 | missing_local | 300 | 200001\nn2 | missing_remote | 6000 | 10001";
        one.expect(confirmed, planted)?;
        // Also damage to some rows that n1 and n3 keep writing. Their repair takes many small transactions.
        plant(
            two,
            "UPDATE accounts SET filler = 'damaged' WHERE id <= 6000 AND id % 12 < 2",
        )?;
        let start = Instant::now();
        let repair = "SELECT count(*) FROM ha.table_repair('accounts', 'n1', false)";
        ensure!(one.number(repair)? >= 6600, "too few rows were repaired");
        stage.measured(format!(
            "the repair under load: {} ms",
            start.elapsed().as_millis()
        ));
        Ok(())
    };
    let increments = with_writers(stage, &[one, two, cluster.node(3)?], work)?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["accounts"])?;
    let totals = "SELECT sum(n), count(*) FILTER (WHERE filler <> '') FROM accounts";
    two.expect(totals, &format!("{increments} | 0"))
}

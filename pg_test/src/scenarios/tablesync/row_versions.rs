//! Failure story: a node copies a table while a third node's changes are in transit. The copied rows lose their
//! versions, so a late change cannot be ordered against them, and the nodes diverge permanently.

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::{call, dormant, wait_ready};
use crate::scenarios::support::{disable, enable};

const fn scenario(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run).weight(3)
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "copies_versions",
        "a change that was in transit while its row was copied wins or loses by the time of the copy",
        versions,
    )
    .full_only(),
    scenario(
        "copies_join_horizon",
        "a join copies the versions of rows that all groups have, or none of a row that one of them lacks",
        join_horizon,
    ),
    scenario(
        "copies_third_node",
        "a copy replaces what a third node has changed here with what its provider has not got from it \
         yet",
        third_node,
    )
    .full_only(),
    scenario(
        "copies_deleted",
        "a row that the provider had deleted before the copy comes back with an older change of a third \
         node",
        deleted,
    )
    .full_only(),
    scenario(
        "copies_keyless",
        "rows without a key that a third node wrote come with the copy, and once more from that node",
        keyless,
    )
    .full_only(),
    scenario(
        "copies_counters",
        "what a third node has counted comes with the copy, and is added once more when it comes from \
         that node",
        counters,
    )
    .full_only(),
];

const TABLES: [&str; 3] = ["rows", "parted", "odd"];

fn versions(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    let (first, second, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(
        "CREATE TABLE rows (id int PRIMARY KEY, v text);
         CREATE TABLE parted (k text, id int, v text, PRIMARY KEY (id, k)) PARTITION BY LIST (k);
         CREATE TABLE parted_a PARTITION OF parted FOR VALUES IN ('a');
         CREATE TABLE parted_b PARTITION OF parted FOR VALUES IN ('b');
         CREATE TABLE odd (at timestamptz, flag boolean, c char(5), v text, PRIMARY KEY (at, flag, c));
         SELECT ha.repset_add_all_tables('default', '{public}')",
    )?;
    cluster.mesh()?;
    cluster.wait_replicating()?;
    third.exec(
        "INSERT INTO rows SELECT g, 'made' FROM generate_series(1, 50) g;
         INSERT INTO parted SELECT CASE g % 2 WHEN 0 THEN 'a' ELSE 'b' END, g, 'made' FROM generate_series(1, 50) g;
         INSERT INTO odd SELECT timestamptz '2020-01-01 12:00+05' + g * interval '1 hour', g % 2 = 0, 'c' || g, 'made'
           FROM generate_series(1, 50) g",
    )?;
    cluster.sync_all()?;
    compare::identical(&cluster, &TABLES)?;

    // Disconnect the third node in both directions.
    for (from, to) in [(third, first), (third, second), (first, third), (second, third)] {
        disable(&cluster, from, to)?;
    }
    let change = |word: &str, what: &str| {
        format!(
            "UPDATE rows SET v = '{word}' WHERE id {what};
             UPDATE parted SET v = '{word}' WHERE id {what};
             UPDATE odd SET v = '{word}' WHERE substr(c, 2)::int {what}"
        )
    };
    // Of rows 1 to 10 the third node's change is the older one, of 11 to 20 the newer one.
    third.exec(&change("older", "<= 10"))?;
    first.exec(&change("newer", "<= 10"))?;
    first.exec(&change("older", "BETWEEN 11 AND 20"))?;
    third.exec(&change("newer", "BETWEEN 11 AND 20"))?;
    cluster.sync(1, 2)?;

    let name = Cluster::subscription_name(first, second);
    for table in TABLES {
        second.exec(&format!(
            "SELECT ha.sub_resync_table({}, {})",
            literal(&name),
            literal(table)
        ))?;
    }
    wait::until("the tables are copied", TIMEOUT, || {
        let waiting = format!("SELECT ha.sub_wait_for_sync({}, '1 s')", literal(&name));
        let rows = second.rows(&waiting)?;
        Ok(Probe::when(crate::harness::sql::show(&rows) == "t", "not yet"))
    })?;
    let known = second.number("SELECT count(*) FROM ha.row_versions WHERE relation = 'rows'::regclass")?;
    ensure!(known == 50, "the versions of {known} rows came along, of 50");
    let origins = second.text(
        "SELECT string_agg(origin || ':' || count, ' ' ORDER BY origin)
           FROM (SELECT origin, count(*) FROM ha.row_versions WHERE relation = 'rows'::regclass GROUP BY 1) o",
    )?;
    ensure!(origins == "1:20 3:30", "the rows' origins came as {origins}");

    for (from, to) in [(third, first), (third, second), (first, third), (second, third)] {
        enable(from, to)?;
    }
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &TABLES)?;
    for table in TABLES {
        let lost = format!("SELECT count(*) FROM {table} WHERE v = 'older'");
        ensure!(second.number(&lost)? == 0, "an older change won in {table}");
        let won = format!("SELECT count(*) FROM {table} WHERE v = 'newer'");
        ensure_rows!(second.number(&won)? == 20, "a newer change was lost in {table}");
    }
    // Row versions are pruned for a dropped table, and after the retention window.
    second.exec("SELECT ha.repset_remove_table('default', 'odd'); DROP TABLE odd")?;
    let of_gone = "SELECT count(*) FROM ha.row_versions v WHERE NOT EXISTS
                    (SELECT FROM pg_class c WHERE c.oid = v.relation)";
    ensure!(
        second.number(of_gone)? == 0,
        "versions of a dropped table are left"
    );
    Ok(())
}

/// Waits until these nodes know that they have all that was written so far.
fn settle(nodes: &[&Node]) -> Result<()> {
    let now = nodes[0].text("SELECT (extract(epoch FROM now() - '2000-01-01 00:00+00') * 1e6)::bigint")?;
    let has_passed = format!(
        r#"SELECT (ha.join_request('{{"request": "describe"}}') ->> 'applied_until')::bigint > {now} IS TRUE"#
    );
    wait::until("the watermarks have passed the rows", TIMEOUT, || {
        let mut passed = true;
        for node in nodes {
            // An idle node sends no watermark.
            node.exec("SELECT ha.sync_event()")?;
            passed &= node.text(&has_passed)? == "t";
        }
        Ok(Probe::when(passed, "not yet"))
    })
}

fn join_first(cluster: &Cluster, number: usize) -> Result<()> {
    let node = cluster.node(number)?;
    node.exec(&call(cluster, number, 1)?)?;
    wait_ready(node)
}

fn join_horizon(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE rows (id int PRIMARY KEY, v text, large text);
                  ALTER TABLE rows ALTER large SET STORAGE EXTERNAL;
                  INSERT INTO rows SELECT g, 'made', repeat('made', 1000) FROM generate_series(1, 1000) g";
    let cluster = dormant(stage, Plan::nodes(4).with("ha.settle_interval", "100ms"), schema)?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    let versions = "SELECT count(*) FROM ha.row_versions WHERE relation = 'rows'::regclass";
    join_first(&cluster, 2)?;
    settle(&[first, second])?;
    join_first(&cluster, 3)?;
    cluster.node(3)?.expect(versions, "0")?;

    // The source has all that the others have written, but one of them lacks its last change.
    settle(&[first, second, cluster.node(3)?])?;
    second.exec("SELECT ha.sub_disable('from_n1')")?;
    first.exec("UPDATE rows SET v = 'older', large = repeat('older', 1000) WHERE id <= 10")?;
    join_first(&cluster, 4)?;
    cluster.node(4)?.expect(versions, "10")?;
    let fourth = cluster.node(4)?;
    let knows_lag = "SELECT count(*) FROM ha.seen_origins JOIN ha.subscription_catalog USING (subscription_id) \
                     WHERE provider_node_id = 2 AND known ? '1'";
    fourth.eventually(knows_lag, "1")?;
    // The stream omits the large value, and the new node has another one than the writer.
    second.exec("UPDATE rows SET v = 'newer' WHERE id BETWEEN 6 AND 20")?;
    cluster.sync(2, 4)?;
    fourth.expect("SELECT count(*) FROM rows WHERE large LIKE 'older%'", "5")?;
    fourth.eventually("SELECT count(*) FROM ha.conflicts", "5")?;
    second.exec("SELECT ha.sub_enable('from_n1')")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["rows"])
}

fn third_node(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).with("ha.connect_timeout", "60s"))?;
    cluster.create_nodes()?;
    let (first, second, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(
        "CREATE TABLE rows (id int PRIMARY KEY, v text); SELECT ha.repset_add_table('default', 'rows')",
    )?;
    cluster.mesh()?;
    cluster.wait_replicating()?;
    first.exec("INSERT INTO rows SELECT g, 'made' FROM generate_series(1, 1000) g")?;
    third.exec("INSERT INTO rows VALUES (0, 'third')")?;
    cluster.sync_all()?;

    // The third node's next changes reach this node, but not yet the provider of the copy.
    disable(&cluster, third, first)?;
    third.exec("UPDATE rows SET v = 'third' WHERE id <= 100; DELETE FROM rows WHERE id > 900")?;
    cluster.sync(3, 2)?;
    let name = Cluster::subscription_name(first, second);
    second.exec(&format!("SELECT ha.sub_resync_table({}, 'rows')", literal(&name)))?;
    wait::until("the tablesync worker is running", TIMEOUT, || {
        let rows = second.rows("SELECT FROM pg_stat_activity WHERE backend_type = 'pg_ha copier'")?;
        Ok(Probe::when(!rows.is_empty(), "there is none"))
    })?;
    // Long enough for a copy that does not wait.
    wait::let_run(std::time::Duration::from_secs(1))?;
    enable(third, first)?;
    let waiting = format!("SELECT ha.sub_wait_for_sync({}, '1 s')", literal(&name));
    wait::until("the table is copied", TIMEOUT, || {
        Ok(Probe::when(
            crate::harness::sql::show(&second.rows(&waiting)?) == "t",
            "not yet",
        ))
    })?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["rows"])?;
    let kept = second.number("SELECT count(*) FROM rows WHERE v = 'third'")?;
    ensure_rows!(
        kept == 101,
        "{kept} of 101 rows that the third node changed are as it left them"
    );

    // A slot on the third node that is younger than the copy: said, since what lies between may be missing.
    let theirs = Cluster::subscription_name(third, second);
    second.exec(&format!("SELECT ha.sub_drop({})", literal(&theirs)))?;
    third.exec("INSERT INTO rows VALUES (-1, 'between')")?;
    let said = second.log_since(0)?.matches("may be missing in 1 table ").count();
    cluster.subscribe(3, 2)?;
    let now = second.log_since(0)?.matches("may be missing in 1 table ").count();
    ensure!(
        now > said,
        "no message says that the slot is younger than the copy"
    );
    Ok(())
}

/// A subscription whose changes are kept from now on, and come once it is enabled.
pub(crate) fn subscribe_later(from: &Node, to: &Node) -> Result<()> {
    to.exec(&format!(
        "SELECT ha.sub_create({}, {}, enabled => false)",
        literal(&Cluster::subscription_name(from, to)),
        literal(&from.dsn())
    ))
}

/// Resynchronizes tables from the first node.
fn copy_again(cluster: &Cluster, tables: &[&str]) -> Result<()> {
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(first, second);
    for table in tables {
        let call = format!(
            "SELECT ha.sub_resync_table({}, {})",
            literal(&name),
            literal(table)
        );
        second.exec(&call)?;
    }
    Ok(())
}

fn wait_copied(cluster: &Cluster) -> Result<()> {
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(first, second);
    let waiting = format!("SELECT ha.sub_wait_for_sync({}, '1 s')", literal(&name));
    wait::until("the tables are copied", TIMEOUT, || {
        let rows = second.rows(&waiting)?;
        Ok(Probe::when(crate::harness::sql::show(&rows) == "t", "not yet"))
    })
}

fn deleted(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(3),
        "CREATE TABLE rows (id int PRIMARY KEY, v text); SELECT ha.repset_add_table('default', 'rows')",
    )?;
    let (first, second, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    first.exec("INSERT INTO rows SELECT g, 'made' FROM generate_series(1, 10) g")?;
    cluster.sync_all()?;
    for (from, to) in [(third, first), (third, second), (first, third), (first, second)] {
        disable(&cluster, from, to)?;
    }
    third.exec("INSERT INTO rows VALUES (11, 'older'); UPDATE rows SET v = 'older' WHERE id = 1")?;
    // The second node learns of these deletes by the copy alone.
    first.exec("INSERT INTO rows VALUES (11, 'first'); DELETE FROM rows WHERE id IN (1, 11)")?;
    copy_again(&cluster, &["rows"])?;
    enable(first, second)?;
    wait_copied(&cluster)?;
    for (from, to) in [(third, first), (third, second), (first, third)] {
        enable(from, to)?;
    }
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["rows"])?;
    let back = second.number("SELECT count(*) FROM rows WHERE id IN (1, 11)")?;
    ensure_rows!(back == 0, "{back} deleted rows came back");

    // A TRUNCATE that precedes the copied rows must not remove them.
    disable(&cluster, third, second)?;
    third.exec("TRUNCATE rows")?;
    cluster.sync(3, 1)?;
    first.exec("INSERT INTO rows SELECT g, 'later' FROM generate_series(20, 30) g")?;
    copy_again(&cluster, &["rows"])?;
    wait_copied(&cluster)?;
    enable(third, second)?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["rows"])?;
    let kept = second.number("SELECT count(*) FROM rows")?;
    ensure_rows!(
        kept == 11,
        "{kept} rows are left of 11 that were written after the TRUNCATE"
    );
    Ok(())
}

/// A node joins two writing nodes, as docs/guides/subscriptions.md describes.
fn keyless(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    let (first, second, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(
        "CREATE TABLE visits (at int, who text); CREATE TABLE whole (at int, who text);
         ALTER TABLE whole REPLICA IDENTITY FULL;
         SELECT ha.repset_add_table('default_insert_only', 'visits'), ha.repset_add_table('default', 'whole')",
    )?;
    cluster.subscribe(1, 3)?;
    cluster.subscribe(3, 1)?;
    cluster.wait_replicating()?;
    let visit = |node: &Node, at: u32| -> Result<()> {
        let name = &node.name;
        for table in ["visits", "whole"] {
            node.exec(&format!(
                "INSERT INTO {table} SELECT {at}, '{name}' FROM generate_series(1, 3)"
            ))?;
        }
        Ok(())
    };
    visit(third, 1)?;
    subscribe_later(third, second)?;
    // Changes that arrive both with the copy and, later, by the stream from their writer.
    third.exec("TRUNCATE visits")?;
    visit(third, 2)?;
    third.exec("UPDATE whole SET at = 20 WHERE at = 2; DELETE FROM whole WHERE at = 1")?;
    visit(third, 3)?;
    cluster.sync(3, 1)?;
    // And what only comes by the stream.
    disable(&cluster, third, first)?;
    visit(third, 4)?;
    second.exec(&format!(
        "SELECT ha.sub_create({}, {}, synchronize_data => true)",
        literal(&Cluster::subscription_name(first, second)),
        literal(&first.dsn())
    ))?;
    wait_copied(&cluster)?;
    enable(third, first)?;
    enable(third, second)?;
    cluster.wait_replicating()?;
    visit(third, 5)?;
    visit(first, 5)?;
    for (from, to) in [(1, 2), (1, 3), (3, 1), (3, 2)] {
        cluster.sync(from, to)?;
    }
    compare::identical(&cluster, &["visits", "whole"])?;

    // Once more, over rows that are there, while the third node writes.
    copy_again(&cluster, &["visits", "whole"])?;
    for at in 6..30 {
        visit(third, at)?;
    }
    wait_copied(&cluster)?;
    for (from, to) in [(1, 2), (3, 1), (3, 2)] {
        cluster.sync(from, to)?;
    }
    compare::identical(&cluster, &["visits", "whole"])
}

/// A node joins two nodes that update counters, as docs/guides/subscriptions.md describes, and copies a second time.
fn counters(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    let (first, second, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.everywhere(
        "CREATE TABLE counted (id int PRIMARY KEY, n bigint);
         SELECT ha.repset_add_table('default', 'counted'), ha.column_set_merge('counted', 'n', 'delta')",
    )?;
    cluster.subscribe(1, 3)?;
    cluster.subscribe(3, 1)?;
    cluster.wait_replicating()?;
    third.exec("INSERT INTO counted SELECT g, 0 FROM generate_series(1, 5) g")?;
    cluster.sync(3, 1)?;
    subscribe_later(third, second)?;
    let count = |node: &Node, times: usize| {
        let body = "UPDATE counted SET n = n + 1 WHERE id = 1 + i % 5";
        node.exec(&format!(
            "DO $$ BEGIN FOR i IN 1..{times} LOOP {body}; COMMIT; END LOOP; END $$"
        ))
    };
    let copied = |copy: &dyn Fn() -> Result<()>| {
        std::thread::scope(|scope| -> Result<()> {
            let counting = [first, third].map(|node| scope.spawn(move || count(node, 1500)));
            copy()?;
            wait_copied(&cluster)?;
            for counting in counting {
                counting
                    .join()
                    .map_err(|_| anyhow::anyhow!("the counting thread panicked"))??;
            }
            Ok(())
        })
    };
    copied(&|| {
        second.exec(&format!(
            "SELECT ha.sub_create({}, {}, synchronize_data => true)",
            literal(&Cluster::subscription_name(first, second)),
            literal(&first.dsn())
        ))
    })?;
    enable(third, second)?;
    cluster.wait_replicating()?;
    let all_agree = |wanted: &str| -> Result<()> {
        for (from, to) in [(1, 2), (1, 3), (3, 1), (3, 2)] {
            cluster.sync(from, to)?;
        }
        compare::identical(&cluster, &["counted"])?;
        let sum = second.text("SELECT sum(n) FROM counted")?;
        ensure!(sum == wanted, "{sum} were counted, not {wanted}");
        Ok(())
    };
    all_agree("3000")?;
    for round in 2..=stage.repetitions(2, 20) {
        copied(&|| copy_again(&cluster, &["counted"]))?;
        all_agree(&format!("{}", round * 3000))?;
    }
    Ok(())
}

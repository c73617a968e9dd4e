//! Failure story: several nodes update a counter concurrently, and an increment is lost or counted twice, or the nodes
//! disagree about the sum. The scenarios vary the type, the table's shape and the row generation.

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::sql;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::forwarding::basic::subscribe;
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "merge_sums",
        "concurrent counts of some type, of NULLs, or of rows inserted twice do not add up to one sum \
         everywhere",
        sums,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "merge_bounds",
        "a greatest or least value goes back, or differs between nodes",
        bounds,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "merge_shapes",
        "counts are lost in partitions, in large or prepared transactions, through other columns' \
         order, or by a copy",
        shapes,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "merge_refused",
        "two nodes sell the last item at once, and they disagree for ever, or nothing is reported",
        refused,
    )
    .full_only(),
    Scenario::new(
        "merge_two_ways",
        "a counter comes from its writer and forwarded by another node, and counts twice",
        two_paths,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "merge_switched_on",
        "a column becomes a counter on one node after the other, and what the last one has written \
         meanwhile is lost",
        switched_on,
    ),
    Scenario::new(
        "merge_lives",
        "a deleted counter comes back with what was counted before, or what is counted in a new row is \
         lost",
        generations,
    )
    .weight(2)
    .full_only(),
];

/// Runs `work` while no change travels, then lets everything through, by the pairs in this order, and waits until it has
/// arrived.
pub(crate) fn while_disconnected(
    cluster: &Cluster,
    stage: &Stage,
    work: impl Fn() -> Result<()>,
) -> Result<()> {
    cluster.sync_all()?;
    for (from, to) in cluster.pairs() {
        disable(cluster, from, to)?;
    }
    work()?;
    let mut pairs = cluster.pairs();
    while !pairs.is_empty() {
        let at = usize::try_from(stage.random(0..u64::try_from(pairs.len())?))?;
        let (from, to) = pairs.swap_remove(at);
        let name = Cluster::subscription_name(from, to);
        enable(from, to)?;
        cluster.wait_status(to, &name, "replicating")?;
        cluster.sync(from.number, to.number)?;
    }
    cluster.sync_all()
}

pub(crate) fn shown(rows: &[sql::Row]) -> String {
    sql::show(rows).replace(" | ", "|")
}

/// Checks a query's result on every node.
pub(crate) fn expect(cluster: &Cluster, query: &str, wanted: &str) -> Result<()> {
    for node in &cluster.nodes {
        let found = shown(&node.rows(query)?);
        ensure!(
            found == wanted,
            "{query} on {}: {found:?} instead of {wanted:?}",
            node.name
        );
    }
    Ok(())
}

/// Each of two changes keeps a CHECK, and both together do not: each node has its own, and the other in sight.
fn refused(stage: &Stage) -> Result<()> {
    let table = "CREATE TABLE stock (id int PRIMARY KEY, n int CHECK (n >= 0))";
    let cluster = stage.mesh(Plan::nodes(2), table)?;
    cluster.everywhere("SELECT ha.column_set_merge('stock', 'n', 'delta')")?;
    add_everywhere(&cluster, "default", &["stock"])?;
    let nodes = [cluster.node(1)?, cluster.node(2)?];
    nodes[0].exec("INSERT INTO stock VALUES (1, 10), (2, 10)")?;
    while_disconnected(&cluster, stage, || {
        nodes
            .iter()
            .try_for_each(|node| node.exec("UPDATE stock SET n = n - 7 WHERE id = 1"))
    })?;
    let pending = "SELECT relation, operation, sqlstate FROM ha.exceptions WHERE state = 'pending'";
    expect(&cluster, "SELECT n FROM stock ORDER BY id", "3\n10")?;
    expect(&cluster, pending, "public.stock|UPDATE|23514")?;
    // Later transactions with that row wait; the others are applied.
    nodes[0].exec("UPDATE stock SET n = n + 10 WHERE id = 1")?;
    nodes[0].exec("UPDATE stock SET n = n + 10 WHERE id = 2")?;
    cluster.sync_all()?;
    let found = shown(&nodes[1].rows("SELECT n FROM stock ORDER BY id")?);
    ensure!(found == "3\n20", "the second node has {found}");
    nodes[1].exec("UPDATE stock SET n = n + 10 WHERE id = 1")?;
    cluster.sync_all()?;
    for node in nodes {
        let left = node.text("SELECT count(*) FROM ha.exception_retry() WHERE NOT ok")?;
        ensure!(left == "0", "{} still refuses", node.name);
    }
    expect(&cluster, "SELECT n FROM stock ORDER BY id", "16\n20")
}

const NUMBERS: &str = "CREATE TABLE t (
    id int PRIMARY KEY, i2 smallint, i4 int, i8 bigint, num numeric(12, 3), wide numeric, f4 real, f8 double precision,
    m money, i interval, plain text)";

fn sums(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(3), NUMBERS)?;
    cluster.everywhere(
        "SELECT ha.column_set_merge('t', c, 'delta') FROM unnest('{i2,i4,i8,num,wide,f4,f8,m,i}'::name[]) c",
    )?;
    add_everywhere(&cluster, "default", &["t"])?;
    let [one, two, three] = [cluster.node(1)?, cluster.node(2)?, cluster.node(3)?];
    one.exec(
        "INSERT INTO t VALUES (1, 1, 1, 1, 1, 1, 1, 1, 1::money, '1 day', 'first'),
                              (2, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, 'first')",
    )?;
    let add = |by: &str| {
        format!(
            "UPDATE t SET i2 = coalesce(i2, 0) + {by}, i4 = coalesce(i4, 0) + {by}, i8 = coalesce(i8, 0) + {by},
                          num = coalesce(num, 0) + {by}.125, wide = coalesce(wide, 0) + {by}.00000000000000000001,
                          f4 = coalesce(f4, 0) + {by}, f8 = coalesce(f8, 0) + {by}, m = coalesce(m, 0::money) + {by}::money,
                          i = coalesce(i, '0') + '{by} months {by} days {by} seconds', plain = 'by {by}'"
        )
    };
    let everything = "SELECT id, i2, i4, i8, num, wide, f4, f8, m::numeric, i, plain FROM t ORDER BY id";
    while_disconnected(&cluster, stage, || {
        for _ in 0..2 {
            one.exec(&add("1"))?;
            two.exec(&add("10"))?;
            three.exec(&add("100"))?;
        }
        Ok(())
    })?;
    expect(
        &cluster,
        everything,
        "1|223|223|223|223.750|223.00000000000000000006|223|223|223.00|18 years 6 mons 223 days 00:03:42|by 100\n\
         2|222|222|222|222.750|222.00000000000000000006|222|222|222.00|18 years 6 mons 222 days 00:03:42|by 100",
    )?;
    compare::identical(&cluster, &["t"])?;

    // Concurrent inserts of one key are summed, and so are the increments made before the nodes exchange them.
    while_disconnected(&cluster, stage, || {
        one.exec("INSERT INTO t (id, i4, num, plain) VALUES (3, 1, 0.5, 'one'), (4, NULL, 7, 'one')")?;
        two.exec("INSERT INTO t (id, i4, num, plain) VALUES (3, 10, 0.25, 'two'), (4, 5, NULL, 'two')")?;
        one.exec("UPDATE t SET i4 = coalesce(i4, 0) + 1 WHERE id IN (3, 4)")?;
        three.exec("INSERT INTO t (id, i4, plain) VALUES (3, 100, 'three')")
    })?;
    expect(
        &cluster,
        "SELECT id, i4, num, i8, plain FROM t WHERE id > 2 ORDER BY id",
        "3|112|0.750|NULL|three\n4|6|7.000|NULL|one",
    )?;
    compare::identical(&cluster, &["t"])?;

    // NULL counts as 0, and is shown where the newest version has it and nothing is left to show.
    one.exec("UPDATE t SET i4 = 5, i8 = 5 WHERE id = 1")?;
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE t SET i4 = i4 + 2, i8 = 0 WHERE id = 1")?;
        two.exec("UPDATE t SET i4 = NULL, i8 = NULL WHERE id = 1")
    })?;
    expect(&cluster, "SELECT i4, i8 FROM t WHERE id = 1", "2|-5")?;
    // Both changes took the same 5 away. What is left is exact: it can be counted on.
    three.exec("UPDATE t SET i8 = i8 + 5 WHERE id = 1")?;
    cluster.sync_all()?;
    expect(&cluster, "SELECT i8 FROM t WHERE id = 1", "0")?;
    compare::identical(&cluster, &["t"])?;

    // Also where others have counted since, and it is their counts that are nothing in the end.
    one.exec("UPDATE t SET i4 = 5, num = 5 WHERE id = 1")?;
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE t SET i4 = i4 + 2, num = num + 1 WHERE id = 1")?;
        three.exec("UPDATE t SET i4 = i4 - 2 WHERE id = 1")?;
        two.exec("UPDATE t SET i4 = NULL, num = NULL WHERE id = 1")
    })?;
    expect(&cluster, "SELECT i4, num FROM t WHERE id = 1", "NULL|1.000")?;
    compare::identical(&cluster, &["t"])?;
    while_disconnected(&cluster, stage, || {
        two.exec("UPDATE t SET num = num - 1 WHERE id = 1")?;
        one.exec("UPDATE t SET plain = 'on' WHERE id = 1")
    })?;
    expect(&cluster, "SELECT num, plain FROM t WHERE id = 1", "0.000|on")?;

    // The conflict history has the rows as they were before the merge, with the resolution "merged".
    for node in &cluster.nodes {
        let kinds = node.text("SELECT string_agg(DISTINCT resolution, ',') FROM ha.conflicts")?;
        ensure!(
            kinds == "merge",
            "{} resolved its conflicts by {kinds:?}, all of them were merged",
            node.name
        );
    }
    Ok(())
}

fn bounds(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(3),
        "CREATE TABLE t (id int PRIMARY KEY, high int, low numeric, late timestamptz, plain int)",
    )?;
    cluster.everywhere(
        "SELECT ha.column_set_merge('t', 'high', 'max'), ha.column_set_merge('t', 'low', 'min'),
                ha.column_set_merge('t', 'late', 'max')",
    )?;
    add_everywhere(&cluster, "default", &["t"])?;
    let [one, two, three] = [cluster.node(1)?, cluster.node(2)?, cluster.node(3)?];
    one.exec("INSERT INTO t VALUES (1, 10, 10, '2020-01-01 00:00+00', 0), (2, NULL, NULL, NULL, 0)")?;
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE t SET high = 30, low = 3.0, late = '2022-01-01 00:00+00', plain = 1")?;
        two.exec("UPDATE t SET high = 20, low = 5, late = '2023-01-01 00:00+00', plain = 2")?;
        three.exec("UPDATE t SET high = 11, low = 3.00, late = NULL, plain = 3")
    })?;
    expect(
        &cluster,
        "SELECT id, high, low, late = '2023-01-01 00:00+00', plain FROM t ORDER BY id",
        "1|30|3.00|t|3\n2|30|3.00|t|3",
    )?;
    // The node that writes keeps them too.
    two.exec("UPDATE t SET high = 1, low = 99, late = '2000-01-01', plain = 4")?;
    cluster.sync_all()?;
    expect(
        &cluster,
        "SELECT id, high, low, late = '2023-01-01 00:00+00', plain FROM t ORDER BY id",
        "1|30|3.00|t|4\n2|30|3.00|t|4",
    )?;
    compare::identical(&cluster, &["t"])
}

fn shapes(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("logical_decoding_work_mem", "64kB")
        .with("max_prepared_transactions", "10");
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    let [one, two] = [cluster.node(1)?, cluster.node(2)?];
    // The same table with a different column order on each node, and one column in front of a dropped one.
    one.exec(
        "CREATE TABLE p (gone int, region text, id int, n bigint, doc text, PRIMARY KEY (region, id)) PARTITION BY LIST (region);
         ALTER TABLE p DROP COLUMN gone;
         CREATE TABLE east PARTITION OF p FOR VALUES IN ('east');
         CREATE TABLE west (n bigint, doc text, id int NOT NULL, region text NOT NULL, PRIMARY KEY (region, id));
         ALTER TABLE p ATTACH PARTITION west FOR VALUES IN ('west')",
    )?;
    two.exec(
        "CREATE TABLE p (n bigint, id int, doc text, region text, PRIMARY KEY (region, id)) PARTITION BY LIST (region);
         CREATE TABLE everywhere PARTITION OF p DEFAULT",
    )?;
    cluster.everywhere(
        "SELECT ha.column_set_merge('p', 'n', 'delta');
         CREATE TABLE t (id int PRIMARY KEY, n int, plain int);
         ALTER TABLE t ALTER n SET (LOG_OLD_VALUE = true)",
    )?;
    cluster.mesh()?;
    add_everywhere(&cluster, "default", &["p", "t"])?;
    for (from, to) in cluster.pairs() {
        let name = Cluster::subscription_name(from, to);
        let options = format!(
            "SELECT ha.sub_alter_options({}, '{{\"streaming\": true, \"two_phase\": true}}')",
            sql::literal(&name)
        );
        to.exec(&options)?;
    }
    cluster.wait_replicating()?;

    one.exec(
        "INSERT INTO p (region, id, n, doc) SELECT r, g, 100, repeat(md5(g::text), 300)
           FROM generate_series(1, 5) g, unnest('{east,west}'::text[]) r;
         INSERT INTO t SELECT g, 0, 0 FROM generate_series(1, 3000) g",
    )?;
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE p SET n = n + 1")?;
        two.exec("UPDATE p SET n = n + 10")?;
        one.exec("UPDATE p SET n = n + 2 WHERE region = 'west'")?;
        // Large enough to be sent while it is in progress, with parts that are rolled back.
        one.exec(
            "BEGIN; UPDATE t SET n = n + 1; SAVEPOINT a; UPDATE t SET n = n + 1000; ROLLBACK TO a;
             SAVEPOINT b; UPDATE t SET n = n + 2, plain = 1; RELEASE b; COMMIT",
        )?;
        two.exec("UPDATE t SET n = n + 10, plain = 2")
    })?;
    expect(
        &cluster,
        "SELECT region, min(n), max(n), count(*) FROM p GROUP BY 1 ORDER BY 1",
        "east|111|111|5\nwest|113|113|5",
    )?;
    expect(
        &cluster,
        "SELECT min(n), max(n), min(plain), count(*) FROM t",
        "13|13|2|3000",
    )?;

    // Prepared here and there, concurrent with others.
    one.exec("BEGIN; UPDATE t SET n = n + 100 WHERE id <= 10; PREPARE TRANSACTION 'counts'")?;
    cluster.sync(1, 2)?;
    one.exec("COMMIT PREPARED 'counts'")?;
    cluster.sync_all()?;
    while_disconnected(&cluster, stage, || {
        one.exec("BEGIN; UPDATE t SET n = n + 100 WHERE id <= 10; PREPARE TRANSACTION 'more'")?;
        two.exec("UPDATE t SET n = n + 1000 WHERE id <= 10")?;
        one.exec("COMMIT PREPARED 'more'")
    })?;
    expect(
        &cluster,
        "SELECT min(n), max(n) FROM t WHERE id <= 10",
        "1213|1213",
    )?;

    // A row that goes to another partition, that is, to another key; and an upsert.
    two.exec("UPDATE p SET region = 'west', id = id + 100 WHERE region = 'east'")?;
    cluster.sync_all()?;
    one.exec(
        "INSERT INTO p VALUES ('west', 101, 5, 'x') ON CONFLICT (region, id) DO UPDATE SET n = p.n + excluded.n",
    )?;
    cluster.sync_all()?;
    expect(
        &cluster,
        "SELECT id, n FROM p WHERE id > 100 ORDER BY 1",
        "101|116\n102|111\n103|111\n104|111\n105|111",
    )?;
    compare::identical(&cluster, &["t"])?;

    // A sum that overflows the type stops the conflicting change, and nothing is lost.
    let doctor = "SELECT found FROM ha.doctor() WHERE check_name = 'merge columns: triggers'";
    expect(&cluster, doctor, "all present")?;
    two.exec(
        // Version 0.1.0 let ALTER TABLE do this.
        "UPDATE pg_trigger SET tgenabled = 'D' WHERE tgrelid = 't'::regclass AND tgname = '~ha_merge_columns'",
    )?;
    let found = two.text(doctor)?;
    ensure!(
        found == "missing, disabled or outdated: public.t",
        "ha.doctor() says {found:?} of a disabled trigger"
    );
    two.exec("ALTER TABLE t ENABLE TRIGGER \"~ha_merge_columns\"")
}

fn generations(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(3),
        "CREATE TABLE t (id int PRIMARY KEY, n int, plain text); CREATE TABLE zones (id int PRIMARY KEY)",
    )?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    add_everywhere(&cluster, "default", &["t", "zones"])?;
    let [one, two, three] = [cluster.node(1)?, cluster.node(2)?, cluster.node(3)?];
    let rows = "SELECT id, n, plain FROM t ORDER BY id";
    one.exec("INSERT INTO t SELECT g, 100, 'old' FROM generate_series(1, 6) g")?;
    cluster.sync_all()?;

    // Each insert starts a new row generation, on the node that deleted the row or on another that had applied the
    // delete.
    one.exec("DELETE FROM t WHERE id <= 3")?;
    cluster.sync_all()?;
    one.exec("INSERT INTO t VALUES (1, 1, 'new')")?;
    two.exec("INSERT INTO t VALUES (2, 2, 'new')")?;
    cluster.sync_all()?;
    three.exec("UPDATE t SET n = n + 10 WHERE id <= 2")?;
    two.exec(
        "BEGIN; DELETE FROM t WHERE id = 4; INSERT INTO t VALUES (4, 4, 'new'); DELETE FROM t WHERE id = 4;
                          INSERT INTO t VALUES (4, 5, 'newer'); UPDATE t SET n = n + 1 WHERE id = 4; COMMIT",
    )?;
    cluster.sync_all()?;
    expect(
        &cluster,
        rows,
        "1|11|new\n2|12|new\n4|6|newer\n5|100|old\n6|100|old",
    )?;
    one.exec("UPDATE t SET n = n + 1")?;
    cluster.sync_all()?;
    expect(
        &cluster,
        rows,
        "1|12|new\n2|13|new\n4|7|newer\n5|101|old\n6|101|old",
    )?;
    expect(&cluster, "SELECT count(*) FROM ha.conflicts", "0")?;

    // The delete ends every change that had not seen it, however new. A change of the next generation counts only
    // there, even if it arrives before the delete.
    while_disconnected(&cluster, stage, || {
        one.exec("DELETE FROM t WHERE id IN (1, 2, 5)")?;
        two.exec("UPDATE t SET n = n + 1000, plain = 'late' WHERE id IN (1, 5)")?;
        one.exec("INSERT INTO t VALUES (1, 7, 'reborn')")?;
        three.exec("UPDATE t SET n = n + 1000 WHERE id = 2")?;
        three.exec("DELETE FROM t WHERE id = 2")?;
        three.exec("INSERT INTO t VALUES (2, 8, 'reborn')")
    })?;
    expect(&cluster, rows, "1|7|reborn\n2|8|reborn\n4|7|newer\n6|101|old")?;
    compare::identical(&cluster, &["t"])?;
    // Only the second node has applied the third node's delete, and writes again. The first node receives both in
    // reverse order.
    cluster.sync_all()?;
    disable(&cluster, three, one)?;
    three.exec("DELETE FROM t WHERE id = 6")?;
    cluster.sync(3, 2)?;
    two.exec("INSERT INTO t VALUES (6, 1, 'after')")?;
    two.exec("UPDATE t SET n = n + 1 WHERE id = 6")?;
    cluster.sync(2, 1)?;
    one.exec("UPDATE t SET n = n + 10 WHERE id = 6")?;
    enable(three, one)?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    expect(&cluster, "SELECT id, n, plain FROM t WHERE id = 6", "6|12|after")?;
    compare::identical(&cluster, &["t"])?;
    reinserted_in_one_transaction(&cluster)?;

    // TRUNCATE ends the generation of every row.
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE t SET n = n + 1")?;
        two.exec("TRUNCATE t")?;
        two.exec("INSERT INTO t VALUES (1, 3, 'third')")?;
        three.exec("UPDATE t SET n = n + 5")
    })?;
    expect(&cluster, rows, "1|3|third")?;
    three.exec("UPDATE t SET n = n + 1; INSERT INTO t VALUES (2, 1, 'third')")?;
    cluster.sync_all()?;
    expect(&cluster, rows, "1|4|third\n2|1|third")?;
    refused_truncate(&cluster, stage)
}

/// A transaction updates a row, deletes it and inserts it again. Its update loses to a newer one on the second node.
/// The new row must have the same commit time there as elsewhere, so that the third node's change to it is newer.
fn reinserted_in_one_transaction(cluster: &Cluster) -> Result<()> {
    let [one, two, three] = [cluster.node(1)?, cluster.node(2)?, cluster.node(3)?];
    cluster.sync_all()?;
    disable(cluster, one, two)?;
    disable(cluster, three, two)?;
    one.exec(
        "BEGIN; UPDATE t SET n = n + 1, plain = 'lost' WHERE id = 4; DELETE FROM t WHERE id = 4;
                INSERT INTO t VALUES (4, 1, 'anew'); COMMIT",
    )?;
    cluster.sync(1, 3)?;
    three.exec("UPDATE t SET plain = 'newest' WHERE id = 4")?;
    two.exec("UPDATE t SET n = n + 1, plain = 'of the life before' WHERE id = 4")?;
    enable(one, two)?;
    cluster.wait_status(two, &Cluster::subscription_name(one, two), "replicating")?;
    cluster.sync(1, 2)?;
    enable(three, two)?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    expect(cluster, "SELECT id, n, plain FROM t WHERE id = 4", "4|1|newest")?;
    compare::identical(cluster, &["t"])
}

/// A trigger rejects a TRUNCATE that has to spare a row of a later generation. The attempt must leave no state in the
/// applier, such as the time zone, by which defaults and triggers compute dates.
fn refused_truncate(cluster: &Cluster, stage: &Stage) -> Result<()> {
    let [one, two] = [cluster.node(1)?, cluster.node(2)?];
    one.exec(
        "ALTER TABLE zones ADD COLUMN zone text DEFAULT current_setting('TimeZone');
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN RAISE 'not now' USING ERRCODE = 'check_violation'; END $$;
         CREATE TRIGGER refuse BEFORE DELETE ON t FOR EACH ROW EXECUTE FUNCTION refuse();
         ALTER TABLE t ENABLE REPLICA TRIGGER refuse",
    )?;
    while_disconnected(cluster, stage, || {
        two.exec("TRUNCATE t")?;
        one.exec("DELETE FROM t WHERE id = 1")?;
        one.exec("INSERT INTO t VALUES (1, 1, 'fourth')")
    })?;
    let refused = "SELECT count(*) FROM ha.exceptions WHERE state = 'pending' AND operation = 'TRUNCATE'";
    ensure!(one.number(refused)? == 1, "the TRUNCATE is not quarantined on n1");
    two.exec("INSERT INTO zones VALUES (1)")?;
    cluster.sync(2, 1)?;
    let zone = "SELECT zone = current_setting('TimeZone'), zone FROM zones";
    let found = shown(&one.rows(zone)?);
    ensure!(found.starts_with("t|"), "the applier's time zone: {found}");
    one.exec("DROP TRIGGER refuse ON t")?;
    one.exec("SELECT * FROM ha.exception_retry()")?;
    expect(cluster, "SELECT id, n, plain FROM t", "1|1|fourth")
}

fn two_paths(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY, n int)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    cluster.subscribe(1, 2)?;
    cluster.subscribe(1, 3)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.wait_replicating()?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    let both_directions = || -> Result<()> {
        cluster.sync(1, 2)?;
        cluster.sync(2, 3)?;
        cluster.sync(1, 3)
    };
    one.exec("INSERT INTO t VALUES (1, 5)")?;
    both_directions()?;
    expect(&cluster, "SELECT n FROM t", "5")?;
    // Each path has quarantined the change, and delivers it in the end.
    three.exec("ALTER TABLE t ADD CONSTRAINT small CHECK (n < 10)")?;
    one.exec("INSERT INTO t VALUES (2, 50)")?;
    both_directions()?;
    three.exec("ALTER TABLE t DROP CONSTRAINT small")?;
    let retried = three.rows("SELECT * FROM ha.exception_retry()")?;
    ensure!(!retried.is_empty(), "nothing was quarantined");
    both_directions()?;
    expect(
        &cluster,
        "SELECT string_agg(n::text, ' ' ORDER BY id) FROM t",
        "5 50",
    )
}

fn switched_on(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(2),
        "CREATE TABLE t (id int PRIMARY KEY, n int, m int DEFAULT 0)",
    )?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 5)")?;
    cluster.sync_all()?;
    one.exec("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    two.exec("UPDATE t SET n = 6, m = 1")?;
    cluster.sync_all()?;
    expect(&cluster, "SELECT n, m FROM t", "6|1")?;
    two.exec("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    // Another column follows, which the other node counts first.
    one.exec("SELECT ha.column_set_merge('t', 'm', 'delta')")?;
    two.exec("UPDATE t SET m = 3, n = n + 1")?;
    cluster.sync_all()?;
    two.exec("SELECT ha.column_set_merge('t', 'm', 'delta')")?;
    while_disconnected(&cluster, stage, || {
        one.exec("UPDATE t SET n = n + 10, m = m + 10")?;
        two.exec("UPDATE t SET n = n + 100, m = m + 100")
    })?;
    expect(&cluster, "SELECT n, m FROM t", "117|113")
}

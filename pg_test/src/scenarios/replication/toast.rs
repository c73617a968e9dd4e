//! Failure story: a large value, stored out of line, is not in the WAL of an update that left it alone. The row arrives
//! without it, as NULL, or is not found by it.

use anyhow::{Result, ensure};

use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "toast_unchanged",
        "an update, a move or a delete of a row with large values loses them or does not find the row",
        unchanged,
    )
    .full_only(),
    Scenario::new(
        "toast_entering",
        "a row that has to be inserted comes without a large value that did not change",
        entering,
    )
    .full_only(),
];

/// Tables with TOASTed values: outside the key, in the key, with whole rows as identity, and in partitions.
const TABLES: &str = "
    CREATE TABLE beside (id int PRIMARY KEY, n int, big text, other bytea);
    ALTER TABLE beside ALTER big SET STORAGE EXTERNAL; ALTER TABLE beside ALTER other SET STORAGE EXTERNAL;
    CREATE TABLE within (k text PRIMARY KEY, n int, big text) WITH (toast_tuple_target = 128);
    ALTER TABLE within ALTER k SET STORAGE EXTERNAL; ALTER TABLE within ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE whole (k text, n int, big text, j json, p point) WITH (toast_tuple_target = 128);
    ALTER TABLE whole REPLICA IDENTITY FULL; ALTER TABLE whole ALTER big SET STORAGE EXTERNAL;
    ALTER TABLE whole ALTER j SET STORAGE EXTERNAL;
    CREATE TABLE parts (id int, k int, n int, big text, PRIMARY KEY (id, k)) PARTITION BY LIST (k);
    ALTER TABLE parts ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE parts1 PARTITION OF parts FOR VALUES IN (1); CREATE TABLE parts2 PARTITION OF parts FOR VALUES IN (2);";

const ALL: [&str; 4] = ["beside", "within", "whole", "parts"];

fn unchanged(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(3), TABLES)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for table in ALL {
        cluster.everywhere(&format!("SELECT ha.repset_add_table('default', '{table}')"))?;
    }
    // The subscriber may keep them otherwise: compressed, or in the row.
    two.exec(
        "ALTER TABLE beside ALTER big SET STORAGE EXTENDED; ALTER TABLE whole ALTER big SET STORAGE PLAIN",
    )?;
    one.exec(
        "INSERT INTO beside SELECT i, 0, repeat(chr(96 + i), 9000), decode(repeat('ab', 9000), 'hex') FROM generate_series(1, 6) i;
         INSERT INTO within SELECT repeat(chr(96 + i), 900), 0, repeat(chr(96 + i), 5000) FROM generate_series(1, 6) i;
         INSERT INTO whole SELECT repeat('k', i), 0, repeat(chr(96 + i), 3000), to_json(repeat(chr(96 + i), 5000)), point(i, -0.0)
           FROM generate_series(1, 6) i;
         INSERT INTO parts SELECT i, 1, 0, repeat(chr(96 + i), 9000) FROM generate_series(1, 6) i;",
    )?;
    cluster.sync_all()?;
    let stored = one.number("SELECT count(*) FROM within WHERE pg_column_size(k) >= 900")?;
    ensure!(stored == 6, "the keys are not as large as they should be");
    let toasted =
        one.number("SELECT pg_relation_size(reltoastrelid) FROM pg_class WHERE relname = 'within'")?;
    ensure!(toasted > 0, "nothing of table within is out of line");
    one.exec(
        "UPDATE beside SET n = 1; UPDATE beside SET id = id + 10 WHERE id = 2; UPDATE beside SET big = NULL WHERE id = 3;
         UPDATE beside SET other = 'x' WHERE id = 4;
         UPDATE within SET n = 1; UPDATE within SET k = k || 'z' WHERE k LIKE 'b%'; DELETE FROM within WHERE k LIKE 'c%';
         UPDATE whole SET n = 1; UPDATE whole SET k = 'new' WHERE k = 'kk'; DELETE FROM whole WHERE k = 'kkk';
         UPDATE parts SET n = 1; UPDATE parts SET k = 2 WHERE id < 4; DELETE FROM parts WHERE id = 5;",
    )?;
    cluster.sync_all()?;
    compare::identical(&cluster, &ALL)?;
    // Another node goes on with rows that it got so, and the third gets both.
    two.exec(
        "UPDATE beside SET n = 2; UPDATE within SET n = 2; UPDATE whole SET n = 2; UPDATE parts SET n = 2, k = 3 - k;
         DELETE FROM whole WHERE k = 'k'; DELETE FROM within WHERE k LIKE 'd%'",
    )?;
    cluster.sync_all()?;
    compare::identical(&cluster, &ALL)?;
    for node in 1..=3 {
        cluster.node(node)?.expect(
            "SELECT (SELECT sum(length(big)) FROM beside), (SELECT sum(length(big)) FROM within), \
                    (SELECT sum(length(j::text)) FROM whole), (SELECT sum(length(big)) FROM parts)",
            "45000 | 20000 | 20008 | 45000",
        )?;
    }
    Ok(())
}

fn entering(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_retry_delay", "10ms"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "CREATE TYPE color AS ENUM ('red', 'blue'); CREATE DOMAIN number AS int;
         CREATE TABLE f (id number, c color, region text, big text, arr int[], at timestamptz[], PRIMARY KEY (region, c, id));
         ALTER TABLE f ALTER big SET STORAGE EXTERNAL; ALTER TABLE f ALTER arr SET STORAGE EXTERNAL;
         ALTER TABLE f ALTER at SET STORAGE EXTERNAL;
         CREATE TABLE heir (LIKE f INCLUDING ALL) INHERITS (f);
         CREATE TABLE pf (id int, k int, big text, PRIMARY KEY (id, k)) PARTITION BY RANGE (k);
         CREATE TABLE pf1 PARTITION OF pf FOR VALUES FROM (0) TO (100); ALTER TABLE pf1 ALTER big SET STORAGE EXTERNAL;
         SELECT ha.repset_add_table('default', 'f', row_filter => 'region = ''eu''');
         SELECT ha.repset_add_table('default', 'pf', row_filter => 'k > 50');",
    )?;
    two.exec(
        "CREATE TYPE color AS ENUM ('blue', 'red');
         CREATE TABLE f (id bigint, c color, region text, big text, arr int[], at timestamptz[], PRIMARY KEY (region, c, id));
         CREATE TABLE pf (id int, k int, big text, PRIMARY KEY (id, k))",
    )?;
    one.exec(
        // It has no rights on the tables.
        "CREATE ROLE link LOGIN REPLICATION IN ROLE ha_replication; CREATE ROLE owner; ALTER TABLE pf OWNER TO owner;
         GRANT USAGE ON SCHEMA public TO owner",
    )?;
    let dsn = one.dsn().replace("user=postgres", "user=link");
    cluster.subscribe_through(&dsn, 1, 2)?;
    cluster.wait_replicating()?;
    let insert = |id: u32, table: &str| {
        format!(
            "INSERT INTO {table} SELECT {id}, 'red', 'us', repeat('it''s \\ {id} ä', 1000), array_agg(i), \
                    array_agg(timestamptz '2020-02-03 04:05:06+00' + i * interval '1 s') FROM generate_series(1, 3000) i;"
        )
    };
    let wanted =
        "SELECT id, md5(big), md5(arr::text), md5(at::text) FROM ONLY f WHERE region = 'eu' ORDER BY id";
    let same = |when: &str| -> Result<()> {
        cluster.sync(1, 2)?;
        let (left, right) = (one.rows(wanted)?, two.rows(wanted)?);
        ensure!(
            !left.is_empty() && left == right,
            "{when}: {left:?} became {right:?}"
        );
        Ok(())
    };
    // An heir has a row with the same key, of its own.
    one.exec(&format!(
        "{} {} {} {} UPDATE ONLY f SET region = 'eu'",
        insert(1, "heir"),
        insert(1, "f"),
        insert(2, "f"),
        insert(3, "f")
    ))?;
    same("rows that entered")?;
    one.exec("INSERT INTO pf SELECT 1, 1, repeat('p', 9000); UPDATE pf SET k = 60")?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .expect("SELECT id, k, length(big) FROM pf", "1 | 60 | 9000")?;

    // Late, when the provider has something else: another value, no row, another key.
    disable(&cluster, one, two)?;
    one.exec(&format!(
        "{} {} {} {} UPDATE ONLY f SET region = 'eu' WHERE id > 3;
             UPDATE ONLY f SET big = repeat('new', 3000) WHERE id = 4; DELETE FROM ONLY f WHERE id = 5;
             UPDATE ONLY f SET id = 60 WHERE id = 6; UPDATE ONLY f SET region = 'us' WHERE id = 7;
             UPDATE ONLY f SET big = 'inline' WHERE id = 60;",
        insert(4, "f"),
        insert(5, "f"),
        insert(6, "f"),
        insert(7, "f")
    ))?;
    enable(one, two)?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .expect("SELECT id FROM f WHERE id > 3 ORDER BY id", "4\n60")?;
    // The one that got another key arrived with it, whole.
    one.exec("UPDATE ONLY f SET region = 'us' WHERE id = 60; UPDATE ONLY f SET region = 'eu' WHERE id = 60")?;
    same("rows that changed meanwhile")?;

    // A value that the provider can no longer supply does not stop the stream.
    disable(&cluster, one, two)?;
    one.exec(&format!(
        "{} UPDATE ONLY f SET region = 'eu' WHERE id = 8; ALTER TABLE f RENAME big TO large",
        insert(8, "f")
    ))?;
    one.exec("INSERT INTO pf SELECT 2, 60, 'after'")?;
    enable(one, two)?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .expect("SELECT id, big FROM pf WHERE id = 2", "2 | after")?;
    cluster.node(2)?.expect(
        "SELECT sqlstate FROM ha.exceptions WHERE state = 'pending'",
        "42703",
    )?;
    let message = two.text("SELECT message FROM ha.exceptions")?;
    ensure!(
        message.contains("public.f") && message.contains("\"big\"") && message.contains("does not exist"),
        "the error should name table, column and reason: {message}"
    );
    one.exec("ALTER TABLE f RENAME large TO big")?;
    cluster
        .node(2)?
        .expect("SELECT ok FROM ha.exception_retry()", "t")?;
    same("once the provider answers")
}

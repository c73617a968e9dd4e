//! Kept plans against a plain server: the same messages, and at most twice the pages.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use super::super::single;
use super::super::wire::{Answer, SYNC, Wire, message, parse, query};
use super::DATABASES;
use crate::harness::cluster::{Cluster, Plan};
use crate::runner::scenario::Stage;

const SCHEMA: &str = "
    CREATE SCHEMA other;
    CREATE TABLE items (id int PRIMARY KEY, name varchar(8), price numeric, tenant text, at timestamp);
    INSERT INTO items SELECT n, 'item', n / 3.0, 't' || n % 2, '2026-01-01 13:45' FROM generate_series(1, 3000) n;
    CREATE TABLE other.items AS SELECT id, 'other'::varchar(8) name, price, tenant, at FROM items;
    ALTER TABLE other.items ADD PRIMARY KEY (id);
    CREATE TABLE lines (item int, n int); CREATE INDEX ON lines (item);
    INSERT INTO lines SELECT n % 3000, n FROM generate_series(1, 9000) n;
    CREATE TABLE parts (id int, v text) PARTITION BY RANGE (id);
    CREATE TABLE part1 PARTITION OF parts FOR VALUES FROM (0) TO (5);
    CREATE TABLE part2 (id int, v text); INSERT INTO part2 VALUES (7, 'late');
    INSERT INTO parts SELECT n % 5, 'early' FROM generate_series(1, 5) n;
    CREATE VIEW named AS SELECT id, name FROM items;
    CREATE DOMAIN positive AS int;
    CREATE FUNCTION inlined(int) RETURNS text LANGUAGE sql STABLE AS 'SELECT name::text FROM items WHERE id = $1';
    CREATE FUNCTION fixed() RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$BEGIN RETURN current_setting('app.tenant'); END$$;
    CREATE FUNCTION twice(int) RETURNS int LANGUAGE plpgsql STABLE AS 'BEGIN RETURN $1 * 2; END';
    CREATE POLICY own ON items USING (tenant = current_setting('app.tenant'));
    GRANT USAGE ON SCHEMA other TO PUBLIC; GRANT ALL ON ALL TABLES IN SCHEMA public, other TO PUBLIC;
    ANALYZE";

/// The values that a parameter takes. `-` is NULL.
const IDS: &[&str] = &["1", "2", "3", "4", "7", "2999", "5000", "0", "-"];
const NAMES: &[&str] = &["a", "b", "far too long", "-"];
const COUNTS: &[&str] = &["1", "2", "2", "2", "0", "-1", "-"];
const TIMES: &[&str] = &["2026-02-02 13:45", "2026-03-03 08:00"];

const STATEMENTS: &[(&str, &[&[&str]])] = &[
    ("SELECT * FROM items WHERE id = $1", &[IDS]),
    ("SELECT name, price FROM items WHERE id = 2", &[]),
    ("SELECT * FROM named WHERE id = $1", &[IDS]),
    (
        "SELECT n, name FROM lines JOIN items ON id = item WHERE item = $1 ORDER BY n LIMIT $2",
        &[IDS, COUNTS],
    ),
    (
        "SELECT id, $2::int8 FROM items WHERE id = $1 LIMIT 1 OFFSET $2",
        &[IDS, COUNTS],
    ),
    (
        "UPDATE items SET name = $2 WHERE id = $1 RETURNING name",
        &[IDS, NAMES],
    ),
    (
        "UPDATE items SET at = $2 WHERE id = $1 RETURNING at",
        &[IDS, TIMES],
    ),
    (
        "INSERT INTO items (id, name) VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET name = $2 RETURNING id",
        &[IDS, NAMES],
    ),
    ("SELECT 10 / $2::int FROM items WHERE id = $1", &[IDS, COUNTS]),
    (
        "SELECT CASE WHEN $2::int <> 0 THEN 10 / $2::int END FROM items WHERE id = $1",
        &[IDS, COUNTS],
    ),
    (
        "SELECT CASE WHEN $2::int < 99 THEN id ELSE 1 / 0 END FROM items WHERE id = $1",
        &[IDS, COUNTS],
    ),
    (
        "SELECT CASE WHEN id = 1 THEN 10 / $2::int END FROM items WHERE id = $1",
        &[IDS, COUNTS],
    ),
    ("SELECT id::positive FROM items WHERE id = $1", &[IDS]),
    ("SELECT inlined(id), fixed() FROM items WHERE id = $1", &[IDS]),
    (
        "SELECT twice(id), (1 / 3::float8)::text FROM items WHERE id = $1",
        &[IDS],
    ),
    ("SELECT v FROM parts WHERE id = $1", &[IDS]),
    ("SELECT count(*) FROM parts", &[]),
    ("SELECT id FROM items WHERE id = $1 FOR UPDATE", &[IDS]),
];

/// What a client does between its statements.
const OWN_CHANGES: &[&str] = &[
    "SET search_path = other, public",
    "RESET search_path",
    "SET app.tenant = 't0'",
    "SET app.tenant = 't1'",
    "SET ROLE reader",
    "RESET ROLE",
    "SET extra_float_digits = -5",
    "RESET extra_float_digits",
    "SET row_security = off",
    "RESET row_security",
    "CREATE TEMP TABLE items AS SELECT 1 id, 'temp'::varchar(8) name, 1.0 price, 't1' tenant, 'epoch'::timestamp at",
    "DISCARD TEMP",
];

/// What the owner does beside it.
const OTHER_CHANGES: &[&str] = &[
    "ALTER TABLE items ENABLE ROW LEVEL SECURITY",
    "ALTER TABLE items DISABLE ROW LEVEL SECURITY",
    "ALTER TABLE items ALTER at TYPE date",
    "ALTER TABLE items ALTER at TYPE timestamp",
    "ALTER TABLE items ADD extra int DEFAULT 5",
    "ALTER TABLE items DROP extra",
    "DROP INDEX lines_item_idx",
    "CREATE INDEX lines_item_idx ON lines (item)",
    "ALTER TABLE parts ATTACH PARTITION part2 FOR VALUES FROM (5) TO (10)",
    "ALTER TABLE parts DETACH PARTITION part2",
    "CREATE TABLE heir () INHERITS (items); INSERT INTO heir (id, name) VALUES (5000, 'heir')",
    "DROP TABLE heir",
    "ALTER DOMAIN positive ADD CONSTRAINT above CHECK (VALUE > 2)",
    "ALTER DOMAIN positive DROP CONSTRAINT above",
    "CREATE OR REPLACE VIEW named AS SELECT id, name FROM other.items",
    "CREATE OR REPLACE VIEW named AS SELECT id, name FROM public.items",
    "CREATE OR REPLACE FUNCTION twice(int) RETURNS int LANGUAGE sql STABLE AS 'SELECT $1 * 3'",
    "CREATE OR REPLACE FUNCTION twice(int) RETURNS int LANGUAGE plpgsql STABLE AS 'BEGIN RETURN $1 * 2; END'",
    "REVOKE SELECT ON lines FROM PUBLIC",
    "GRANT SELECT ON lines TO PUBLIC",
    "ANALYZE",
];

const KEPT_PLANS: &str = "SELECT count(*) FROM pg_backend_memory_contexts WHERE name = 'pg_ha kept plan'";

/// Sends an unnamed statement as node-postgres does.
fn ask(client: &mut Wire, sql: &str, values: &[&str]) -> Result<Answer> {
    let mut parameters = (values.len() as u16).to_be_bytes().to_vec();
    for value in values {
        let is_null = *value == "-";
        parameters.extend(if is_null { -1 } else { value.len() as i32 }.to_be_bytes());
        parameters.extend(value.bytes().filter(|_| !is_null));
    }
    client.ask(&[
        &parse("", sql),
        &message(b'B', &[&[0; 4], &parameters, &[0; 2]]),
        &message(b'D', &[b"P\0"]),
        &message(b'E', &[&[0; 5]]),
        SYNC,
    ])
}

/// One server with one backend in each pool, so that its plans can be counted.
fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    let plan = Plan::nodes(1).with("app.tenant", "t1").with("autovacuum", "off");
    let cluster = single(stage, plan.with("ha.router_pool_size", "1"))?;
    let roles = "CREATE ROLE app LOGIN IN ROLE pg_read_all_stats; CREATE ROLE reader ROLE app IN ROLE pg_read_all_stats";
    cluster.node(1)?.exec(roles)?;
    Ok(cluster)
}

pub(super) fn answers(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let node = cluster.node(1)?;
    let (mut owners, mut clients) = (Vec::new(), Vec::new());
    for (database, port) in DATABASES.into_iter().zip([node.port, node.router_port()]) {
        node.exec(&format!("CREATE DATABASE {database}"))?;
        node.on(database).exec(SCHEMA)?;
        owners.push(Wire::connect(node.port, "postgres", database, &[])?);
        clients.push(Wire::connect(port, "app", database, &[])?);
    }
    let (mut history, mut most_kept) = (Vec::new(), 0);
    for _ in 0..stage.repetitions(1200, 20_000) {
        let (sql, parameters) = stage.pick(STATEMENTS).context("no statement")?;
        // A plan is kept before the change, and met again after it.
        for use_number in 0..16 {
            if use_number == 9 && stage.random(0..3) == 0 {
                let (sessions, changes) = match stage.random(0..2) {
                    0 => (&mut clients, OWN_CHANGES),
                    _ => (&mut owners, OTHER_CHANGES),
                };
                let change = *stage.pick(changes).context("no change")?;
                history.push(change);
                for session in sessions {
                    session.ask(&[&query(change)])?;
                }
            }
            let values = Vec::from_iter(parameters.iter().filter_map(|all| stage.pick(all).copied()));
            let plain = ask(&mut clients[0], sql, &values)?;
            let routed = ask(&mut clients[1], sql, &values)?;
            let changes = &history[history.len().saturating_sub(8)..];
            ensure_rows!(
                plain == routed,
                "{sql} with {values:?} after {changes:#?}\nplain: {plain:?}\nrouted: {routed:?}"
            );
        }
        most_kept = most_kept.max(clients[1].run(KEPT_PLANS)?.parse()?);
    }
    ensure!(most_kept >= 5, "at most {most_kept} plans were kept");
    stage.measured(format!("up to {most_kept} plans were kept"));
    Ok(())
}

/// Customer 0 has half of the orders, and each other one has ten.
const SKEWED: &str = "
    CREATE TABLE customers (id int PRIMARY KEY, name text); CREATE INDEX ON customers (name text_pattern_ops);
    INSERT INTO customers SELECT n, 'name' || n FROM generate_series(0, 1999) n;
    CREATE TABLE orders (id int PRIMARY KEY, customer int, even int, state int, filler char(200));
    INSERT INTO orders SELECT n, n % 2 * (n % 4000 / 2), n % 4000, n % 4, '' FROM generate_series(1, 40000) n;
    CREATE INDEX ON orders (customer); CREATE INDEX ON orders (even); CREATE INDEX ON orders (state);
    CREATE VIEW own_orders AS SELECT * FROM orders WHERE customer = current_setting('app.tenant')::int;
    CREATE TABLE growing (id int PRIMARY KEY, filler char(200)); INSERT INTO growing SELECT generate_series(1, 20), '';
    CREATE TABLE lines AS SELECT n % 20000 AS of_order, n FROM generate_series(1, 100000) n; CREATE INDEX ON lines (of_order);
    ANALYZE;
    CREATE TABLE unknown WITH (autovacuum_enabled = off) AS SELECT * FROM orders; CREATE INDEX ON unknown (customer);
    GRANT SELECT ON ALL TABLES IN SCHEMA public TO PUBLIC";

/// A statement, the values with which it keeps coming, what happens then, and its last values.
type Trap = (
    &'static str,
    &'static [&'static str],
    &'static str,
    &'static [&'static str],
);

const TRAPS: &[Trap] = &[
    (
        "SELECT max(filler) FROM orders WHERE customer = $1",
        &["0"],
        "",
        &["7"],
    ),
    (
        "SELECT id FROM orders WHERE customer = $1 ORDER BY id LIMIT 5",
        &["0"],
        "",
        &["1999"],
    ),
    (
        "SELECT id FROM orders WHERE customer = $1 ORDER BY id LIMIT 5",
        &["7"],
        "",
        &["0"],
    ),
    (
        "SELECT filler FROM orders WHERE state = $1 ORDER BY id LIMIT 5",
        &["1"],
        "",
        &["9"],
    ),
    (
        "SELECT filler FROM orders WHERE even > $1 ORDER BY id LIMIT 5",
        &["1"],
        "",
        &["3999"],
    ),
    (
        "SELECT count(*) FROM customers WHERE name LIKE $1",
        &["%1%"],
        "",
        &["name1999%"],
    ),
    (
        "SELECT max(filler) FROM orders WHERE customer = ANY ($1)",
        &["{0}"],
        "",
        &["{7}"],
    ),
    (
        "SELECT max(filler) FROM unknown WHERE customer = $1",
        &["0"],
        "",
        &["7"],
    ),
    (
        "SELECT filler FROM orders ORDER BY even LIMIT $1",
        &["40000"],
        "",
        &["1"],
    ),
    ("SELECT filler FROM growing WHERE id = $1", &["1"], "", &["-"]),
    (
        "SELECT id FROM own_orders ORDER BY id LIMIT 5",
        &[],
        "SET app.tenant = '1999'",
        &[],
    ),
    (
        "SELECT id, filler FROM growing WHERE id = $1",
        &["1"],
        "INSERT INTO growing SELECT generate_series(21, 20000), ''",
        &["1"],
    ),
    (
        "SELECT id FROM orders WHERE even = $1 ORDER BY id LIMIT 1",
        &["5"],
        "UPDATE orders SET even = 0 WHERE id < 8000; ANALYZE orders",
        &["0"],
    ),
];

/// The statements whose plans must be kept.
const USUAL: &[(&str, &[&str])] = &[
    ("SELECT * FROM orders WHERE id = $1", &["5"]),
    // Some values are among the most common of the sample by chance.
    ("SELECT n FROM lines WHERE of_order = $1", &["5"]),
    (
        "SELECT o.id, name FROM orders o JOIN customers c ON c.id = customer WHERE even = $1 ORDER BY 1 LIMIT $2",
        &["5", "10"],
    ),
];

/// The pages that a statement reads, of tables and indexes.
fn pages_of(client: &mut Wire, sql: &str, values: &[&str]) -> Result<u64> {
    const READ: &str = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE oid >= 16384";
    client.run("BEGIN")?;
    let before: u64 = client.run(READ)?.parse()?;
    let answer = ask(client, sql, values)?;
    ensure!(!answer.tags.contains('E'), "{sql}: {answer:?}");
    let after: u64 = client.run(READ)?.parse()?;
    client.run("COMMIT")?;
    Ok(after - before)
}

pub(super) fn pages(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let node = cluster.node(1)?;
    node.exec(SKEWED)?;
    node.exec(
        "CREATE ROLE plain LOGIN IN ROLE pg_read_all_stats; ALTER ROLE plain SET ha.router_keep_plans = off",
    )?;
    let connect = |role| {
        Wire::connect(
            node.router_port(),
            role,
            &cluster.database,
            &[("app.tenant", "0")],
        )
    };
    let mut clients = [connect("app")?, connect("plain")?];
    for (sql, values) in USUAL {
        for client in &mut clients {
            (0..8).try_for_each(|_| ask(client, sql, values).map(drop))?;
        }
    }
    clients[0].check(KEPT_PLANS, &USUAL.len().to_string())?;
    clients[1].check(KEPT_PLANS, "0")?;
    for (sql, usual, change, last) in TRAPS {
        for client in &mut clients {
            (0..8).try_for_each(|_| ask(client, sql, usual).map(drop))?;
        }
        if change.starts_with("SET") {
            clients
                .iter_mut()
                .try_for_each(|client| client.run(change).map(drop))?;
        } else {
            node.exec(change)?;
        }
        let [kept, planned] = clients.each_mut().map(|client| pages_of(client, sql, last));
        let (kept, planned) = (kept?, planned?);
        ensure!(
            kept <= 2 * planned,
            "{sql} with {last:?} has read {kept} pages, and {planned} without the feature"
        );
    }
    Ok(())
}

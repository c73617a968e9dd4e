//! The tables, and the random transactions that are written to them.

use std::fmt::Write as _;

use super::Setup;
use crate::runner::scenario::Stage;

/// Few keys, so that nodes conflict.
const KEYS: u64 = 8;
/// Transactions of each session in a round.
const TRANSACTIONS: u64 = 30;

/// The tables with keys.
pub(super) const KEYED: [&str; 3] = ["t", "pairs", "counters"];
/// And one in which what comes twice is there twice.
pub(super) const ALL: [&str; 4] = ["t", "pairs", "counters", "log"];

/// After `TABLES` or `PARTITIONED`.
pub(super) const PUBLISHED: &str = "
    ALTER TABLE counters ADD big text; ALTER TABLE counters ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE log (what text);
    SELECT ha.repset_add_table('default', name) FROM unnest('{t,pairs,counters}'::regclass[]) name;
    SELECT ha.repset_add_table('default_insert_only', 'log');
    SELECT ha.column_set_merge('counters', 'n', 'delta'), ha.column_set_merge('counters', 'best', 'max')";

pub(super) const TABLES: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v text, big text, code int UNIQUE); ALTER TABLE t ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE pairs (a int, b text, n int, PRIMARY KEY (a, b), UNIQUE (b, n) DEFERRABLE);
    CREATE TABLE counters (id int PRIMARY KEY, n int, best int, v text, code int UNIQUE)";

/// One partition has its columns in another order.
pub(super) const PARTITIONED: &str = "
    CREATE TABLE t (id int PRIMARY KEY, v text, big text, code int) PARTITION BY RANGE (id);
    CREATE TABLE t_low PARTITION OF t (UNIQUE (code)) FOR VALUES FROM (0) TO (4);
    CREATE TABLE t_high PARTITION OF t (UNIQUE (code)) DEFAULT; ALTER TABLE t ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE pairs (a int, b text, n int, PRIMARY KEY (a, b), UNIQUE (b, n) DEFERRABLE) PARTITION BY LIST (b);
    CREATE TABLE pairs_low PARTITION OF pairs FOR VALUES IN ('0', '0x');
    CREATE TABLE pairs_high PARTITION OF pairs DEFAULT;
    CREATE TABLE counters (id int PRIMARY KEY, n int, best int, v text, code int) PARTITION BY RANGE (id);
    CREATE TABLE counters_low (v text, n int, code int UNIQUE, id int NOT NULL, best int);
    ALTER TABLE counters ATTACH PARTITION counters_low FOR VALUES FROM (0) TO (2);
    CREATE TABLE counters_high PARTITION OF counters DEFAULT";

pub(super) const REFUSING: &str = "
    CREATE TABLE refused (id int);
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF coalesce(NEW.id, OLD.id) IN (SELECT id FROM public.refused) THEN RAISE 'not now'; END IF;
        RETURN NULL; END $$;
    CREATE TRIGGER refuse AFTER INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION refuse();
    CREATE TRIGGER refuse AFTER INSERT OR UPDATE OR DELETE ON counters FOR EACH ROW EXECUTE FUNCTION refuse();
    ALTER TABLE t ENABLE REPLICA TRIGGER refuse; ALTER TABLE counters ENABLE REPLICA TRIGGER refuse";

/// A log of each counter's changes on each node, for diagnosis: the final state seldom shows which change won.
pub(super) const HISTORY: &str = "
    CREATE TABLE history (step bigserial, id int, at timestamptz DEFAULT clock_timestamp(), who text, before counters, after counters);
    CREATE FUNCTION remember() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO public.history (id, who, before, after)
            VALUES (coalesce(NEW.id, OLD.id), concat_ws(' ', current_setting('session_replication_role'), txid_current()), OLD, NEW);
        RETURN NULL; END $$;
    CREATE TRIGGER remember AFTER INSERT OR UPDATE OR DELETE ON counters FOR EACH ROW EXECUTE FUNCTION remember();
    ALTER TABLE counters ENABLE ALWAYS TRIGGER remember";

/// The transactions of one session of a node in one round.
pub(super) fn work(stage: &Stage, setup: Setup, node: usize, session: usize) -> Vec<String> {
    let mut work = Vec::new();
    for number in 0..TRANSACTIONS {
        let mut text = "BEGIN; ".to_owned();
        if setup.unfinished {
            // A prepared transaction keeps its locks while its node is cut off.
            text += "SET LOCAL lock_timeout = '300ms'; ";
        }
        for _ in 0..stage.random(1..4) {
            let _ = write!(text, "{}; ", draw(stage, setup, node, number));
        }
        if stage.random(0..5) == 0 {
            let _ = write!(text, "INSERT INTO log VALUES ('n{node} {number}'); ");
        }
        let end = if stage.random(0..10) == 0 {
            "ROLLBACK"
        } else {
            "COMMIT"
        };
        // A subscriber that looks for a row in all partitions would wait for the end of a prepared TRUNCATE of one.
        if setup.unfinished && stage.random(0..3) == 0 && !text.contains("_low") {
            work.push(format!("{text}PREPARE TRANSACTION 'it {session}'"));
            // The first one may be refused.
            work.extend([end, "ROLLBACK"].map(|end| format!("{end} PREPARED 'it {session}'")));
        } else {
            work.push(text + end);
        }
    }
    work
}

/// One or two statements of the transaction with this number.
fn draw(stage: &Stage, setup: Setup, node: usize, number: u64) -> String {
    let mut text = match stage.random(0..100) {
        0 if setup.partitioned => "TRUNCATE t_low".to_owned(),
        1 if setup.partitioned => "TRUNCATE counters_low".to_owned(),
        2..6 => of_many_rows(stage, node, number),
        share if share < setup.counting => counting(stage, node, number),
        _ => statement(stage, node, number),
    };
    if !setup.unfinished {
        return text;
    }
    if stage.random(0..4) == 0 {
        // More than decoding keeps in memory.
        text += "; SELECT pg_logical_emit_message(true, 'filler', repeat('x', 70000))";
    }
    match stage.random(0..5) {
        0 => format!("SAVEPOINT s; {text}; ROLLBACK TO s"),
        1 => format!("SAVEPOINT s; {text}; RELEASE s"),
        _ => text,
    }
}

fn of_many_rows(stage: &Stage, node: usize, number: u64) -> String {
    let (key, value) = (stage.random(0..KEYS), format!("many n{node} {number}"));
    match stage.random(0..6) {
        0 => format!("UPDATE t SET v = '{value}' WHERE id >= {key}"),
        1 => format!("DELETE FROM t WHERE id < {}", key / 2),
        2 => format!(
            "INSERT INTO t SELECT id, '{value}', repeat('{node}', 3000) FROM generate_series(0, {key}) id ON CONFLICT DO NOTHING"
        ),
        // Values that are passed from row to row.
        3 => format!("UPDATE pairs SET n = n + 1 WHERE b = '{}'", key % 2),
        4 => "UPDATE counters SET n = n + 1".to_owned(),
        _ => format!("DELETE FROM counters WHERE id < {}", key / 3),
    }
}

fn statement(stage: &Stage, node: usize, number: u64) -> String {
    let (key, to) = (stage.random(0..KEYS), stage.random(0..KEYS));
    let value = format!("n{node} {number}");
    let code = stage.random(0..KEYS);
    match stage.random(0..34) {
        27..=31 => {
            format!("UPDATE counters SET n = n + {code}, best = greatest(best, {number}) WHERE id = {key}")
        }
        32 => format!("DELETE FROM counters WHERE id = {key}"),
        33 => format!("INSERT INTO counters VALUES ({key}, {number}, 0, '{value}') ON CONFLICT DO NOTHING"),
        0..=5 => format!(
            "INSERT INTO t VALUES ({key}, '{value}', repeat('{node}', 3000), {code}) ON CONFLICT DO NOTHING"
        ),
        24..=26 => format!(
            "UPDATE t SET code = {code} WHERE id = {key} AND NOT EXISTS (SELECT FROM t o WHERE o.code = {code})"
        ),
        6..=10 => format!("UPDATE t SET v = '{value}' WHERE id = {key}"),
        11 | 12 => format!(
            "UPDATE t SET big = repeat(chr({}), 2500) WHERE id = {key}",
            97 + number % 26
        ),
        13 | 14 => format!("DELETE FROM t WHERE id = {key}"),
        15 => format!("DELETE FROM t WHERE id = {key}; INSERT INTO t VALUES ({key}, 'again {value}')"),
        16 | 17 => format!(
            "UPDATE t SET id = {to}, v = 'moved {value}' WHERE id = {key} AND NOT EXISTS (SELECT FROM t o WHERE o.id = {to})"
        ),
        18 if number.is_multiple_of(10) => "TRUNCATE t".to_owned(),
        18..=20 => format!(
            "INSERT INTO pairs VALUES ({key}, '{}', {number}) ON CONFLICT (a, b) DO UPDATE SET n = pairs.n + 1",
            to % 2
        ),
        21 => format!("UPDATE pairs SET n = n + 1 WHERE a = {key}"),
        22 => format!("DELETE FROM pairs WHERE a = {key}"),
        _ => format!("UPDATE pairs SET b = b || 'x' WHERE a = {key} AND length(b) < 3"),
    }
}

/// A random statement for counters alone, on half of the keys.
fn counting(stage: &Stage, node: usize, number: u64) -> String {
    let (key, to) = (stage.random(0..KEYS / 2), stage.random(0..KEYS / 2));
    let by = stage.random(1..KEYS);
    let value = format!("n{node} {number}");
    match stage.random(0..23) {
        20 | 21 => format!("UPDATE counters SET big = repeat('{value}', 700) WHERE id = {key}"),
        22 => format!("UPDATE counters SET code = {} WHERE id = {key}", to % 2),
        0 | 1 => format!("DELETE FROM counters WHERE id = {key}"),
        2 | 3 => {
            format!("INSERT INTO counters VALUES ({key}, {by}, {number}, '{value}') ON CONFLICT DO NOTHING")
        }
        4 => format!(
            "DELETE FROM counters WHERE id = {key}; INSERT INTO counters VALUES ({key}, {by}, 0, 'again {value}')"
        ),
        5 => format!(
            "UPDATE counters SET id = {to}, v = 'moved {value}' WHERE id = {key} AND NOT EXISTS (SELECT FROM counters o WHERE o.id = {to})"
        ),
        6 if number.is_multiple_of(10) => "TRUNCATE counters".to_owned(),
        6 | 7 => format!("UPDATE counters SET v = '{value}' WHERE id = {key}"),
        8 => format!("UPDATE counters SET n = NULL WHERE id = {key}"),
        9 | 10 => format!(
            "INSERT INTO counters VALUES ({key}, {by}, {number}, '{value}') ON CONFLICT (id) DO UPDATE SET n = counters.n + {by}"
        ),
        _ => format!("UPDATE counters SET n = n + {by}, best = greatest(best, {number}) WHERE id = {key}"),
    }
}

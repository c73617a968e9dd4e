//! Failure story: each pair of operations ends alike on all nodes, and yet, after a day of writing everywhere while links
//! break, servers die and a clock is off, some row differs.

use std::fmt::Write as _;
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};

use super::forwarding::subscribe;
use super::support::{add_everywhere, alike_in_the_end};
use crate::cluster::{Cluster, Plan};
use crate::faults::{Clock, Direction};
use crate::scenario::{Need, Scenario, Stage, scenario};
use crate::sql;

pub(crate) const SCENARIOS: &[Scenario] = &[
    random(
        "converges_random",
        "random writes on three nodes through partitions, crashes, a wrong clock and VACUUM FREEZE end differently",
        |stage| run(stage, Shape::Plain, None, statement),
    ),
    random(
        "converges_random_counters",
        "counters that all nodes count, delete and make anew through the same faults end differently",
        |stage| run(stage, Shape::Plain, None, counting),
    ),
    random(
        "converges_random_line",
        "both end differently on two nodes that hear of each other only through a third one",
        |stage| run(stage, Shape::Plain, Some(LINE), either),
    ),
    random(
        "converges_random_ring",
        "both end differently where each node hears only of the one before it",
        |stage| run(stage, Shape::Plain, Some(&[(1, 2), (2, 3), (3, 1)]), either),
    ),
    random(
        "converges_random_all_ways",
        "both end differently where each change comes from its writer and from the third node",
        |stage| {
            run(
                stage,
                Shape::Plain,
                Some(&[(1, 2), (2, 3), (3, 1), (1, 3), (3, 2), (2, 1)]),
                either,
            )
        },
    ),
    random(
        "converges_random_partitioned",
        "both end differently where rows move between partitions, and single ones are emptied",
        |stage| run(stage, Shape::Partitioned, None, in_partitions),
    ),
    random(
        "converges_random_partitioned_line",
        "the same, where changes are forwarded",
        |stage| run(stage, Shape::Partitioned, Some(LINE), in_partitions),
    ),
    random(
        "converges_random_unfinished",
        "both end differently where transactions come in progress or prepared, with parts that are rolled back",
        |stage| run(stage, Shape::Unfinished, None, in_savepoints),
    ),
    random(
        "converges_random_unfinished_line",
        "the same, where changes are forwarded",
        |stage| run(stage, Shape::Unfinished, Some(LINE), in_savepoints),
    ),
    random(
        "converges_random_whole_rows",
        "both end differently where old rows are sent whole",
        |stage| run(stage, Shape::WholeRows, None, either),
    ),
    random(
        "converges_random_copied",
        "both end differently where a node copies a table anew while all go on writing",
        |stage| run(stage, Shape::Copied, None, either),
    ),
    random(
        "converges_random_copied_line",
        "the same, from a node that forwards",
        |stage| run(stage, Shape::Copied, Some(LINE), either),
    ),
    random(
        "converges_random_copied_partitions",
        "the same, of partitioned tables",
        |stage| run(stage, Shape::CopiedPartitions, None, in_partitions),
    ),
    random(
        "converges_random_refused",
        "both end differently where a node sets changes aside and retries them later",
        |stage| run(stage, Shape::Refused, None, either),
    ),
    random(
        "converges_random_refused_line",
        "the same, with a node that forwards",
        |stage| run(stage, Shape::Refused, Some(LINE), either),
    ),
];

const LINE: &[(usize, usize)] = &[(1, 2), (2, 3), (3, 2), (2, 1)];

/// What tables and transactions are like.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Plain,
    Partitioned,
    /// REPLICA IDENTITY FULL.
    WholeRows,
    /// Transactions are sent before they commit: in progress, or prepared.
    Unfinished,
    /// In place of a fault one node copies a table anew.
    Copied,
    CopiedPartitions,
    /// In place of a fault one node refuses the changes of a key until the round is over.
    Refused,
}

const fn random(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario {
        needs: &[Need::Root, Need::Faketime],
        weight: 2,
        ..scenario(name, story, run)
    }
}

/// Draws what a node does next, given its number and that of the transaction.
type Draw = fn(&Stage, usize, u64) -> String;

/// Few keys, so that nodes meet.
const KEYS: u64 = 8;
/// Transactions of each node in a round.
const TRANSACTIONS: u64 = 30;

const ALL: [&str; 3] = ["t", "pairs", "counters"];
const TABLES: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v text, big text, code int UNIQUE); ALTER TABLE t ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE pairs (a int, b text, n int, PRIMARY KEY (a, b), UNIQUE (b, n) DEFERRABLE);
    CREATE TABLE counters (id int PRIMARY KEY, n int, best int, v text, code int UNIQUE)";

/// One partition has its columns in another order.
const PARTITIONED: &str = "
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

const REFUSING: &str = "
    CREATE TABLE refused (id int);
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF coalesce(NEW.id, OLD.id) IN (SELECT id FROM public.refused) THEN RAISE 'not now'; END IF;
        RETURN NULL; END $$;
    CREATE TRIGGER refuse AFTER INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION refuse();
    CREATE TRIGGER refuse AFTER INSERT OR UPDATE OR DELETE ON counters FOR EACH ROW EXECUTE FUNCTION refuse();
    ALTER TABLE t ENABLE REPLICA TRIGGER refuse; ALTER TABLE counters ENABLE REPLICA TRIGGER refuse";

/// What became of each counter on each node, for a failure: who wins is seldom to be told from the end.
const HISTORY: &str = "
    CREATE TABLE history (step bigserial, id int, at timestamptz DEFAULT clock_timestamp(), who text, before counters, after counters);
    CREATE FUNCTION remember() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO public.history (id, who, before, after)
            VALUES (coalesce(NEW.id, OLD.id), concat_ws(' ', current_setting('session_replication_role'), txid_current()), OLD, NEW);
        RETURN NULL; END $$;
    CREATE TRIGGER remember AFTER INSERT OR UPDATE OR DELETE ON counters FOR EACH ROW EXECUTE FUNCTION remember();
    ALTER TABLE counters ENABLE ALWAYS TRIGGER remember";

/// `forwarding`: (provider, subscriber) of subscriptions that forward everything; None: a mesh, in which none does.
fn run(stage: &Stage, shape: Shape, forwarding: Option<&[(usize, usize)]>, draw: Draw) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let environment = clock.environment();
    let plan = Plan::nodes(3)
        .in_namespaces()
        .with("wal_receiver_timeout", "3s")
        .with("wal_sender_timeout", "3s")
        .with("ha.retry_max", "1s")
        .with("ha.settle_interval", "200ms")
        .with("max_prepared_transactions", "20")
        .with(
            "logical_decoding_work_mem",
            if shape == Shape::Unfinished {
                "64kB"
            } else {
                "64MB"
            },
        )
        .node(3, |spec| {
            spec.settings
                .push(("ha.exception_behaviour".to_owned(), "quarantine_row".to_owned()))
        })
        .node(2, |spec| spec.environment = environment);
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    cluster.everywhere(if matches!(shape, Shape::Partitioned | Shape::CopiedPartitions) {
        PARTITIONED
    } else {
        TABLES
    })?;
    cluster.everywhere(
        "ALTER TABLE counters ADD big text; ALTER TABLE counters ALTER big SET STORAGE EXTERNAL",
    )?;
    match forwarding {
        Some(links) => links
            .iter()
            .try_for_each(|&(from, to)| subscribe(&cluster, from, to, "{all}").map(drop))?,
        None => cluster.mesh()?,
    }
    match shape {
        Shape::Plain | Shape::Partitioned | Shape::Copied | Shape::CopiedPartitions => {}
        Shape::Refused => cluster.everywhere(REFUSING)?,
        Shape::WholeRows => ALL.iter().try_for_each(|table| {
            cluster.everywhere(&format!("ALTER TABLE {table} REPLICA IDENTITY FULL"))
        })?,
        Shape::Unfinished => cluster.everywhere(
            r#"SELECT ha.sub_alter_options(subscription_name, '{"two_phase": true}') FROM ha.subscriptions"#,
        )?,
    }
    let arrive = || {
        cluster.wait_replicating()?;
        match forwarding {
            // No way is longer than two links.
            Some(links) => links
                .iter()
                .chain(links)
                .try_for_each(|&(from, to)| cluster.sync(from, to)),
            None => cluster.sync_all(),
        }
    };
    add_everywhere(&cluster, "default", &ALL)?;
    cluster.everywhere(
        "SELECT ha.column_set_merge('counters', 'n', 'delta'), ha.column_set_merge('counters', 'best', 'max')",
    )?;
    // Where triggers run nothing is prepared, and no row is updated without a lock.
    if !matches!(shape, Shape::WholeRows | Shape::Unfinished) {
        cluster.everywhere(HISTORY)?;
    }
    arrive()?;
    for round in 0..stage.repetitions(
        if forwarding.is_none() && shape == Shape::Plain {
            5
        } else {
            3
        },
        60,
    ) {
        let told = one_round(stage, &cluster, &clock, round, shape, draw)?;
        arrive()?;
        if shape == Shape::Refused {
            cluster.everywhere("SET ha.max_clock_skew = '10s'; DELETE FROM refused")?;
            cluster.everywhere("SELECT ha.exception_retry()")?;
        }
        let alike = alike_in_the_end(&cluster, &ALL);
        alike.with_context(|| format!("round {round}: {told}\n{}", differences(&cluster)))?;
        for node in &cluster.nodes {
            let waiting = node.number(
                &cluster.database,
                &format!(
                    "SELECT count(*) FROM ha.exceptions WHERE state = 'pending' OR {}",
                    shape != Shape::Refused
                ),
            )?;
            ensure!(
                waiting == 0,
                "round {round}: {told}: {waiting} changes are in quarantine on {}",
                node.name
            );
        }
    }
    Ok(())
}

/// Writes everywhere during a fault, and mends it. What happened, for messages.
fn one_round(
    stage: &Stage,
    cluster: &Cluster,
    clock: &Clock,
    round: usize,
    shape: Shape,
    draw: Draw,
) -> Result<String> {
    // All that is random is drawn before anything happens, so that a seed means the same work.
    let mut work: Vec<Vec<String>> = cluster
        .nodes
        .iter()
        .map(|node| work(stage, node.number, shape, draw))
        .collect();
    let victim = usize::try_from(stage.random(1..4))?;
    let other = victim % 3 + 1;
    let fault = match shape {
        Shape::Copied | Shape::CopiedPartitions => 6,
        Shape::Refused => 7,
        _ => stage.random(0..6),
    };
    let freeze = stage.random(0..2) == 0;
    let offset = *stage
        .pick(&["+0s", "+0.3s", "-0.3s", "+1.5s", "-3600s"])
        .ok_or_else(|| anyhow!("nothing to pick"))?;
    clock.set(offset)?;
    let network = cluster.network()?;
    let told = match fault {
        0 => {
            network.cut(victim, other, Direction::BothWays)?;
            format!("n{victim} and n{other} are cut")
        }
        1 => {
            network.cut(victim, other, Direction::OneWay)?;
            format!("n{victim} is not heard on n{other}")
        }
        2 => {
            network.isolate(victim)?;
            format!("n{victim} is isolated")
        }
        3 | 4 => format!("n{victim} dies"),
        6 => {
            // A copy is not forwarded, so the node in the middle makes none.
            let (victim, other) = (1 + round % 2 * 2, 2);
            let name = Cluster::subscription_name(cluster.node(other)?, cluster.node(victim)?);
            let table = ALL[round % ALL.len()];
            work[victim - 1].insert(0, format!("SELECT ha.sub_resync_table('{name}', '{table}')"));
            // A copy takes longer than a round.
            for (node, transactions) in (1..).zip(&mut work) {
                (0..4).for_each(|_| transactions.extend(self::work(stage, node, shape, draw)));
            }
            format!("n{victim} copies {table} from n{other}")
        }
        7 => {
            work[victim - 1].insert(0, format!("INSERT INTO refused VALUES ({other})"));
            format!("n{victim} refuses key {other}")
        }
        _ => "no fault".to_owned(),
    };
    let told = format!("{told}, the clock of n2 is off by {offset}");
    let outcomes: Vec<Result<()>> = thread::scope(|scope| {
        let running: Vec<_> = cluster
            .nodes
            .iter()
            .zip(&work)
            .map(|(node, work)| {
                scope.spawn(move || {
                    let mut session = node.session(&cluster.database)?;
                    for (number, transaction) in work.iter().enumerate() {
                        if (fault == 3 || fault == 4) && node.number == victim && number == work.len() / 2 {
                            node.kill_server()?;
                            node.start()?;
                            session = node.session(&cluster.database)?;
                        }
                        if let Err(error) = session.exec(transaction) {
                            let refusal = sql::refusal(&error).ok_or(error)?;
                            // A key that is taken, a clock that is behind, a row that an applier keeps while it asks a node that is
                            // cut off, a prepared transaction that is not there.
                            let known = ["23505", "55000", "40P01", "40001", "57014", "55P03", "42704"]
                                .contains(&refusal.sqlstate.as_str());
                            ensure!(known, "{}: {transaction}: {refusal}", node.name);
                            session.exec("ROLLBACK")?;
                        }
                    }
                    Ok(())
                })
            })
            .collect();
        let ended = running.into_iter().map(|thread| thread.join());
        ended
            .map(|outcome| outcome.unwrap_or_else(|_| Err(anyhow!("a thread of the harness panicked"))))
            .collect()
    });
    for outcome in outcomes {
        outcome.with_context(|| format!("round {round}: {told}"))?;
    }
    network.heal()?;
    clock.set("+0s")?;
    if freeze {
        // What was met of a clock that was ahead has to be past.
        let mut session = cluster.node(other)?.session(&cluster.database)?;
        session.exec("SET ha.max_clock_skew = '10s'")?;
        session.exec("VACUUM FREEZE t")?;
    }
    Ok(told)
}

/// What one node does in a round.
fn work(stage: &Stage, node: usize, shape: Shape, draw: Draw) -> Vec<String> {
    let mut work = Vec::new();
    for number in 0..TRANSACTIONS {
        let mut text = "BEGIN; ".to_owned();
        if shape == Shape::Unfinished {
            // What was prepared for a node that is cut off keeps its locks.
            text += "SET LOCAL lock_timeout = '300ms'; ";
        }
        for _ in 0..stage.random(1..4) {
            let _ = write!(text, "{}; ", draw(stage, node, number));
        }
        let end = if stage.random(0..10) == 0 {
            "ROLLBACK"
        } else {
            "COMMIT"
        };
        if shape == Shape::Unfinished && stage.random(0..3) == 0 {
            work.push(text + "PREPARE TRANSACTION 'it'");
            // The first one may be refused.
            work.extend([end, "ROLLBACK"].map(|end| format!("{end} PREPARED 'it'")));
        } else {
            work.push(text + end);
        }
    }
    work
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

/// The same for counters alone, on half as many keys.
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

fn either(stage: &Stage, node: usize, number: u64) -> String {
    let draw = if stage.random(0..3) == 0 {
        counting
    } else {
        statement
    };
    draw(stage, node, number)
}

fn in_partitions(stage: &Stage, node: usize, number: u64) -> String {
    match stage.random(0..100) {
        0 => "TRUNCATE t_low".to_owned(),
        1 => "TRUNCATE counters_low".to_owned(),
        2..30 => counting(stage, node, number),
        _ => either(stage, node, number),
    }
}

fn in_savepoints(stage: &Stage, node: usize, number: u64) -> String {
    let mut text = either(stage, node, number);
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

/// What each node knows of the rows that are not on all of them, for a failure.
fn differences(cluster: &Cluster) -> String {
    let mut told = String::new();
    for node in &cluster.nodes {
        let question = "SELECT relation, operation, remote_origin, message FROM ha.exceptions WHERE state = 'pending' ORDER BY exception_id LIMIT 5";
        let waiting = node.rows(&cluster.database, question).unwrap_or_default();
        let _ = writeln!(told, "in quarantine on {}: {}", node.name, sql::show(&waiting));
    }
    for (table, key) in [
        ("t", "id::text"),
        ("counters", "id::text"),
        ("pairs", "concat(a, ' ', b)"),
    ] {
        let mut counts = std::collections::BTreeMap::new();
        for node in &cluster.nodes {
            let rows = node.rows(
                &cluster.database,
                &format!("SELECT {key}, md5(x::text) FROM {table} x"),
            );
            for row in rows.unwrap_or_default() {
                *counts.entry(row).or_insert(0) += 1;
            }
        }
        let partial = counts
            .into_iter()
            .filter(|(_, count)| *count < cluster.nodes.len());
        let mut keys: std::collections::BTreeSet<String> = partial
            .filter_map(|(row, _)| row.into_iter().next().flatten())
            .collect();
        for node in &cluster.nodes {
            let named = key
                .replace("id", "\"row\" ->> 'id'")
                .replace("a,", "\"row\" ->> 'a',")
                .replace(" b)", " \"row\" ->> 'b')");
            let waiting = format!("SELECT {named} FROM ha.waiting_rows WHERE relation = '{table}'::regclass");
            let rows = node.rows(&cluster.database, &waiting).unwrap_or_default();
            keys.extend(
                rows.into_iter()
                    .filter_map(|row| row.into_iter().next().flatten()),
            );
        }
        for wanted in keys {
            let key_in_json = match table {
                "t" | "counters" => "key ->> 'id'",
                _ => "concat(key ->> 'a', ' ', key ->> 'b')",
            };
            let wanted = sql::literal(&wanted);
            let queries = [
                format!(
                    "SELECT 'history', at::time, who, left(before::text, 40), left(after::text, 40) FROM history
                      WHERE '{table}' = 'counters' AND {wanted} IN (id::text, (before).id::text) ORDER BY step DESC LIMIT 40"
                ),
                format!("SELECT 'row', left(x::text, 40), pg_xact_commit_timestamp_origin(xmin) FROM {table} x WHERE {key} = {wanted}"),
                // Nobody but the server can tell which key a digest is of, but it is the same one on all nodes.
                format!(
                    "SELECT 'deletes', string_agg(concat(key, ' ', at), '; ')
                       FROM (SELECT left(encode(key, 'hex'), 4) AS key,
                                    string_agg(concat(deleted_at::time, ' by ', origin), ', ' ORDER BY deleted_at DESC) AS at
                               FROM ha.dead_rows WHERE relation = '{table}'::regclass GROUP BY key) deletes"
                ),
                format!(
                    "SELECT 'waits', \"row\" - 'big', committed_at::time, origin, waiting_since::time,
                            (SELECT string_agg(concat(d.deleted_at::time, ' by ', d.origin), ', ') FROM ha.dead_rows d WHERE d.key = w.key)
                       FROM ha.waiting_rows w WHERE relation = '{table}'::regclass"
                ),
                format!(
                    "SELECT 'conflict', conflict_type, resolution, local_origin, local_commit_ts::time, remote_origin, remote_commit_ts::time, at::time,
                            left((remote_row - 'big')::text, 40)
                       FROM ha.conflicts WHERE relation = '{table}'::regclass AND {key_in_json} = {wanted} ORDER BY conflict_id DESC LIMIT 4"
                ),
            ];
            for node in &cluster.nodes {
                for query in &queries {
                    let rows = match node.rows(&cluster.database, query) {
                        Ok(rows) => sql::show(&rows),
                        Err(error) => format!("{error:#}"),
                    };
                    let _ = writeln!(told, "{table} {wanted} on {}: {rows}", node.name);
                }
            }
        }
    }
    told
}

//! Failure story: a large transaction that is applied while it runs shows too soon, gets another version than its
//! provider gave it, wins a conflict that it should lose, blocks others, or is applied twice after a crash.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::Session;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, change_options, counter, disable, enable, wait_no_lag};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "early_commit",
        "a large transaction is not applied before its commit, or its rows are visible too soon, have the wrong \
         version or survive a rollback",
        commit,
    ),
    Scenario::new(
        "early_fallback",
        "a transaction that was applied early decides a conflict wrongly, or blocks a session, an applier or DDL",
        fallback,
    )
    .full_only(),
    Scenario::new(
        "early_crash",
        "a transaction that is applied early is lost or applied twice when either worker dies",
        crash,
    )
    .full_only(),
    Scenario::new(
        "early_forwarded",
        "a transaction that was applied early is not forwarded, or counts as the forwarder's own",
        forwarded,
    )
    .full_only(),
];

/// Nothing but the count shows if a row of `log` is applied twice.
const TABLES: &str =
    "CREATE TABLE big (id int PRIMARY KEY, v text); CREATE TABLE small (id int PRIMARY KEY, v text);
                      CREATE TABLE log (id int, v text)";

const WORKER: &str = "FROM pg_stat_activity WHERE backend_type = 'pg_ha early applier'";

/// `logical_decoding_work_mem` keeps its default: the receiver must lower it.
fn plan(nodes: usize) -> Plan {
    Plan::nodes(nodes)
        .with("ha.early_apply_threshold", "64kB")
        .with("ha.spool_mem", "256kB")
        .with("ha.retry_min", "100ms")
        .with("ha.retry_max", "500ms")
}

/// 3,000 rows of about 120 bytes, more than the spool keeps in memory.
fn insert(table: &str, from: u32) -> String {
    format!(
        "INSERT INTO {table} SELECT g, repeat(md5(g::text), 3) FROM generate_series({from}, {from} + 2999) AS g"
    )
}

/// A session on n1, whose transactions n2 applies.
struct Writer {
    cluster: Arc<Cluster>,
    session: Session,
}

impl Writer {
    fn in_mesh(stage: &Stage, plan: Plan) -> Result<Writer> {
        let cluster = stage.mesh(plan, TABLES)?;
        add_everywhere(&cluster, "default", &["big", "small"])?;
        add_everywhere(&cluster, "default_insert_only", &["log"])?;
        cluster.sync_all()?;
        Writer::of(cluster)
    }

    fn of(cluster: Arc<Cluster>) -> Result<Writer> {
        let session = cluster.node(1)?.session()?;
        Ok(Writer { cluster, session })
    }

    /// Runs SQL in the open transaction, and waits until n2 has received what n1 streams of it.
    fn run(&mut self, sql: &str) -> Result<()> {
        self.session.exec(sql)?;
        self.cluster.sync(1, 2)
    }

    /// Begins a transaction, and returns the xid under which n2 applies it early.
    fn begin(&mut self, sql: &str) -> Result<String> {
        self.wait_no_worker()?;
        self.run(&format!("BEGIN; {sql}"))?;
        self.wait_worker()
    }

    fn wait_worker(&self) -> Result<String> {
        let two = self.cluster.node(2)?;
        wait::until("the early applier has written rows", TIMEOUT, || {
            let xid = two
                .on("postgres")
                .value(&format!("SELECT max(backend_xid::text) {WORKER}"));
            Ok(match xid {
                Ok(Some(xid)) => Probe::Ready(xid),
                other => Probe::NotYet(format!("{other:?}")),
            })
        })
    }

    fn wait_no_worker(&self) -> Result<()> {
        let count = format!("SELECT count(*) {WORKER}");
        self.cluster.node(2)?.eventually(&count, "0")
    }

    /// Ends the transaction and compares the nodes. Returns how many rows on n2 were written by `xid`.
    fn end(&mut self, how: &str, xid: &str) -> Result<i64> {
        self.run(how)?;
        self.cluster.sync_all()?;
        compare::identical(&self.cluster, &["big", "small", "log"])?;
        self.written_by(xid)
    }

    fn written_by(&self, xid: &str) -> Result<i64> {
        let count = format!(
            "SELECT count(*) FROM (SELECT xmin FROM big UNION ALL SELECT xmin FROM log) AS t WHERE xmin = '{xid}'"
        );
        self.cluster.node(2)?.number(&count)
    }

    /// Commits a transaction that must have fallen back to the spool for this reason.
    fn commit_late(&mut self, xid: &str, reason: &str) -> Result<()> {
        let early = self.end("COMMIT", xid).context(reason.to_owned())?;
        ensure!(early == 0, "{early} rows were committed early although {reason}");
        self.wait_logged(reason)
    }

    fn wait_logged(&self, reason: &str) -> Result<()> {
        let two = self.cluster.node(2)?;
        wait::until(&format!("the log of n2 says: {reason}"), TIMEOUT, || {
            let log = two.log_since(0)?;
            let lines: Vec<&str> = log
                .lines()
                .filter(|line| line.contains("not applied early"))
                .collect();
            Ok(Probe::when(
                lines.iter().any(|line| line.contains(reason)),
                lines.join("\n"),
            ))
        })
    }
}

/// The rows of `big` must have n1's commit times, and there n1 as their origin.
fn same_versions(cluster: &Cluster, node: &Node) -> Result<()> {
    let times = "SELECT string_agg(DISTINCT pg_xact_commit_timestamp(xmin)::text, ',') FROM big";
    let (here, there) = (cluster.node(1)?.text(times)?, node.text(times)?);
    ensure!(
        here == there,
        "commit times are {here} on n1 and {there} on {}",
        node.name
    );
    let origins = "SELECT count(DISTINCT roident) || ' ' || min(roident) FROM big, pg_xact_commit_timestamp_origin(xmin)";
    let origins = node.text(origins)?;
    ensure!(
        origins.starts_with("1 ") && origins != "1 0",
        "number and least of the origins: {origins}"
    );
    Ok(())
}

fn commit(stage: &Stage) -> Result<()> {
    let mut writer = Writer::in_mesh(stage, plan(2))?;
    let cluster = Arc::clone(&writer.cluster);
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    two.exec("INSERT INTO big VALUES (-1, 'n2'), (-2, 'n2'), (-3, 'n2')")?;
    two.exec("DELETE FROM big WHERE id = -3")?;
    cluster.sync(2, 1)?;

    let xid = writer.begin(&insert("big", 1))?;
    one.exec("INSERT INTO small VALUES (1, 'meanwhile')")?;
    cluster.sync(1, 2)?;
    let counts = "SELECT (SELECT count(*) FROM big) || ' ' || (SELECT count(*) FROM small)";
    let counts = two.text(counts)?;
    ensure_rows!(
        counts == "2 1",
        "rows of big and small before the commit: {counts}"
    );
    // Its own rows, and rows and a tombstone of n2 that n1 has seen.
    writer.run(&format!(
        "SAVEPOINT s; UPDATE big SET v = 'changed' WHERE id % 3 = 0 OR id = -1; RELEASE s;
         DELETE FROM big WHERE id = -2 OR id > 2000; INSERT INTO big VALUES (-3, 'again'), (3000, 'again'); {}",
        insert("log", 1)
    ))?;
    let early = writer.end("COMMIT", &xid)?;
    ensure!(early == 5003, "the early applier wrote {early} of 5003 rows");
    same_versions(&cluster, two)?;
    for (column, wanted) in [
        ("rows_inserted", 6003),
        ("rows_updated", 1001),
        ("rows_deleted", 1001),
        ("conflicts", 0),
    ] {
        let found = counter(&cluster, two, &name, column)?;
        ensure!(found == wanted, "{column} is {found}, not {wanted}");
    }

    let xid = writer.begin(&insert("big", 10_000))?;
    ensure_rows!(writer.end("ROLLBACK", &xid)? == 0, "rows survived a rollback");

    let xid = writer.begin(&format!(
        "INSERT INTO log VALUES (0, 'kept'); SAVEPOINT s; {}",
        insert("big", 20_000)
    ))?;
    writer.run("ROLLBACK TO s")?;
    writer.commit_late(&xid, "savepoint")?;
    writer.wait_no_worker()?;
    wait_no_lag(&cluster)
}

fn fallback(stage: &Stage) -> Result<()> {
    let mut writer = Writer::in_mesh(stage, plan(3))?;
    let cluster = Arc::clone(&writer.cluster);
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let name = Cluster::subscription_name(one, two);

    // With three nodes, the deletes need tombstones: n3's older update of a deleted row arrives after them.
    one.exec("INSERT INTO big VALUES (-1, 'n1'), (-2, 'n1'), (-3, 'n1')")?;
    cluster.sync_all()?;
    disable(&cluster, three, two)?;
    three.exec("UPDATE big SET v = 'n3' WHERE id = -3")?;
    cluster.sync(3, 1)?;
    let xid = writer.begin(&format!("DELETE FROM big WHERE id = -3; {}", insert("big", 1)))?;
    writer.run("COMMIT")?;
    ensure!(
        writer.written_by(&xid)? == 3000,
        "the delete was not applied early"
    );
    enable(three, two)?;
    writer.end("SELECT", &xid)?;

    // n1 has not seen n2's update, which only the commit shows.
    disable(&cluster, two, one)?;
    two.exec("UPDATE big SET v = 'n2' WHERE id = -1")?;
    let xid = writer.begin(&format!(
        "UPDATE big SET v = 'last' WHERE id = -1; {}",
        insert("big", 10_000)
    ))?;
    writer.run("COMMIT")?;
    let conflicts = counter(&cluster, two, &name, "conflicts")?;
    ensure!(
        conflicts == 1,
        "{conflicts} conflicts were reported instead of one"
    );
    enable(two, one)?;
    ensure!(writer.end("SELECT", &xid)? == 0, "a conflict was committed early");
    writer.wait_logged("conflicts with a change of another node")?;

    // An inserted key exists on n2.
    let xid = writer.begin(&insert("big", 20_000))?;
    disable(&cluster, two, one)?;
    two.exec("INSERT INTO big VALUES (24000, 'n2')")?;
    writer.run(&insert("big", 23_000))?;
    writer.wait_logged("duplicate key")?;
    writer.run("COMMIT")?;
    enable(two, one)?;
    ensure!(
        writer.end("SELECT", &xid)? == 0,
        "a duplicate key was committed early"
    );

    // A local session, then the applier of n3, needs a row that is locked early. Both go on before n1 commits.
    for (node, first) in [(two, 30_000), (three, 40_000)] {
        let xid = writer.begin(&format!(
            "UPDATE big SET v = '{first}' WHERE id = -2; {}",
            insert("big", first)
        ))?;
        wait::until("the early applier has locked the row", TIMEOUT, || {
            let locker = two.text("SELECT xmax FROM big WHERE id = -2")?;
            Ok(Probe::when(locker == xid, locker))
        })?;
        node.exec("UPDATE big SET v = 'in between' WHERE id = -2")?;
        two.eventually("SELECT v FROM big WHERE id = -2", "in between")?;
        writer.commit_late(&xid, "is waiting for one of its locks")?;
    }

    // Its own applier waits for it: the rows collide in an index that only n2 has.
    two.exec("CREATE UNIQUE INDEX only_here ON big (v) WHERE v = 'twice'")?;
    let xid = writer.begin(&format!(
        "INSERT INTO big VALUES (-4, 'twice'); {}",
        insert("big", 50_000)
    ))?;
    one.exec("INSERT INTO big VALUES (-5, 'twice')")?;
    cluster.sync(1, 2)?;
    two.exec("DROP INDEX only_here")?;
    writer.commit_late(&xid, "is waiting for one of its locks")?;

    // It waits for a local session itself.
    let xid = writer.begin(&insert("big", 60_000))?;
    let mut local = two.session()?;
    local.exec("BEGIN; SELECT FROM big WHERE id = -1 FOR UPDATE")?;
    writer.run(&format!(
        "UPDATE big SET v = 'locked' WHERE id = -1; {}",
        insert("log", 1)
    ))?;
    writer.wait_logged("lock timeout")?;
    local.exec("COMMIT")?;
    writer.commit_late(&xid, "lock timeout")?;

    for (first, sql, reason) in [
        (70_000, "TRUNCATE small", "truncates"),
        (80_000, "UPDATE big SET id = -6 WHERE id = -5", "changed key"),
    ] {
        let xid = writer.begin(&insert("big", first))?;
        writer.run(sql)?;
        writer.commit_late(&xid, reason)?;
    }

    two.exec(
        "CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
         CREATE TRIGGER pass BEFORE INSERT ON small FOR EACH ROW EXECUTE FUNCTION pass();
         ALTER TABLE small ENABLE ALWAYS TRIGGER pass",
    )?;
    let xid = writer.begin(&insert("big", 90_000))?;
    writer.run("INSERT INTO small VALUES (1, 'trigger')")?;
    writer.commit_late(&xid, "fires triggers")?;

    // From PostgreSQL 16 on, this abort would crash a process whose origin is not set up.
    two.exec(
        "DROP TRIGGER pass ON small; CREATE TABLE scratch (id int);
         CREATE FUNCTION tries() RETURNS boolean LANGUAGE plpgsql AS
             'BEGIN INSERT INTO public.scratch VALUES (1); RAISE division_by_zero;
              EXCEPTION WHEN division_by_zero THEN RETURN true; END';
         ALTER TABLE small ADD CONSTRAINT tries CHECK (tries()) NOT VALID",
    )?;
    let xid = writer.begin(&insert("big", 100_000))?;
    writer.run("INSERT INTO small VALUES (2, 'subtransaction')")?;
    writer.commit_late(&xid, "starts a subtransaction")?;

    // n3 freezes the table while the transaction is open on n1, and is being applied on n2 and n3.
    two.exec("ALTER TABLE small DROP CONSTRAINT tries; DROP FUNCTION pass, tries; DROP TABLE scratch")?;
    one.exec("SELECT ha.set_schema_mode('automatic')")?;
    cluster.on_all(|node| node.eventually("SELECT ha.schema_mode()", "automatic"))?;
    cluster.sync_all()?;
    let xid = writer.begin(&insert("big", 110_000))?;
    let waiting = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'big'::regclass AND NOT granted";
    std::thread::scope(|scope| {
        let ddl = scope.spawn(|| three.exec("ALTER TABLE big ADD COLUMN extra int DEFAULT 1"));
        let committed = one
            .eventually(waiting, "t")
            .and_then(|()| writer.session.exec("COMMIT"));
        committed.and(
            ddl.join()
                .unwrap_or_else(|_| Err(anyhow::anyhow!("the DDL's thread panicked"))),
        )
    })?;
    writer.end("SELECT", &xid)?;
    wait_no_lag(&cluster)
}

fn crash(stage: &Stage) -> Result<()> {
    let mut writer = Writer::in_mesh(stage, plan(2))?;
    let cluster = Arc::clone(&writer.cluster);
    let two = cluster.node(2)?;
    // Holds the early applier in its last row, and so the applier in its wait for the commit.
    two.exec(
        "CREATE TABLE gate (open boolean); INSERT INTO gate VALUES (true);
         CREATE FUNCTION passes() RETURNS boolean LANGUAGE plpgsql AS
             'BEGIN WHILE NOT (SELECT open FROM public.gate) LOOP PERFORM pg_sleep(0.02); END LOOP; RETURN true; END';
         ALTER TABLE log ADD CHECK (v <> 'last' OR passes())",
    )?;
    let end = |kind: &str, kills: bool| -> Result<()> {
        let process = format!("FROM pg_stat_activity WHERE backend_type = '{kind}'");
        let pid = two.on("postgres").text(&format!("SELECT pid {process}"))?;
        if kills {
            two.kill_backend(kind)?
        } else {
            two.on("postgres")
                .exec(&format!("SELECT pg_terminate_backend({pid})"))?
        }
        // A kill restarts the server. The early applier ends in any case.
        wait::until("the process is gone", TIMEOUT, || {
            let left = two
                .on("postgres")
                .text(&format!("SELECT count(*) {process} AND pid = {pid}"));
            Ok(Probe::when(
                left.as_deref().is_ok_and(|left| left == "0"),
                format!("{left:?}"),
            ))
        })
    };
    for kind in ["pg_ha early applier", "pg_ha applier"] {
        for (kills, at_commit) in [(false, false), (false, true), (true, false), (true, true)] {
            let what = format!("{kind}, killed: {kills}, at the commit: {at_commit}");
            let xid = writer.begin(&insert("log", 1)).context(what.clone())?;
            // This later commit also keeps the xid from being used again after a crash.
            two.exec(&format!("UPDATE gate SET open = {}", !at_commit))?;
            if at_commit {
                writer
                    .session
                    .exec("INSERT INTO log VALUES (0, 'last'); COMMIT")?;
                let held = format!("SELECT count(*) {WORKER} AND wait_event = 'PgSleep'");
                two.eventually(&held, "1")?;
            }
            end(kind, kills).context(what.clone())?;
            let old = format!("SELECT count(*) {WORKER} AND backend_xid = '{xid}'");
            two.eventually(&old, "0").context(what.clone())?;
            two.exec("UPDATE gate SET open = true")?;
            let early = writer.end("COMMIT", &xid).context(what.clone())?;
            ensure_rows!(
                early == 0,
                "{early} rows of a transaction that was ended survived: {what}"
            );
        }
    }

    // The progress is in the early applier's commit record.
    let xid = writer.begin(&insert("log", 1))?;
    writer.run("COMMIT")?;
    two.kill_server()?;
    two.start()?;
    let early = writer.end("SELECT", &xid)?;
    ensure_rows!(
        early == 3000,
        "{early} of 3000 rows that were committed early survived a crash"
    );
    wait_no_lag(&cluster)
}

fn forwarded(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan(3))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLES)?;
    add_everywhere(&cluster, "default", &["big"])?;
    cluster.subscribe(1, 2)?;
    let name = cluster.subscribe(2, 3)?;
    let three = cluster.node(3)?;
    change_options(&cluster, three, &name, r#"{"forward_origins": ["n1"]}"#)?;
    cluster.wait_replicating()?;
    let mut writer = Writer::of(Arc::clone(&cluster))?;
    for (first, how, rows) in [(1, "ROLLBACK", 0), (10_000, "COMMIT", 3000)] {
        let xid = writer.begin(&insert("big", first))?;
        writer.run(how)?;
        cluster.sync(2, 3)?;
        ensure!(
            writer.written_by(&xid)? == rows,
            "n2 has not {rows} early rows after {how}"
        );
        compare::identical(&cluster, &["big"])?;
    }
    same_versions(&cluster, three)
}

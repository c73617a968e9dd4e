//! Guards against a commit that is acknowledged before other groups have it, and notifications that end at their node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postgres::fallible_iterator::FallibleIterator;
use postgres::{Client, NoTls};

use super::support::{Pending, app, expect, fails, groups};
use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "commit_groups",
        "a commit is acknowledged too early, or waits with its locks",
        commit_groups,
    ),
    Scenario::new(
        "commit_groups_region_lost",
        "an acknowledged commit is lost with its group",
        region_lost,
    )
    .full_only(),
    Scenario::new(
        "commit_position",
        "a client that moves to another group misses what it has seen",
        position,
    )
    .full_only(),
    Scenario::new(
        "notify_across_groups",
        "a listener on another group is not told, is told twice, or before the rows",
        notify,
    ),
];

const SCHEMA: &str = "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (0, 0)";
const COMMITTING: &str = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SET%ha.commit_groups%' AND wait_event_type = 'Extension'";

fn insert(node: &Node, groups: &str, id: i32) -> Result<Pending> {
    let statement = format!(
        "SET LOCAL ha.commit_groups = '{groups}'; INSERT INTO t VALUES ({id}); UPDATE t SET n = n + 1 WHERE id = 0"
    );
    Ok(Pending::start(app(node)?, &statement))
}

fn commit_groups(stage: &Stage) -> Result<()> {
    let cluster = groups(
        stage,
        Plan::nodes(3).with("max_prepared_transactions", "1"),
        SCHEMA,
    )?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let mut session = app(one)?;
    session.exec("SET ha.commit_groups = 'all'; SET synchronous_commit = off")?;
    for id in 100..120 {
        session.exec(&format!("INSERT INTO t VALUES ({id})"))?;
        cluster.expect_all("SELECT max(id) FROM t", &id.to_string())?;
    }
    session.exec("BEGIN; INSERT INTO t VALUES (120); PREPARE TRANSACTION 'p'")?;
    session.exec("COMMIT PREPARED 'p'")?;
    cluster.expect_all("SELECT max(id) FROM t", "120")?;
    fails(
        &mut app(one)?,
        "BEGIN; SET LOCAL ha.commit_groups = 'all'; INSERT INTO t VALUES (121); PREPARE TRANSACTION 'p'",
        "0A000",
    )?;
    session.exec("ALTER TABLE t ADD extra int")?;
    cluster.expect_all("SELECT count(extra) FROM t", "0")?;

    disable(&cluster, one, three)?;
    let waiting = insert(one, "all", 1)?;
    one.eventually(COMMITTING, "1")?;
    // These change the same row, so the first has released its locks.
    insert(one, "one", 2)?.expect("(no rows)")?;
    insert(one, "majority", 3)?.expect("(no rows)")?;
    two.expect("SELECT n FROM t WHERE id = 0", "3")?;
    session.exec("SELECT FROM t")?;
    ensure_rows!(
        !waiting.has_ended(),
        "a commit is acknowledged that one group lacks"
    );
    one.exec(&COMMITTING.replace("count(*)", "pg_cancel_backend(pid)"))?;
    waiting.expect("closed")?;
    let waiting = insert(one, "all", 4)?;
    one.eventually(COMMITTING, "1")?;
    enable(one, three)?;
    waiting.expect("(no rows)")?;

    three.exec("SET LOCAL ha.replicate_ddl = off; ALTER TABLE t ADD CONSTRAINT local CHECK (id <> 5)")?;
    let quarantined = insert(one, "all", 5)?;
    three.eventually("SELECT count(*) > 0 FROM ha.exceptions", "t")?;
    session.exec("INSERT INTO t VALUES (6)")?;
    one.expect(COMMITTING, "1")?;
    three.exec("SET LOCAL ha.replicate_ddl = off; ALTER TABLE t DROP CONSTRAINT local")?;
    three.exec("SELECT ha.exception_retry()")?;
    quarantined.expect("(no rows)")?;

    one.exec("SELECT ha.set_schema_mode('manual')")?;
    fails(&mut session, "INSERT INTO t VALUES (7)", "55000")?;
    one.expect("SELECT count(*) FROM t WHERE id = 7", "0")
}

fn region_lost(stage: &Stage) -> Result<()> {
    let cluster = groups(stage, Plan::nodes(3), SCHEMA)?;
    let (lost, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let mut session = app(lost)?;
    session.exec("SET ha.commit_groups = one")?;
    let mut insert = |ids: std::ops::RangeInclusive<i32>| {
        ids.into_iter()
            .try_for_each(|id| session.exec(&format!("INSERT INTO t VALUES ({id})")))
    };
    insert(1..=20)?;
    disable(&cluster, lost, two)?;
    insert(21..=40)?;
    // What a group has confirmed survives its own crash too.
    three.kill_server()?;
    lost.kill_server()?;
    three.start()?;
    let waiting = Pending::start(
        app(two)?,
        "SET ha.commit_groups = 'all'; INSERT INTO t VALUES (41)",
    );
    two.eventually(COMMITTING, "1")?;
    cluster.sync(2, 3)?;
    cluster.sync(3, 2)?;
    two.exec("SELECT ha.node_part('n1', force => true)")?;
    waiting.expect("(no rows)")?;
    [two, three]
        .into_iter()
        .try_for_each(|node| node.expect("SELECT count(*) FROM t WHERE id > 0", "41"))
}

fn position(stage: &Stage) -> Result<()> {
    let cluster = groups(stage, Plan::nodes(3), SCHEMA)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    disable(&cluster, one, three)?;
    let mut visitor = app(three)?;
    // A client that has only read the row on another group must find it too.
    one.exec("INSERT INTO t VALUES (1)")?;
    cluster.sync(1, 2)?;
    let positions = [
        app(one)?.text("SELECT ha.commit_position()")?,
        app(two)?.text("SELECT ha.commit_position()")?,
    ];
    for position in &positions {
        expect(
            &mut visitor,
            &format!("SELECT ha.wait_for_position('{position}', '200 ms')"),
            "f",
        )?;
        expect(
            &mut app(two)?,
            &format!("SELECT ha.wait_for_position('{position}')"),
            "t",
        )?;
    }
    enable(one, three)?;
    expect(
        &mut visitor,
        &format!(
            "SELECT ha.wait_for_position('{}'); SELECT max(id) FROM t",
            positions[1]
        ),
        "1",
    )?;
    three.rejects(
        "SELECT ha.wait_for_position('0/16B3748')",
        &["22023"],
        &["ha.commit_position()"],
    )?;
    three
        .rejects("SELECT ha.wait_for_position('999:0/1')", &["22023"], &["999"])
        .map(drop)
}

fn notify(stage: &Stage) -> Result<()> {
    let schema = format!(
        "{SCHEMA}; CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN PERFORM pg_notify('Jobs', TG_ARGV[0] || NEW.id); RETURN NULL; END $$;
         CREATE TRIGGER origin AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION tell('row ')"
    );
    let cluster = groups(stage, Plan::nodes(2), &schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let listen = |node: &Node| -> Result<Client> {
        let mut client = Client::connect(&node.dsn(), NoTls)?;
        client.batch_execute("LISTEN \"Jobs\"")?;
        Ok(client)
    };
    let next = |client: &mut Client, count: usize| -> Result<Vec<String>> {
        let mut one = || {
            Ok(client
                .notifications()
                .timeout_iter(Duration::from_secs(30))
                .next()?
                .context("no notification")?
                .payload()
                .to_owned())
        };
        (0..count).map(|_| one()).collect()
    };
    let (mut here, mut there, mut session) = (listen(one)?, listen(two)?, app(one)?);
    session.exec("NOTIFY \"Jobs\", 'local'")?;
    session.exec("SET ha.replicate_notify = on")?;
    session.exec("INSERT INTO t VALUES (1)")?;
    ensure!(
        next(&mut there, 1)? == ["row 1"],
        "the first notification is not the trigger's"
    );
    ensure_rows!(
        there.query("SELECT FROM t WHERE id = 1", &[])?.len() == 1,
        "the notification has come before its row"
    );

    session.exec(
        "BEGIN; NOTIFY \"Jobs\", 'it''s \u{e9}'; SAVEPOINT s; NOTIFY \"Jobs\", 'undone'; ROLLBACK TO s;
                  SELECT pg_notify('Jobs', NULL) FROM generate_series(1, 2); COMMIT",
    )?;
    fails(
        &mut session,
        "SELECT pg_notify('Jobs', repeat('x', 8000))",
        "22023",
    )?;
    two.exec("CREATE TRIGGER replica AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION tell('replica '); ALTER TABLE t ENABLE REPLICA TRIGGER replica")?;
    cluster.sync_all()?;
    session.exec("INSERT INTO t VALUES (2)")?;
    cluster.sync_all()?;
    session.exec("NOTIFY \"Jobs\", 'last'")?;
    let (mut heard, echoed) = (next(&mut there, 5)?, next(&mut here, 6)?);
    heard[2..4].sort();
    ensure!(
        heard == ["it's \u{e9}", "", "replica 2", "row 2", "last"],
        "the other group has heard {heard:?}"
    );
    ensure!(
        echoed == ["local", "row 1", "it's \u{e9}", "", "row 2", "last"],
        "the origin has heard {echoed:?}"
    );
    Ok(())
}

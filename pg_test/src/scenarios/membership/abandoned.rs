//! Failure story: a join fails, is canceled or loses its node, and its source stays with suspended DDL, a slot that retains
//! WAL, or multi-master awake.

use anyhow::Result;

use super::support::{call, dormant, has_peers, wait_ready};
use crate::harness::cluster::Plan;
use crate::harness::contents::{self, Contents};
use crate::harness::injection::Points;
use crate::harness::node::Node;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "join_abandoned_killed",
        "the new node is killed at a step and stays away, and the source does not return to its former state",
        |stage| at_each_step(stage, Ending::Timeout),
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "join_abandoned_parted",
        "the new node is killed at a step, and a forced part fails or leaves something",
        |stage| at_each_step(stage, Ending::Part),
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "join_abandoned_canceled",
        "the join is canceled at a step, and the source does not return to its former state",
        |stage| at_each_step(stage, Ending::Cancel),
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "join_abandoned_cluster",
        "a lost node leaves a slot on a third group, or keeps strict tables or DDL from working",
        beside_two_groups,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "join_abandoned_waking",
        "the join is canceled while the source waits for a transaction, which then suspends DDL",
        canceled_while_waking,
    )
    .full_only(),
    Scenario::new(
        "join_abandoned_failed",
        "a join that cannot work wakes the source, or blocks the DDL that would cure it",
        failed,
    )
    .full_only(),
];

/// Each has an injection point, at which its work is done and not committed.
const STEPS: [&str; 12] = [
    "queue",
    "roles",
    "slots",
    "structure",
    "copy",
    "catch_up",
    "analyze",
    "compare",
    "large_objects",
    "subscribe",
    "sequences",
    "verify",
];

const SCHEMA: &str = "
    CREATE TABLE items (id serial PRIMARY KEY, name text);
    INSERT INTO items SELECT FROM generate_series(1, 3);
    INSERT INTO items VALUES (2147483647), (2147483634), (9999);
    CREATE TABLE events (id bigint GENERATED ALWAYS AS IDENTITY, day int) PARTITION BY LIST (day);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES IN (1);
    INSERT INTO events (day) VALUES (1), (1)";

/// A function that no other server can create.
const UNRESTORABLE: &str = "
    CREATE FUNCTION odd() RETURNS language_handler LANGUAGE c AS '$libdir/plpgsql', 'plpgsql_call_handler';
    UPDATE pg_proc SET probin = 'no_such_library' WHERE proname = 'odd'";

const STATE: &str = "SELECT ha.cluster_state()";
const FINDINGS: &str =
    "SELECT found FROM ha.doctor() WHERE NOT ok AND check_name ~ 'membership|^DDL:|^multi-master'";
const CANCEL: &str = "SELECT ha.node_join_cancel()";
const PART: &str = "SELECT ha.node_part('n2', force => true)";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Cancel,
    Part,
    Timeout,
}

/// Waits until the source is dormant and alone, and has this dump.
fn is_as_before(source: &Node, dump: &Contents) -> Result<()> {
    has_peers(source, 0)?;
    source.eventually(FINDINGS, "(no rows)")?;
    source.expect(
        &format!("{STATE}, count(*) FROM ha.sequence_slots"),
        "dormant | 0",
    )?;
    source.exec("CREATE TABLE works (); DROP TABLE works")?;
    contents::expect_dump(source, dump)
}

fn at_each_step(stage: &Stage, ending: Ending) -> Result<()> {
    let points = Points::new(stage, "n2")?;
    let timeout = if ending == Ending::Timeout { "3s" } else { "0" };
    let plan = points.attach(Plan::nodes(2), 2).with("ha.join_timeout", timeout);
    let cluster = dormant(stage, plan, SCHEMA)?;
    let (source, new) = (cluster.node(1)?, cluster.node(2)?);
    let dump = contents::whole_dump(source)?;
    for step in STEPS {
        let point = format!("join_{step}");
        let mut pause = points.pause(&point)?;
        new.exec(&call(&cluster, 2, 1)?)?;
        pause.wait_reached()?;
        source.expect(STATE, "awake")?;
        if ending != Ending::Cancel {
            new.kill_server()?;
            // At the end of this step the node may take writes, so only an administrator may give it up.
            if ending == Ending::Part || step == "verify" {
                source.expect(FINDINGS, "joining")?;
                source.exec(PART)?;
            }
            is_as_before(source, &dump)?;
            // In its first step, a node that returns would simply ask again.
            pause.release();
            pause = points.pause(&point)?;
            new.start()?;
        }
        new.expect(CANCEL, "t")?;
        pause.release();
        is_as_before(source, &dump)?;
    }
    // A join that finishes wakes it for good.
    new.exec(&call(&cluster, 2, 1)?)?;
    wait_ready(new)?;
    new.expect("INSERT INTO items DEFAULT VALUES RETURNING id < 100", "t")?;
    source.exec("SELECT ha.node_part('n2')")?;
    source.expect(&format!("{STATE}, provisional FROM ha.schema_state"), "awake | f")?;
    source.exec("SELECT ha.cluster_dissolve()")?;
    source.expect("INSERT INTO items DEFAULT VALUES RETURNING id < 100", "t")
}

fn beside_two_groups(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n3")?;
    let cluster = dormant(stage, points.attach(Plan::nodes(3), 3), SCHEMA)?;
    let (source, other, new) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    other.exec(&call(&cluster, 2, 1)?)?;
    wait_ready(other)?;
    source.exec("SELECT ha.table_set_consistency('items', 'strict')")?;
    for (step, ending) in [("slots", Ending::Part), ("sequences", Ending::Timeout)] {
        let pause = points.pause(&format!("join_{step}"))?;
        new.exec(&call(&cluster, 3, 1)?)?;
        pause.wait_reached()?;
        new.kill_server()?;
        pause.release();
        if ending == Ending::Part {
            // Only the other group has registered the node so far.
            source.exec("SELECT ha.node_part('n3', force => true)")?;
        } else {
            for node in [source, other] {
                node.exec("ALTER SYSTEM SET ha.join_timeout = '2s'")?;
                node.exec("SELECT pg_reload_conf()")?;
            }
        }
        for node in [source, other] {
            has_peers(node, 1)?;
        }
        for node in [source, other] {
            node.eventually(FINDINGS, "(no rows)")?;
            node.exec("INSERT INTO items DEFAULT VALUES")?;
            node.exec("CREATE TABLE works (); DROP TABLE works")?;
            node.expect(STATE, "awake")?;
        }
        new.start()?;
        new.expect(CANCEL, "t")?;
    }
    Ok(())
}

fn canceled_while_waking(stage: &Stage) -> Result<()> {
    let cluster = dormant(stage, Plan::nodes(2), SCHEMA)?;
    let (source, new) = (cluster.node(1)?, cluster.node(2)?);
    let dump = contents::whole_dump(source)?;
    let requests = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT ha.ddl_suspend%' AND state = 'active'";
    for statement in ["DELETE FROM items WHERE id = 0", "CREATE TABLE late ()"] {
        let mut open = source.session()?;
        open.exec(&format!("BEGIN; {statement}"))?;
        new.exec(&call(&cluster, 2, 1)?)?;
        source.eventually(STATE, "waking")?;
        if statement.starts_with("CREATE") {
            let process = open.number("SELECT pg_backend_pid()")?;
            let named =
                format!("SELECT count(*) FROM ha.doctor() WHERE found ~ '^waking.* process {process}$'");
            source.eventually(&named, "1")?;
        }
        new.expect(CANCEL, "t")?;
        source.expect(STATE, "dormant")?;
        open.exec("ROLLBACK")?;
        source.eventually(requests, "0")?;
        is_as_before(source, &dump)?;
    }

    // A request that arrives after the cancellation wakes nothing.
    source.rejects("SELECT ha.ddl_suspend('n2')", &["55000"], &["not joining"])?;

    // What an administrator has woken meanwhile stays awake.
    let mut open = source.session()?;
    open.exec("BEGIN; DELETE FROM items WHERE id = 0")?;
    new.exec(&call(&cluster, 2, 1)?)?;
    source.eventually(STATE, "waking")?;
    new.kill_server()?;
    open.exec("ROLLBACK")?;
    source.exec("SELECT ha.cluster_create()")?;
    source.exec(PART)?;
    has_peers(source, 0)?;
    source.expect(&format!("{STATE}, provisional FROM ha.schema_state"), "awake | f")?;

    // A suspension without a join, as an earlier release could leave it, ends on request or by itself.
    for is_parted in [true, false] {
        source.exec("SELECT ha.ddl_suspend('n2')")?;
        if is_parted {
            source.expect(FINDINGS, "suspended for node \"n2\", which is not joining")?;
            source.exec(PART)?;
        }
        source.exec("CREATE TABLE works (); DROP TABLE works")?;
    }
    Ok(())
}

fn failed(stage: &Stage) -> Result<()> {
    let cluster = dormant(stage, Plan::nodes(3), SCHEMA)?;
    let (source, new, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let (join, status) = (call(&cluster, 2, 1)?, "SELECT state, step FROM ha.status_join");
    let never_woken = "SELECT count(*) FROM ha.events WHERE kind ~ '^multi_master'";

    source.exec("CREATE UNLOGGED TABLE events_2 PARTITION OF events FOR VALUES IN (2)")?;
    let blocks = "SELECT object FROM ha.explain_join() WHERE effect = 'blocks'";
    source.expect(blocks, "public.events_2")?;
    new.rejects(&join, &["42809"], &["public.events_2", "SET LOGGED"])?;
    source.exec("ALTER TABLE events_2 SET LOGGED")?;
    source.expect(blocks, "(no rows)")?;

    // The join finds out that it cannot restore the schema before it wakes the source. It then fails at a late step.
    let dump = contents::whole_dump(source)?;
    source.exec(UNRESTORABLE)?;
    new.exec("ALTER TABLE ha.join_state ADD CONSTRAINT stuck CHECK (step <> 'verify')")?;
    new.exec(&join)?;
    new.rejects(
        "SELECT ha.wait_for_join()",
        &["58P01"],
        &["queue", "no_such_library"],
    )?;
    source.expect(never_woken, "0")?;
    source.exec("DROP FUNCTION odd")?;
    new.rejects("SELECT ha.wait_for_join()", &["23514"], &["sequences"])?;
    source.exec("ALTER SYSTEM SET ha.join_timeout = '2s'")?;
    source.exec("SELECT pg_reload_conf()")?;
    is_as_before(source, &dump)?;
    source.exec("ALTER SYSTEM RESET ha.join_timeout")?;
    source.exec("SELECT pg_reload_conf()")?;
    new.rejects("SELECT ha.wait_for_join()", &["55000"], &["ha.join_timeout"])?;
    new.expect(CANCEL, "t")?;
    new.exec("ALTER TABLE ha.join_state DROP CONSTRAINT stuck")?;
    new.exec(&join)?;
    wait_ready(new)?;

    // A cluster that is awake can run DDL while the join has failed, and the join goes on with the new schema.
    source.exec(UNRESTORABLE)?;
    third.exec(&call(&cluster, 3, 1)?)?;
    third.eventually(status, "failed | structure")?;
    new.exec("INSERT INTO items (name) VALUES ('before')")?;
    new.exec("ALTER TABLE items RENAME TO things")?;
    new.exec("CREATE ROLE clerk; GRANT SELECT ON things TO clerk")?;
    new.exec("INSERT INTO things (name) VALUES ('after')")?;
    source.exec("DROP FUNCTION odd")?;
    third.eventually(status, "ready | done")?;
    third.exec("ALTER TABLE things ADD note text DEFAULT 'all'")?;
    let rows = "SELECT string_agg(name || ' ' || (to_jsonb(t) ->> 'note'), ', ' ORDER BY name) FROM things t";
    cluster.on_all(|node| node.eventually(rows, "after all, before all"))?;
    cluster.on_all(|node| has_peers(node, 2))?;
    cluster.expect_all("SELECT count(*) FROM ha.exceptions", "0")
}

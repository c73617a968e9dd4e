//! Failure story: changes forwarded by a third node are lost, arrive twice, loop, or are attributed to that node, above
//! all after a crash on the path.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{CONFLICTS, counter, disable, enable, inventory, left_nothing};
use crate::workload::tpcb::{self, Branches, Schema, TABLES, Writer};

pub(crate) const fn scenario(
    name: &'static str,
    story: &'static str,
    run: fn(&Stage) -> Result<()>,
) -> Scenario {
    Scenario::new(name, story, run).weight(2)
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "forwarding_cascade_crash",
        "a process or a server on the path A -> B -> C dies, and C lacks rows of A or has them twice",
        cascade_crash,
    )
    .full_only(),
    scenario(
        "forwarding_ring",
        "in a ring changes circle for ever, come twice, or are taken for conflicts",
        ring,
    )
    .full_only(),
    scenario(
        "forwarding_cascade",
        "what passes through a third node loses its time, its origin or its large values",
        cascade,
    )
    .smoke(),
    scenario(
        "forwarding_unknown",
        "a node gets changes from an unknown or re-created origin, and loses them or takes old ones for new",
        unknown,
    )
    .full_only(),
];

/// `to` receives from `from`, with changes of others.
pub(crate) fn subscribe(cluster: &Cluster, from: usize, to: usize, forward: &str) -> Result<String> {
    let (from, to) = (cluster.node(from)?, cluster.node(to)?);
    let name = Cluster::subscription_name(from, to);
    to.exec(&format!(
        "SELECT ha.sub_create({}, {}, forward_origins => {})",
        literal(&name),
        literal(&from.dsn()),
        literal(forward)
    ))?;
    Ok(name)
}

/// Waits until the first node's commits have passed along the path to the last node.
pub(crate) fn sync_along(cluster: &Cluster, path: &[usize]) -> Result<()> {
    path.windows(2)
        .try_for_each(|step| cluster.sync(step[0], step[1]))
}

pub(crate) fn read(cluster: &Cluster, node: usize, sql: &str) -> Result<String> {
    Ok(sql::show(&cluster.node(node)?.rows(sql)?))
}

pub(crate) fn no_conflicts(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        let rows = node
            .rows("SELECT subscription_name, conflicts FROM ha.status_subscriptions WHERE conflicts > 0")?;
        ensure!(
            rows.is_empty(),
            "conflicts on {}: {}",
            node.name,
            sql::show(&rows)
        );
    }
    Ok(())
}

/// Three nodes with the workload's tables, with identical rows, in the set "default".
pub(crate) fn loaded(stage: &Stage, schema: Schema) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(Plan::nodes(3).with("ha.retry_max", "1s"))?;
    cluster.create_nodes()?;
    tpcb::initialise(&cluster, &stage.install, schema)?;
    cluster.everywhere("SELECT * FROM ha.repset_add_tables('default', 'pgbench_*')")?;
    Ok(cluster)
}

pub(crate) fn writer(
    stage: &Stage,
    cluster: &Cluster,
    node: usize,
    of: usize,
    schema: Schema,
) -> Result<Writer> {
    let share = Branches::share(node, of, schema)?;
    let node = cluster.node(node)?;
    let writer = Writer::start(node, &cluster.database, share, stage.seed, None);
    wait::until("the writer commits", TIMEOUT, || {
        Ok(Probe::when(writer.progress() > 5, "not yet"))
    })?;
    Ok(writer)
}

fn cascade(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY, v text, n int DEFAULT 0); ALTER TABLE t ALTER v SET STORAGE EXTERNAL;
         SELECT ha.repset_add_table('default', 't')",
    )?;
    cluster.subscribe(1, 2)?;
    // The provider, the node itself and an unknown name are all invalid here.
    let third = cluster.node(3)?;
    let before = inventory(third)?;
    let dsn = literal(&cluster.node(2)?.dsn());
    for (names, state, word) in [
        ("{n2}", "22023", "provider"),
        ("{n3}", "22023", "local node"),
        ("{n1,nobody}", "42704", "nobody"),
    ] {
        third.rejects(
            &format!("SELECT ha.sub_create('s', {dsn}, forward_origins => '{names}')"),
            &[state],
            &[word],
        )?;
    }
    left_nothing(third, &before)?;

    let name = subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.wait_replicating()?;
    let long = "repeat('0123456789', 2000)";
    cluster
        .node(1)?
        .exec(&format!("INSERT INTO t VALUES (1, {long}), (2, 'short')"))?;
    cluster.node(1)?.exec("UPDATE t SET n = n + 1")?;
    sync_along(&cluster, &[1, 2, 3])?;
    cluster.node(2)?.exec("INSERT INTO t VALUES (3, 'of n2')")?;
    sync_along(&cluster, &[2, 3])?;
    cluster.node(1)?.expect("SELECT count(*) FROM t", "2")?;
    cluster.node(3)?.expect(
        "SELECT id, length(v), n FROM t ORDER BY id",
        &read(&cluster, 2, "SELECT id, length(v), n FROM t ORDER BY id")?,
    )?;
    // A forwarded change keeps the time and the origin it has everywhere.
    let time = "SELECT pg_xact_commit_timestamp(xmin) FROM t WHERE id < 3";
    cluster.node(3)?.expect(time, &read(&cluster, 1, time)?)?;
    let origin = "SELECT t.id, o.roname ~ '^pg_ha_1(_|$)', o.roname ~ '^pg_ha_2(_|$)'
                    FROM t, pg_xact_commit_timestamp_origin(t.xmin) x JOIN pg_replication_origin o ON o.roident = x.roident
                   ORDER BY 1";
    cluster
        .node(3)?
        .expect(origin, "1 | t | f\n2 | t | f\n3 | f | t")?;
    no_conflicts(&cluster)?;
    cluster
        .node(3)?
        .expect("SELECT forward_origins FROM ha.sub_show_status()", "{n1}")?;

    // A conflict is resolved by the original version: n3 changes the row after n1 did, and n1's change arrives late.
    disable(&cluster, cluster.node(2)?, third)?;
    cluster.node(1)?.exec("UPDATE t SET v = 'older' WHERE id = 2")?;
    cluster.node(3)?.exec("UPDATE t SET v = 'newer' WHERE id = 2")?;
    cluster.node(3)?.exec("UPDATE t SET v = 'older' WHERE id = 1")?;
    cluster.node(1)?.exec("UPDATE t SET v = 'newer' WHERE id = 1")?;
    sync_along(&cluster, &[1, 2])?;
    enable(cluster.node(2)?, third)?;
    cluster.wait_status(third, &name, "replicating")?;
    sync_along(&cluster, &[2, 3])?;
    cluster.node(3)?.expect(
        "SELECT id, v FROM t WHERE id < 3 ORDER BY id",
        "1 | newer\n2 | newer",
    )?;
    let conflicts = counter(&cluster, third, &name, CONFLICTS)?;
    ensure!(conflicts == 2, "two conflicts, {conflicts} were counted");
    // Both are reported with the origin node, not the forwarder.
    cluster.node(3)?.expect(
        "SELECT key ->> 'id', resolution, local_origin, remote_origin FROM ha.conflicts ORDER BY 1",
        "1 | apply_remote | n3 | n1\n2 | keep_local | n3 | n1",
    )?;

    copied_between(&cluster, &name)?;

    // Switched off and on again.
    third.rejects(
        &format!(
            "SELECT ha.sub_alter_options({}, '{{\"forward_origins\": [\"nobody\"]}}')",
            literal(&name)
        ),
        &["42704"],
        &["nobody"],
    )?;
    for (names, id, arrives) in [
        ("", 20, false),
        ("\"n1\"", 21, true),
        ("", 22, false),
        ("\"all\"", 23, true),
    ] {
        forward(&cluster, &name, names)?;
        cluster.node(1)?.exec(&format!("INSERT INTO t VALUES ({id})"))?;
        sync_along(&cluster, &[1, 2, 3])?;
        cluster.node(3)?.expect(
            &format!("SELECT EXISTS (SELECT FROM t WHERE id = {id})"),
            if arrives { "t" } else { "f" },
        )?;
    }
    Ok(())
}

/// Sets what n3 wants forwarded, and waits for the stream that does it.
fn forward(cluster: &Cluster, subscription: &str, names: &str) -> Result<()> {
    let receiver = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha receiver'";
    let before = read(cluster, 3, receiver)?;
    cluster.node(3)?.exec(&format!(
        "SELECT ha.sub_alter_options({}, '{{\"forward_origins\": [{names}]}}')",
        literal(subscription)
    ))?;
    let third = cluster.node(3)?;
    wait::until("the stream starts over", TIMEOUT, || {
        let now = sql::show(&third.rows(receiver)?);
        Ok(Probe::when(now != before && now != "(no rows)", now))
    })?;
    cluster.wait_status(third, subscription, "replicating")
}

/// n2 resynchronizes the table from n1. The copy is not a change of n1, so n3 is notified, and keeps its rows until it
/// resynchronizes too.
fn copied_between(cluster: &Cluster, subscription: &str) -> Result<()> {
    let (second, third) = (cluster.node(2)?, cluster.node(3)?);
    let all = "SELECT id, length(v), n FROM t ORDER BY id";
    let wait_for = |node: &Node, name: &str| {
        let waiting = format!("SELECT ha.sub_wait_for_sync({}, '60 s')", literal(name));
        cluster.node(node.number)?.expect(&waiting, "t")
    };
    let kept = read(cluster, 3, all)?;
    cluster
        .node(2)?
        .exec("SELECT ha.sub_resync_table('sub_n2_n1', 't')")?;
    wait_for(second, "sub_n2_n1")?;
    sync_along(cluster, &[2, 3])?;
    cluster.node(3)?.expect(all, &kept)?;
    cluster.node(3)?.expect(
        "SELECT message ~ 'public.t .*ha.sub_resync_table' FROM ha.events WHERE kind = 'table_copied_on_provider'",
        "t",
    )?;
    cluster.node(3)?.exec(&format!(
        "SELECT ha.sub_resync_table({}, 't')",
        literal(subscription)
    ))?;
    wait_for(third, subscription)?;
    cluster.node(3)?.expect(all, &read(cluster, 2, all)?)
}

/// How far n3 is with n1's transactions, by the server's own word.
fn progress(cluster: &Cluster) -> Result<String> {
    let sql =
        "SELECT remote_lsn FROM pg_replication_origin_status WHERE external_id ~ '^pg_ha_1_via_2_[0-9]+$'";
    read(cluster, 3, sql)
}

fn cascade_crash(stage: &Stage) -> Result<()> {
    let schema = Schema::small(2);
    let cluster = loaded(stage, schema)?;
    cluster.subscribe(1, 2)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.wait_replicating()?;
    let writing = writer(stage, &cluster, 1, 2, schema)?;
    let own = writer(stage, &cluster, 2, 2, schema)?;
    let (second, third) = (cluster.node(2)?, cluster.node(3)?);
    let faults: [(&str, &dyn Fn() -> Result<()>); 6] = [
        ("kill -9 of C's applier", &|| third.kill_backend("pg_ha applier")),
        ("kill -9 of C", &|| again(stage, third)),
        ("kill -9 of B's applier", &|| second.kill_backend("pg_ha applier")),
        ("kill -9 of B", &|| again(stage, second)),
        ("kill -9 of B's walsender", &|| second.kill_backend("walsender")),
        ("kill -9 of B and C", &|| {
            second.kill_server()?;
            third.kill_server()?;
            third.start()?;
            second.start()
        }),
    ];
    for round in 1..=stage.repetitions(1, 6) {
        for (what, fault) in &faults {
            wait::let_run(Duration::from_millis(stage.random(100..900)))?;
            fault().with_context(|| format!("round {round}: {what}"))?;
            second.wait_accepting()?;
            third.wait_accepting()?;
            cluster
                .wait_replicating()
                .with_context(|| format!("round {round}, after {what}"))?;
        }
    }
    let (label, account) = (writing.label.clone(), writing.stop()?);
    let (own_label, own_account) = (own.label.clone(), own.stop()?);
    sync_along(&cluster, &[1, 2, 3])?;
    for node in [second, third] {
        tpcb::audit(node, &label, &account)?;
        tpcb::audit(node, &own_label, &own_account)?;
        tpcb::balanced(node)?;
    }
    // The progress is the origin's own position, also after a crash.
    let position = "SELECT pg_current_wal_insert_lsn()";
    let before = read(&cluster, 1, position)?;
    cluster
        .node(1)?
        .exec("UPDATE pgbench_branches SET filler = 'last' WHERE bid = 1")?;
    let after = read(&cluster, 1, position)?;
    sync_along(&cluster, &[1, 2, 3])?;
    let live = progress(&cluster)?;
    cluster.node(3)?.expect(
        &format!("SELECT '{before}'::pg_lsn < '{live}' AND '{live}' <= '{after}'::pg_lsn"),
        "t",
    )?;
    third.kill_server()?;
    third.start()?;
    cluster.wait_replicating()?;
    cluster
        .node(3)?
        .expect(&format!("SELECT '{live}'::pg_lsn"), &progress(&cluster)?)?;
    no_conflicts(&cluster)?;
    expect_wal_released(second)?;
    // n1 does not know what n2 writes.
    for table in TABLES {
        let sql = format!("SELECT count(*), sum(hashtextextended(t::text, 0)::numeric) FROM {table} AS t");
        cluster.node(3)?.expect(&sql, &read(&cluster, 2, &sql)?)?;
    }
    Ok(())
}

pub(crate) fn again(stage: &Stage, node: &Node) -> Result<()> {
    node.kill_server()?;
    wait::let_run(Duration::from_millis(stage.random(0..300)))?;
    node.start()
}

/// A provider that only forwards does not keep its WAL.
pub(crate) fn expect_wal_released(provider: &Node) -> Result<()> {
    let end = provider.text("SELECT pg_current_wal_lsn()")?;
    let waiting = format!(
        "SELECT slot_name, confirmed_flush_lsn FROM pg_replication_slots WHERE plugin = 'pg_ha' AND confirmed_flush_lsn < '{end}'"
    );
    wait::until("the slots have moved on", TIMEOUT, || {
        let rows = provider.rows(&waiting)?;
        Ok(Probe::when(rows.is_empty(), sql::show(&rows)))
    })
}

fn ring(stage: &Stage) -> Result<()> {
    let schema = Schema::small(3);
    let cluster = loaded(stage, schema)?;
    cluster.everywhere(
        "CREATE TABLE turn (id int PRIMARY KEY, v text, n int DEFAULT 0); SELECT ha.repset_add_table('default', 'turn')",
    )?;
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        subscribe(&cluster, from, to, "{all}")?;
    }
    cluster.wait_replicating()?;
    let round = [1, 2, 3, 1, 2, 3];

    // In turn, each having seen what it changes.
    cluster
        .node(1)?
        .exec("INSERT INTO turn SELECT g FROM generate_series(1, 10) g")?;
    sync_along(&cluster, &round)?;
    for iteration in 0..4 {
        for node in [2, 1, 3] {
            cluster
                .node(node)?
                .exec(&format!("UPDATE turn SET v = 'n{node} {iteration}', n = n + 1"))?;
            sync_along(&cluster, &round)?;
        }
    }
    compare::identical(&cluster, &["turn"])?;
    cluster.node(1)?.expect("SELECT sum(n) FROM turn", "120")?;
    no_conflicts(&cluster)?;

    // All nodes write concurrently, each to its own rows.
    let mut writers = Vec::new();
    for node in 1..=3 {
        writers.push(writer(stage, &cluster, node, 3, schema)?);
    }
    wait::let_run(Duration::from_millis(1500))?;
    cluster.node(2)?.kill_backend("pg_ha applier")?;
    cluster.node(2)?.wait_accepting()?;
    wait::let_run(Duration::from_millis(1500))?;
    let mut accounts = Vec::new();
    for writer in writers {
        accounts.push((writer.label.clone(), writer.stop()?));
    }
    sync_along(&cluster, &round)?;
    for node in &cluster.nodes {
        for (label, account) in &accounts {
            tpcb::audit(node, label, account)?;
        }
        tpcb::balanced(node)?;
    }
    compare::identical(&cluster, &TABLES)?;
    no_conflicts(&cluster)?;

    // Nothing goes round any more.
    let applied = "SELECT sum(transactions_applied) FROM ha.status_subscriptions";
    let before: Vec<String> = (1..=3)
        .map(|node| read(&cluster, node, applied))
        .collect::<Result<_>>()?;
    sync_along(&cluster, &round)?;
    let after: Vec<String> = (1..=3)
        .map(|node| read(&cluster, node, applied))
        .collect::<Result<_>>()?;
    ensure!(
        before == after,
        "changes circle: {before:?} transactions, then {after:?}"
    );
    Ok(())
}

fn unknown(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY, v text); SELECT ha.repset_add_table('default', 't')",
    )?;
    // n3 subscribes before n2 knows n1, and never gets n1's node entry.
    subscribe(&cluster, 2, 3, "{all}")?;
    cluster.wait_replicating()?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    cluster
        .node(1)?
        .exec("INSERT INTO t VALUES (1, 'first'), (2, 'first')")?;
    sync_along(&cluster, &[1, 2, 3])?;
    cluster
        .node(3)?
        .expect("SELECT count(*) FROM ha.nodes WHERE node_name = 'n1'", "0")?;
    cluster
        .node(3)?
        .expect("SELECT * FROM t ORDER BY id", "1 | first\n2 | first")?;
    let origins = "SELECT DISTINCT o.roname FROM t, pg_xact_commit_timestamp_origin(t.xmin) x
                     JOIN pg_replication_origin o ON o.roident = x.roident ORDER BY 1";
    cluster.node(3)?.expect(origins, "pg_ha_1_via_2_0")?;

    // The same id, another node: what it does has nothing to do with the positions of the one before.
    let first = cluster.node(1)?;
    cluster
        .node(2)?
        .exec("SELECT ha.sub_drop('sub_n2_n1'); SELECT ha.node_drop('n1')")?;
    cluster.node(1)?.exec(
        "SELECT ha.node_drop(node_name) FROM ha.nodes WHERE node_name <> 'n1'; SELECT ha.node_drop('n1')",
    )?;
    cluster.create_node(first)?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    cluster
        .node(1)?
        .exec("UPDATE t SET v = 'second' WHERE id = 2; INSERT INTO t VALUES (3, 'second')")?;
    sync_along(&cluster, &[1, 2, 3])?;
    cluster
        .node(3)?
        .expect("SELECT * FROM t ORDER BY id", "1 | first\n2 | second\n3 | second")?;
    cluster
        .node(3)?
        .expect(origins, "pg_ha_1_via_2_0\npg_ha_1_via_2_1")?;
    no_conflicts(&cluster)
}

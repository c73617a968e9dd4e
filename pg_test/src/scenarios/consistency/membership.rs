//! Guards against a token that is lost or doubled when a group joins or parts, or gives up its sync policy.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};

use super::support::{HOLDER, TROUBLE, app, fails, strict, strict_with_standbys};
use crate::harness::cluster::Plan;
use crate::harness::node::Stop;
use crate::harness::sql::literal;
use crate::harness::{template, wait};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;
use crate::scenarios::support::disable;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "strict_holder_parted",
        "a lost holder's token is never recovered, or goes to a group that lacks writes",
        holder_parted,
    )
    .full_only(),
    Scenario::new(
        "strict_join_and_part",
        "a group that joins or parts writes without the token, or takes it along",
        join_and_part,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "strict_async_policy",
        "a failover under the policy async could bring a token back",
        async_policy,
    )
    .weight(2)
    .full_only(),
];

const SCHEMA: &str = "CREATE TABLE names (id serial PRIMARY KEY, name text UNIQUE); CREATE TABLE counter (id int PRIMARY KEY, n int);
                      INSERT INTO counter VALUES (1, 0); SELECT ha.table_set_consistency('counter', 'strict', 'counting')";
const COUNT: &str = "UPDATE counter SET n = n + 1";

fn register(name: &str) -> String {
    format!("INSERT INTO names (name) VALUES ('{name}')")
}

fn holder_parted(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(3), SCHEMA)?;
    let (lost, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    // Node 3 misses the last writes, and the move of one token to node 2. The other stays with the lost group.
    disable(&cluster, lost, three)?;
    lost.exec(&format!("{}; {COUNT}", register("last")))?;
    two.exec(COUNT)?;
    lost.kill_server()?;
    two.exec(COUNT)?;
    two.rejects(
        &format!("SET LOCAL ha.token_timeout = '300ms'; {}", register("new")),
        &["55P03"],
        &["\"n1\"", "ha.node_part"],
    )?;

    two.eventually(
        "SELECT split_part(found, ';', 1) FROM ha.doctor() WHERE NOT ok AND check_name LIKE '%token'",
        "held by group \"n1\", from which no changes arrive",
    )?;

    // A survivor that is left out might have received the token.
    three.stop(Stop::Fast)?;
    two.exec("SELECT ha.node_part('n1', force => true)")?;
    two.expect(HOLDER, "n1")?;
    two.expect(
        "SELECT found FROM ha.doctor() WHERE NOT ok AND check_name LIKE '%token'",
        "held by the parted group \"n1\"",
    )?;
    three.start()?;
    cluster.wait_replicating_on(two)?;
    two.exec("SELECT ha.node_part('n1', force => true)")?;
    fails(&mut app(three)?, &register("last"), "23505")?;
    three.expect(&format!("{COUNT} RETURNING n"), "4")?;
    two.exec(&register("new"))?;
    three.eventually(
        "SELECT write_set, holder FROM ha.status_write_sets ORDER BY 1",
        "counting | n3\ndefault | n2",
    )
}

fn join_and_part(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).with("ha.retry_max", "1s"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    template::use_ready_database(one, &cluster.database)?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        literal(&one.dsn())
    ))?;
    one.exec(&format!(
        "CREATE ROLE app; SELECT ha.set_consistency('strict'); {SCHEMA}; GRANT ALL ON counter TO app"
    ))?;
    join(&cluster, 2, 1)?;

    // The token keeps moving during the next join.
    let is_over = AtomicBool::new(false);
    let count = |node| -> Result<usize> {
        let (mut session, mut done) = (app(node)?, 0);
        while !is_over.load(Relaxed) {
            session.exec(COUNT)?;
            done += 1;
            wait::pause(Duration::from_millis(30));
        }
        Ok(done)
    };
    let done = thread::scope(|scope| {
        let clients = [one, two].map(|node| scope.spawn(move || count(node)));
        let joined = join(&cluster, 3, 2).and_then(|()| (0..5).try_for_each(|_| three.exec(COUNT)));
        is_over.store(true, Relaxed);
        let done: Result<usize> = clients
            .into_iter()
            .map(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
            .sum();
        joined.and(done)
    })?;
    three.expect(&format!("{COUNT} RETURNING n"), &(done + 6).to_string())?;
    three.exec(&register("joined"))?;
    three.expect(
        "SELECT write_set, holder, tables FROM ha.status_write_sets ORDER BY 1",
        "counting | n3 | 1\ndefault | n3 | 1",
    )?;

    one.exec("SELECT ha.node_part('n3')")?;
    fails(&mut two.session()?, &register("joined"), "23505")?;
    one.expect(&format!("{COUNT} RETURNING n"), &(done + 7).to_string())?;
    one.expect(TROUBLE, "0 | 0 | 0")?;
    two.exec(COUNT)?;
    // On its own, a database holds all its tokens.
    one.exec("SELECT ha.node_part('n1')")?;
    one.exec("SELECT ha.node_accept_writes()")?;
    one.exec(COUNT)
}

fn async_policy(stage: &Stage) -> Result<()> {
    let (cluster, _) = strict_with_standbys(stage, |plan| plan, SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    one.eventually("SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name = 'strict tables' AND found LIKE '%async%'", "1")?;
    two.rejects(
        "SELECT ha.table_set_consistency('names', 'strict', 'other')",
        &["55000"],
        &["async", "n1"],
    )?;
    two.rejects(
        &format!("SET LOCAL ha.token_timeout = '1s'; {COUNT}"),
        &["55P03"],
        &["n1"],
    )?;
    one.exec(COUNT)?;
    one.exec("SELECT ha.config_set('sync_policy', 'quorum')")?;
    two.expect(&format!("{COUNT} RETURNING n"), "2")
}

//! What `synchronous` promises with no setting changed, and what `eventual` shows of its price.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::support::{CURRENT, HOLDER, app, groups, strict_with_standbys, synchronous};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::http;
use crate::harness::node::Node;
use crate::harness::sql::server_error;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "promise_restarted_holder",
        "a group without its stream reads an old row, or a holder that restarts alone acknowledges writes",
        restarted_holder,
    )
    .full_only(),
    Scenario::new(
        "promise_kept_running",
        "a group that has never been down as a whole waits for a peer that it does not need",
        kept_running,
    )
    .full_only(),
    Scenario::new(
        "promise_killed_commit",
        "the client of a server that is killed during its commit gets an internal error",
        killed_commit,
    )
    .full_only(),
    Scenario::new(
        "promise_lost_writes",
        "writes that lose a conflict are in no status",
        lost_writes,
    )
    .full_only(),
];

const USERS: &str = "CREATE TABLE users (id int PRIMARY KEY, password text); \
                     INSERT INTO users SELECT n, 'old' FROM generate_series(1, 5) n";
const WRITE: &str = "SET LOCAL lock_timeout = '3s'; UPDATE users SET password = 'newer' WHERE id = 2";

fn stream(node: &Node, from: usize, verb: &str) -> Result<()> {
    let name = Cluster::subscription_between(from, node.number);
    node.exec(&format!("SELECT ha.sub_{verb}('{name}')"))?;
    let wanted = if verb == "enable" {
        "replicating"
    } else {
        "disabled"
    };
    node.eventually(
        &format!("SELECT status FROM ha.status_subscriptions WHERE subscription_name = '{name}'"),
        wanted,
    )
}

/// Waits until the page and `pg_ha status` begin with these words.
fn await_verdict(node: &Node, words: &str) -> Result<()> {
    http::wait_for(node, "/ui", |page| page.body.contains(words))?;
    let shown = trimmed_output(node.client("pg_ha").args(["status", "-d", &node.dsn()]))?;
    ensure!(shown.starts_with(words), "{shown}");
    Ok(())
}

fn restarted_holder(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2).with("ha.http", "on"), USERS)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let password = "SELECT password FROM users WHERE id = 1";
    stream(two, 1, "disable")?;
    one.exec("UPDATE users SET password = 'new' WHERE id = 1")?;
    two.rejects(password, &["55P03"], &["read lease"])?;
    stream(two, 1, "enable")?;
    two.eventually(CURRENT, "t")?;
    two.expect(password, "new")?;

    two.kill_server()?;
    one.kill_server()?;
    one.start()?;
    one.eventually(
        "SELECT ok FROM ha.doctor() WHERE check_name = 'tokens after a restart'",
        "f",
    )?;
    one.rejects(WRITE, &["55P03"], &["ha.node_accept_writes()"])?;
    await_verdict(one, "Writes are REFUSED: the group has restarted")?;
    one.expect("SELECT ha.node_accept_writes()", "t")?;
    one.exec(WRITE)?;

    // The survivor removes the holder, which then returns without its link.
    one.kill_server()?;
    two.start()?;
    await_verdict(two, "Writes are REFUSED: the token is with group n1")?;
    two.exec("SELECT ha.node_part('n1', force => true)")?;
    two.eventually(HOLDER, "n2")?;
    two.exec(WRITE)?;
    two.kill_server()?;
    one.start()?;
    one.eventually("SELECT count(blocked_by) FROM ha.status_write_sets", "1")?;
    one.rejects(WRITE, &["55P03"], &["has not heard from the others"])?;
    one.rejects(password, &["55P03"], &["has not heard from the others"])
        .map(drop)
}

fn kept_running(stage: &Stage) -> Result<()> {
    let (cluster, [home, ..]) = strict_with_standbys(stage, |plan| plan, USERS)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let patient = WRITE.replace("3s", "30s");
    // One group that has kept running vouches for a holder, although the third is down.
    two.exec(WRITE)?;
    cluster.sync(2, 1)?;
    three.kill_server()?;
    two.kill_server()?;
    two.start()?;
    two.exec(&patient)?;

    one.exec(&patient)?;
    one.eventually("SELECT count(*) FROM ha.token_contact", "1")?;
    two.kill_server()?;
    one.kill_server()?;
    let primary = home.primary_except(Some(one))?;
    primary.exec(&patient)
}

fn killed_commit(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2), USERS)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    stream(two, 1, "disable")?;
    let mut session = app(one)?;
    session.exec("SET ha.commit_groups = 'all'")?;
    let commit = std::thread::spawn(move || session.exec(WRITE));
    one.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Extension' AND backend_type = 'client backend'",
        "1",
    )?;
    let pid_file = std::fs::read_to_string(one.data().join("postmaster.pid"))?;
    let postmaster = pid_file.lines().next().unwrap_or_default().parse()?;
    testkit::process::signal(postmaster, nix::sys::signal::Signal::SIGKILL);
    let Ok(Err(error)) = commit.join() else {
        anyhow::bail!("the commit was acknowledged");
    };
    ensure!(
        server_error(&error).is_none(),
        "the client got an error of the server: {error:#}"
    );
    Ok(())
}

fn lost_writes(stage: &Stage) -> Result<()> {
    let cluster = groups(stage, Plan::nodes(2), USERS)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "CREATE TABLE keyless (n int); CREATE TABLE counter (id int PRIMARY KEY, n int, big text); \
         ALTER TABLE counter ALTER n SET (log_old_value = true), ALTER big SET STORAGE EXTERNAL",
    )?;
    one.exec("INSERT INTO keyless VALUES (0); INSERT INTO counter VALUES (1, 0, repeat('x', 20000))")?;
    cluster.sync_all()?;
    stream(one, 2, "disable")?;
    stream(two, 1, "disable")?;
    for node in [one, two] {
        node.exec(&format!(
            "UPDATE keyless SET n = {}; UPDATE counter SET n = n + 1",
            node.number
        ))?;
    }
    // Two updates lose, then a delete, and then an update against a delete. Two deletes agree.
    one.exec(
        "UPDATE users SET password = 'new' WHERE id IN (1, 2, 4); DELETE FROM users WHERE id IN (3, 5)",
    )?;
    two.exec(
        "UPDATE users SET password = 'old' WHERE id IN (1, 2, 3); DELETE FROM users WHERE id IN (4, 5)",
    )?;
    stream(one, 2, "enable")?;
    stream(two, 1, "enable")?;
    cluster.sync_all()?;
    let status = || {
        trimmed_output(
            stage
                .install
                .command("pg_ha", None)
                .args(["status", "-d", &one.dsn()]),
        )
    };
    let shown = status()?.split_whitespace().collect::<Vec<_>>().join(" ");
    for node in ["n1", "n2"] {
        let row = format!(
            "{node} {} public.users 4 SELECT ha.table_set_consistency('public.users', 'strict')",
            cluster.database
        );
        ensure!(shown.contains(&row), "{shown}");
    }
    ensure!(
        shown.contains("public.keyless 1 SELECT") && !shown.contains("public.counter 1"),
        "{shown}"
    );
    one.exec("DROP TABLE keyless")?;
    one.exec("SELECT ha.table_set_consistency('users', 'strict')")?;
    cluster.sync_all()?;
    ensure!(
        !status()?.contains("Writes lost"),
        "a strict table is still reported"
    );
    Ok(())
}

//! Failure story: the router remembers a login, and admits the next client after its right has ended.

use std::thread;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::login::{both, login};
use super::wire::Wire;
use super::{reconfigure, single, trio};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{http, process};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::SECRET;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_cached_logins",
        "a remembered login outlives a change of its role or database",
        on_primary,
    )
    .full_only(),
    Scenario::new(
        "router_standby_logins",
        "a standby's router misses a change of a role that it has replayed",
        on_standby,
    )
    .full_only(),
];

const HBA: &str = "local all all trust
host all +team 127.0.0.1/32 scram-sha-256
host all postgres,trusted 127.0.0.1/32 trust
host all named localhost trust
";
const APP: &str = "user=app";
const NO_LOGIN: &str = "not permitted to log in";
const NO_PASSWORD: &str = "password authentication failed";

fn on_primary(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(1)
        .with("max_prepared_transactions", "2")
        .with("ha.router_pool_size", "1");
    let cluster = single(stage, plan.node(1, |spec| spec.hba = Some(HBA.to_owned())))?;
    let node = cluster.node(1)?;
    node.exec(&format!(
        "CREATE ROLE app LOGIN PASSWORD '{SECRET}'; CREATE ROLE team ROLE app; CREATE ROLE trusted LOGIN; \
         CREATE ROLE named LOGIN; GRANT SET ON PARAMETER log_statement TO app"
    ))?;
    await_cached(&cluster, node, APP)?;
    both(&cluster, node, "user=app password=wrong", NO_PASSWORD)?;
    ensure!(
        !is_cached(&cluster, node, "user=named")?,
        "a host name is not resolved again"
    );
    changes(&cluster, node)?;
    defaults(&cluster, node).context("default settings")?;
    late_changes(&cluster, node).context("COMMIT PREPARED and VALID UNTIL")?;
    crash_in_commit(&cluster, node).context("a crash within a commit")?;

    node.write_file("pg_hba.conf", &format!("host all app 127.0.0.1/32 reject\n{HBA}"))?;
    // The new port shows that the router has heard of the reload.
    reconfigure(node, &[("ha.http", "on")])?;
    http::wait_status(node, "/health", 200)?;
    both(&cluster, node, APP, "rejects connection")
}

/// Runs `work` while the process that meets this condition is stopped.
fn without<T>(node: &Node, condition: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let pid = u32::try_from(node.number(&format!("SELECT pid FROM pg_stat_activity WHERE {condition}"))?)?;
    process::signal(pid, Signal::SIGSTOP);
    let result = work();
    process::signal(pid, Signal::SIGCONT);
    result
}

/// Whether the second of two logins needs no agent.
fn is_cached(cluster: &Cluster, node: &Node, options: &str) -> Result<bool> {
    let first = login(cluster, node, node.router_port(), options)?;
    ensure!(first == "ok", "{options}: {first}");
    without(node, "backend_type = 'pg_ha router agent'", || {
        Ok(login(
            cluster,
            node,
            node.router_port(),
            &format!("{options} connect_timeout=2"),
        )? == "ok")
    })
}

fn await_cached(cluster: &Cluster, node: &Node, options: &str) -> Result<()> {
    wait::until("the login is cached", TIMEOUT, || {
        Ok(Probe::when(is_cached(cluster, node, options)?, options))
    })
}

fn changes(cluster: &Cluster, node: &Node) -> Result<()> {
    const OPTIONS: &str = "user=app options=-clog_statement=none";
    let database = &cluster.database;
    for (change, wanted, undo) in [
        ("ALTER ROLE app NOLOGIN", NO_LOGIN, "ALTER ROLE app LOGIN"),
        (
            "UPDATE pg_authid SET rolcanlogin = false WHERE rolname = 'app'",
            NO_LOGIN,
            "ALTER ROLE app LOGIN",
        ),
        (
            "DO $$ BEGIN REVOKE team FROM app; EXCEPTION WHEN division_by_zero THEN END $$",
            "no pg_hba.conf entry",
            "GRANT team TO app",
        ),
        (
            "ALTER ROLE app PASSWORD 'new'",
            NO_PASSWORD,
            &*format!("ALTER ROLE app PASSWORD '{SECRET}'"),
        ),
        (
            &format!("REVOKE CONNECT ON DATABASE {database} FROM PUBLIC"),
            "permission denied for database",
            &format!("GRANT CONNECT ON DATABASE {database} TO PUBLIC"),
        ),
        (
            "REVOKE SET ON PARAMETER log_statement FROM app",
            "permission denied to set",
            "SELECT",
        ),
    ] {
        await_cached(cluster, node, OPTIONS)?;
        node.on("postgres").exec(change)?;
        both(cluster, node, OPTIONS, wanted).context(change.to_owned())?;
        node.exec(undo)?;
    }
    Ok(())
}

/// A greeting needs no backend, until the role's settings change.
fn defaults(cluster: &Cluster, node: &Node) -> Result<()> {
    let trusted = || Wire::connect(node.router_port(), "trusted", &cluster.database, &[]);
    let pid = trusted()?.run("SELECT pg_backend_pid()")?;
    without(node, &format!("pid = {pid}"), trusted)?;
    for (change, wanted) in [
        ("ALTER ROLE trusted SET work_mem = '5MB'", "5MB"),
        (
            "UPDATE pg_db_role_setting SET setconfig = '{work_mem=6MB}' WHERE setrole = 'trusted'::regrole",
            "6MB",
        ),
    ] {
        node.exec(change)?;
        trusted()?.check("SHOW work_mem", wanted)?;
        trusted()?.check("SET work_mem = '1MB'; SHOW work_mem", "1MB")?;
        trusted()?.check("SHOW work_mem", wanted)?;
    }
    Ok(())
}

fn late_changes(cluster: &Cluster, node: &Node) -> Result<()> {
    node.exec("BEGIN; ALTER ROLE app NOLOGIN; PREPARE TRANSACTION 'revoke'")?;
    ensure!(node.exec("COMMIT PREPARED 'unknown'").is_err());
    await_cached(cluster, node, APP)?;
    node.exec("COMMIT PREPARED 'revoke'")?;
    both(cluster, node, APP, NO_LOGIN)?;

    wait::until("a password that expires soon is cached", TIMEOUT, || {
        node.exec(
            "UPDATE pg_authid SET rolcanlogin = true, rolvaliduntil = now() + '3s' WHERE rolname = 'app'",
        )?;
        Ok(Probe::when(is_cached(cluster, node, APP)?, "not cached"))
    })?;
    node.eventually(
        "SELECT rolvaliduntil < now() FROM pg_authid WHERE rolname = 'app'",
        "t",
    )?;
    both(cluster, node, APP, NO_PASSWORD)?;
    node.exec("ALTER ROLE app VALID UNTIL 'infinity'")
}

/// Nothing is cached while a change commits. Its process then dies without counting its end.
fn crash_in_commit(cluster: &Cluster, node: &Node) -> Result<()> {
    reconfigure(
        node,
        &[
            ("synchronous_standby_names", "absent"),
            ("synchronous_commit", "local"),
        ],
    )?;
    let mut session = node.session()?;
    // It takes a moment until commits wait.
    let committer = thread::spawn(move || {
        while session
            .exec("SET synchronous_commit = on; ALTER ROLE trusted NOLOGIN")
            .is_ok()
        {}
    });
    node.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
        "1",
    )?;
    ensure!(
        !is_cached(cluster, node, APP)?,
        "a login was cached during a commit"
    );
    node.kill_backend("pg_ha router agent")?;
    committer.join().ok().context("the committer panicked")?;
    await_cached(cluster, node, APP)?;
    both(cluster, node, "user=trusted", NO_LOGIN)
}

fn on_standby(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    let (primary, standby) = (cluster.node(1)?, cluster.node(2)?);
    let replay = |change: &str, can_log_in: &str| {
        primary.exec(change)?;
        standby.eventually(
            "SELECT rolcanlogin FROM pg_roles WHERE rolname = 'app'",
            can_log_in,
        )
    };
    replay("CREATE ROLE app LOGIN", "t")?;
    // Equal logins that wait together are all answered.
    let hello = super::wire::startup(0, &[("user", "app"), ("database", &cluster.database)]);
    let mut clients = (0..20)
        .map(|_| Wire::open(standby.router_port()))
        .collect::<Result<Vec<_>>>()?;
    clients.iter_mut().try_for_each(|client| client.send(&[&hello]))?;
    for client in &mut clients {
        client.expect("")?;
        client.check("SELECT current_user", "app")?;
    }
    both(&cluster, standby, APP, "ok")?;
    replay("ALTER ROLE app NOLOGIN", "f")?;
    both(&cluster, standby, APP, NO_LOGIN)
}

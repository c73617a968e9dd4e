//! Failure story: another extension writes its commit decision in a callback that runs after the fence has seen a
//! read-only transaction; or it acts on other servers for a commit that the next primary does not have.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::harness::cluster::Cluster;
use crate::harness::library;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process, sql};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "shard_late_write",
        "a write in another extension's pre-commit callback passes the fence, or is acknowledged without a \
         standby",
        late_write,
    )
    .needs(&[Need::Compiler])
    .full_only(),
    Scenario::new(
        "shard_unconfirmed_commit",
        "after a terminate or a demotion, another extension's commit callback runs for a commit that is lost",
        unconfirmed_commit,
    )
    .needs(&[Need::Compiler])
    .full_only(),
    Scenario::new(
        "shard_unconfirmed_shutdown",
        "a fast shutdown runs another extension's commit callback for an unconfirmed commit, or never ends",
        unconfirmed_shutdown,
    )
    .needs(&[Need::Compiler])
    .full_only(),
];

const ROWS: &str = "SELECT string_agg(id::text, ',' ORDER BY id) FROM acknowledged";

fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    let plan = library::preload(stage, group::plan(3), "late", include_str!("late_write.c"))?;
    group::start(stage, plan)
}

/// A transaction that has no transaction id until the library's callback writes this row.
fn transaction(id: i32) -> String {
    format!("BEGIN; SET LOCAL synchronous_commit = off; SET LOCAL late.id = {id}; COMMIT")
}

fn callback_ran(node: &Node, id: i32) -> bool {
    node.directory.join(format!("committed.{id}")).exists()
}

/// A commit that waits because the primary's walsenders are suspended. The lease goes on meanwhile.
struct Unconfirmed<'a> {
    primary: &'a Node,
    id: i32,
    backend: u32,
    walsenders: Vec<u32>,
    client: JoinHandle<Result<()>>,
}

impl<'a> Unconfirmed<'a> {
    fn begin(primary: &'a Node, id: i32) -> Result<Self> {
        let mut session = primary.session()?;
        let backend = session.text("SELECT pg_backend_pid()")?.parse()?;
        let mut walsenders = Vec::new();
        for pid in primary.rows("SELECT pid FROM pg_stat_replication")?.concat() {
            walsenders.push(pid.context("a walsender without a pid")?.parse()?);
        }
        for pid in &walsenders {
            process::signal(*pid, Signal::SIGSTOP);
        }
        let commit = Self {
            primary,
            id,
            backend,
            walsenders,
            client: thread::spawn(move || session.exec(&transaction(id))),
        };
        wait::until("the commit waits for a standby", TIMEOUT, || {
            let event = sql::show(&primary.rows(&format!(
                "SELECT wait_event FROM pg_stat_activity WHERE pid = {backend}"
            ))?);
            Ok(Probe::when(
                event == "SyncRep" || commit.client.is_finished(),
                event,
            ))
        })?;
        ensure!(!commit.client.is_finished(), "the commit did not wait");
        Ok(commit)
    }

    /// The backend keeps waiting after this call of `pg_cancel_backend` or `pg_terminate_backend`.
    fn outlasts(&self, function: &str) -> Result<()> {
        self.primary
            .expect(&format!("SELECT {function}({})", self.backend), "t")?;
        let what = format!("the commit waits after {function}()");
        wait::holds(&what, Duration::from_millis(700), || {
            ensure!(!callback_ran(self.primary, self.id), "the later callback has run");
            // A terminated session's client is released.
            ensure!(
                function == "pg_terminate_backend" || !self.client.is_finished(),
                "the client has an answer"
            );
            ensure!(process::is_alive(self.backend), "the backend has exited");
            Ok(())
        })
    }

    fn resume_walsenders(&self) {
        for pid in &self.walsenders {
            process::signal(*pid, Signal::SIGCONT);
        }
    }

    /// What the client sees.
    fn answer(self) -> Result<Result<()>> {
        wait::until("the client has an answer", TIMEOUT, || {
            Ok(Probe::when(self.client.is_finished(), "it waits"))
        })?;
        self.client.join().map_err(|_| anyhow!("the session panicked"))
    }
}

fn late_write(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let primary = group::primary(&cluster)?;
    let commit = Unconfirmed::begin(primary, 1)?;
    commit.outlasts("pg_cancel_backend")?;
    commit.resume_walsenders();
    commit.answer()?.context("the commit, once a standby has it")?;
    ensure!(callback_ran(primary, 1), "the later callback has not run");
    cluster.on_all(|node| node.eventually(ROWS, "1"))?;

    let (mut reader, mut writer) = (primary.session()?, primary.session()?);
    reader.exec("SET ha.fence_reads = off")?;
    for standby in cluster.nodes.iter().filter(|node| node.number != primary.number) {
        standby.freeze()?;
    }
    primary.eventually("SHOW transaction_read_only", "on")?;
    // The write comes too late for an error, so its commit stays without an answer.
    let client = thread::spawn(move || writer.exec(&transaction(2)));
    primary.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '%late.id%'",
        "1",
    )?;
    wait::holds(
        "a fenced server acknowledges nothing",
        Duration::from_millis(500),
        || {
            ensure!(!client.is_finished(), "the client has an answer");
            ensure!(!callback_ran(primary, 2), "the later callback has run");
            // Transactions that the library leaves read-only are not disturbed.
            reader.exec("BEGIN; SELECT count(*) FROM acknowledged; COMMIT")?;
            ensure!(reader.text(ROWS)? == "1", "the row is visible");
            Ok(())
        },
    )
}

fn unconfirmed_commit(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let old = group::primary(&cluster)?;
    let commit = Unconfirmed::begin(old, 1)?;
    commit.outlasts("pg_terminate_backend")?;
    commit.resume_walsenders();
    wait::until(
        "the later callback runs for the confirmed commit",
        TIMEOUT,
        || Ok(Probe::when(callback_ran(old, 1), "it has not")),
    )?;
    wait::until("the terminated backend exits", TIMEOUT, || {
        Ok(Probe::when(!process::is_alive(commit.backend), "it lives"))
    })?;
    cluster.on_all(|node| node.eventually(ROWS, "1"))?;

    // The primary wakes up deposed, with a commit that its successor lacks.
    let commit = Unconfirmed::begin(old, 2)?;
    old.freeze()?;
    group::other_primary(&cluster, old)?;
    old.thaw()?;
    ensure_rows!(commit.answer()?.is_err(), "a lost commit was acknowledged");
    group::wait_complete(&cluster)?;
    cluster.on_all(|node| node.eventually(ROWS, "1"))?;
    ensure!(
        !callback_ran(old, 2),
        "the later callback has run for a lost commit"
    );
    Ok(())
}

fn unconfirmed_shutdown(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let old = group::primary(&cluster)?;
    let standbys = || cluster.nodes.iter().filter(|node| node.number != old.number);
    let commit = Unconfirmed::begin(old, 1)?;
    // A shutdown waits for the walsenders, so they must run. Without standbys they confirm nothing.
    standbys().try_for_each(Node::kill_server)?;
    commit.resume_walsenders();
    old.stop(Stop::Fast)?;
    ensure_rows!(
        commit.answer()?.is_err(),
        "an unconfirmed commit was acknowledged"
    );
    ensure!(!callback_ran(old, 1), "the later callback has run");
    cluster.on_all(Node::start)?;
    group::wait_complete(&cluster)
}

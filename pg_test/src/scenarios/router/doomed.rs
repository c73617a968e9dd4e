//! Failure story: the router shows a client a state that no server has. The driver then ignores an error or rolls back by
//! itself, and reports a commit of which nothing, or only a part, is stored.
//!
//! This is the oracle without drivers. It compares with a serializable transaction that a plain server has doomed.

mod program;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use self::program::{NAMES, transcript};
use super::{connect, single, trio};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::wire::{self, SYNC, Wire, execute, parse, query};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_doomed_lost",
        "a transaction whose server is lost answers as no server does, and its driver reports a false commit",
        lost,
    ),
    Scenario::new(
        "router_doomed_refused",
        "a BEGIN that finds no backend fails by itself, or what was sent behind a refused request runs",
        refused,
    ),
];

const TABLE: &str = "CREATE TABLE t (a int); INSERT INTO t VALUES (0)";
/// Only doomed transactions write this row.
const DOOMED: &str = "INSERT INTO t VALUES (-1)";
const DOOMED_ROWS: &str = "SELECT count(*) FROM t WHERE a = -1";
const BEGIN: &str = "BEGIN ISOLATION LEVEL SERIALIZABLE";
const PROGRAMS: usize = 100;

fn prepare_statements(client: &mut Wire) -> Result<()> {
    let all: Vec<_> = (0..NAMES)
        .map(|name| parse(&format!("p{name}"), "SELECT 1"))
        .collect();
    client.check_batch(&[&all.concat()], &("1".repeat(NAMES) + "Z"), "")
}

/// Gives a block all that a program can name. `has_failed` leaves it in status E.
fn fill_block(client: &mut Wire, has_failed: bool) -> Result<()> {
    let cursors: String = (0..NAMES)
        .map(|name| format!("DECLARE c{name} CURSOR FOR SELECT;"))
        .collect();
    let savepoints = "SAVEPOINT s;".repeat(NAMES);
    client.run(&format!(
        "SELECT count(*) FROM t; {DOOMED}; {cursors} {savepoints}"
    ))?;
    if has_failed {
        client.check("SELECT 1 / 0", "ERROR 22012")?;
    }
    Ok(())
}

/// A direct connection with such a block, which a write skew has doomed.
fn doomed_on_server(cluster: &Cluster, node: &Node, has_failed: bool) -> Result<Wire> {
    let mut plain = Wire::connect(node.port, "postgres", &cluster.database, &[])?;
    prepare_statements(&mut plain)?;
    plain.run(BEGIN)?;
    fill_block(&mut plain, has_failed)?;
    node.exec(&format!(
        "{BEGIN}; SELECT count(*) FROM t; INSERT INTO t VALUES (0); COMMIT"
    ))?;
    Ok(plain)
}

fn await_clients(node: &Node, state: &str, count: usize) -> Result<()> {
    let clients = format!("SELECT count(*) FROM ha.status_router_clients WHERE state = '{state}'");
    node.eventually(&clients, &count.to_string())
}

/// The next answers must be these.
fn expect(client: &mut Wire, answers: &[&str]) -> Result<()> {
    for wanted in answers {
        let got = transcript(client)?.join(" ");
        ensure!(got == *wanted, "expected {wanted}, got {got}");
    }
    Ok(())
}

/// Each text must get its answer.
fn converse(client: &mut Wire, steps: &[(&str, &str)]) -> Result<()> {
    for (text, answer) in steps {
        client.send(&[&query(text)])?;
        expect(client, &[answer]).with_context(|| (*text).to_owned())?;
    }
    Ok(())
}

fn lost(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| {
        plan.with("ha.router_wait_timeout", "3min")
            .with("ha.router_pool_size", "120")
            .with("ha.router_max_backends", "120")
            .with("max_connections", "150")
    })?;
    let old = cluster.node(1)?;
    let entry = cluster.node(2)?;
    old.exec(TABLE)?;
    let open = |has_failed| -> Result<(Wire, u32)> {
        let mut client = connect(&cluster, entry)?;
        prepare_statements(&mut client)?;
        let pid = client.run("BEGIN; SELECT pg_backend_pid()")?.parse()?;
        fill_block(&mut client, has_failed)?;
        Ok((client, pid))
    };
    let mut clients = Vec::new();
    for number in 0..PROGRAMS {
        let has_failed = number % 3 == 0;
        let sent = number % 2;
        let program = program::draw(stage, sent == 1);
        let (mut client, pid) = open(has_failed)?;
        if sent == 1 {
            process::signal(pid, Signal::SIGSTOP);
            program::send(&mut client, &program[0])?;
        }
        clients.push((client, program, sent, has_failed));
    }
    let mut drivers = [open(false)?.0, open(false)?.0, open(false)?.0, open(false)?.0];
    await_clients(entry, "active", PROGRAMS / 2)?;
    old.kill_server()?;
    let new = group::other_primary(&cluster, old)?;

    for (mut routed, program, sent, has_failed) in clients {
        let mut plain = doomed_on_server(&cluster, new, has_failed)?;
        program::compare(&program, sent, &mut routed, &mut plain, "40001")
            .with_context(|| format!("failed before: {has_failed}, writes under way: {sent}"))?;
    }
    as_drivers_go_on(&mut drivers)?;
    new.expect(DOOMED_ROWS, "0")
}

fn as_drivers_go_on([perl, odbc, nested, stuck]: &mut [Wire; 4]) -> Result<()> {
    // DBD::Pg would ignore the error of one DEALLOCATE, and roll back by itself before the next.
    let deallocated = "<DEALLOCATE> T";
    converse(
        perl,
        &[
            ("DEALLOCATE p0", deallocated),
            ("DEALLOCATE p1", deallocated),
            ("commit", "40001 I"),
        ],
    )?;
    perl.check_batch(&[&parse("p0", "SELECT 2"), &execute("p0")], "12DCZ", "2")?;

    // psqlODBC learns from the tags that it has a savepoint. Without one it would roll back, and begin another block.
    let row = format!("SAVEPOINT _EXEC_SVP;{DOOMED}");
    let undo = (
        "ROLLBACK to _EXEC_SVP;RELEASE _EXEC_SVP",
        "<ROLLBACK> <RELEASE> T",
    );
    converse(odbc, &[(&*row, "<SAVEPOINT> 40001 E"), undo].repeat(50))?;
    converse(odbc, &[("COMMIT", "40001 I")])?;

    // TypeORM leaves a nested transaction only if its ROLLBACK TO succeeds.
    let failed = (DOOMED, "40001 E");
    let undo = ("ROLLBACK TO SAVEPOINT typeorm_1", "<ROLLBACK> T");
    converse(
        nested,
        &[
            failed,
            undo,
            ("ROLLBACK", "<ROLLBACK> I"),
            ("SELECT", "T <SELECT 1> I"),
        ],
    )?;

    // A pool that never ends its block gets a new connection.
    converse(stuck, &[failed; 9])?;
    converse(stuck, &[(DOOMED, "40001 closed")])
}

fn refused(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(1)
        .with("ha.router_pool_size", "1")
        .with("restart_after_crash", "on");
    let cluster = single(stage, plan)?;
    let node = cluster.node(1)?;
    node.exec(TABLE)?;
    let open = || -> Result<Wire> {
        let mut client = connect(&cluster, node)?;
        prepare_statements(&mut client)?;
        Ok(client)
    };
    let mut clients: Vec<_> = (0..PROGRAMS).map(|_| open()).collect::<Result<_>>()?;
    let insert = query(DOOMED);
    let batch = [
        parse("", "BEGIN"),
        execute(""),
        parse("", DOOMED),
        execute(""),
        SYNC.to_vec(),
    ]
    .concat();
    let set = query("SET ROLE pg_monitor");
    let writes: [(Vec<u8>, &[&str]); 8] = [
        // As JDBC with preferQueryMode=simple.
        (
            [query("BEGIN"), insert.clone()].concat(),
            &["<BEGIN> T", "57014 E"],
        ),
        (query(&format!("BEGIN; {DOOMED}")), &["<BEGIN> 57014 E"]),
        (batch, &["1 2 <BEGIN> 57014 E"]),
        // psqlODBC would ignore this error, and use the name again.
        (
            [query("DEALLOCATE p0"), parse("p0", ""), SYNC.to_vec()].concat(),
            &["<DEALLOCATE> I", "1 I"],
        ),
        (query("DEALLOCATE other"), &["57014 I"]),
        (set.clone(), &["57014 I"]),
        (query(&(DOOMED.to_owned() + &" ".repeat(200_000))), &["57014 I"]),
        ([set, insert].concat(), &["57014 I", "57014 closed"]),
    ];
    let mut writers: Vec<_> = writes.iter().map(|_| open()).collect::<Result<_>>()?;
    let mut holder = open()?;
    holder.take_backend()?;

    // The router would answer a plain BEGIN without a wait.
    let begin = "/* at once */ BEGIN";
    let begins = [query(begin), [&parse("", begin), &execute(""), SYNC].concat()];
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(&[&begins[number % 2]])?;
    }
    for (client, (write, _)) in writers.iter_mut().zip(&writes) {
        client.send(&[write])?;
    }
    await_clients(node, "waiting", clients.len() + writers.len())?;
    for client in clients.iter().chain(&writers) {
        wire::cancel(node.router_port(), &client.key)?;
    }
    holder.run("ROLLBACK")?;

    for (mut client, (_, answers)) in writers.into_iter().zip(writes) {
        expect(&mut client, answers)?;
        if !answers.concat().ends_with("closed") {
            converse(&mut client, &[("ROLLBACK", "<ROLLBACK> I")])?;
        }
    }
    for (number, mut routed) in clients.into_iter().enumerate() {
        expect(&mut routed, &[["<BEGIN> T", "1 2 <BEGIN> T"][number % 2]])?;
        let mut plain = doomed_on_server(&cluster, node, false)?;
        program::compare(&program::draw(stage, false), 0, &mut routed, &mut plain, "57014")?;
    }
    node.expect(DOOMED_ROWS, "0")?;
    doubt_is_not_fatal(node, &mut holder)
}

/// For Go's lib/pq a FATAL means that nothing was done, and `database/sql` runs the statement again.
fn doubt_is_not_fatal(node: &Node, client: &mut Wire) -> Result<()> {
    let pid = client.run("SELECT pg_backend_pid()")?.parse()?;
    client.send(&[&query("INSERT INTO t SELECT 2 FROM pg_sleep(600)")])?;
    super::unconfirmed::await_waiting(node, "PgSleep", 1)?;
    process::signal(pid, Signal::SIGKILL);
    let (tag, body) = client.receive()?.context("the connection has ended")?;
    let is_error = tag == b'E' && body.starts_with(b"SERROR\0VERROR\0C08007\0");
    ensure!(is_error, "it got {}", body.escape_ascii());
    expect(client, &["I", "closed"])
}

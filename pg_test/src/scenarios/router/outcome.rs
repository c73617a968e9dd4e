//! Failure story: the primary is lost while clients commit. A router says "committed" for an order that is gone, says "rolled
//! back" for one that is there, stores one twice, or leaves its client in doubt.
//!
//! This is the oracle. Its writes are not idempotent, and its clients never repeat one.

mod harmless;
mod lost_blocks;
mod questions;
mod requests;
mod second_attempts;
mod traps;

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::unconfirmed::{Stalled, await_waiting};
use super::wire::{Answer, SYNC, Wire, execute, message, parse, query};
use super::{await_router, routed};
use crate::faults::in_namespace;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::injection::{Armed, Points};
use crate::harness::node::Node;
use crate::harness::{group, process};
use crate::runner::scenario::{Need, Scenario, Stage};

const POINTS: &[Need] = &[Need::InjectionPoints];
const WRONG: &str = "after the loss of the primary a client gets no outcome for its commit, or a wrong one";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("router_outcome_twice", WRONG, |stage| oracle(stage, Fault::KillTwo))
        .needs(POINTS)
        .full_only(),
    Scenario::new("router_outcome_cut", WRONG, |stage| oracle(stage, Fault::Cut))
        .needs(&[Need::InjectionPoints, Need::Root])
        .full_only(),
    Scenario::new("router_outcome_frozen", WRONG, |stage| oracle(stage, Fault::Freeze))
        .needs(POINTS)
        .full_only(),
    Scenario::new("router_outcome_in_place", WRONG, |stage| oracle(stage, Fault::Crash))
        .needs(POINTS)
        .full_only(),
    Scenario::new("router_outcome_killed", WRONG, |stage| oracle(stage, Fault::Kill)).needs(POINTS),
    Scenario::new(
        "router_outcome_lost_blocks",
        "after the loss of an open transaction its COMMIT succeeds, or its client goes on without its lock or its settings",
        lost_blocks::scenario,
    ),
    Scenario::new(
        "router_outcome_requests",
        "a long text, a batch, COPY, CALL or DDL gets no outcome, or another answer than on a direct connection",
        requests::scenario,
    )
    .needs(POINTS)
    .full_only(),
    Scenario::new(
        "router_outcome_harmless",
        "a stored COMMIT gets 08007, because a Sync, a Close or a ping is under way with it",
        harmless::scenario,
    )
    .full_only(),
    Scenario::new(
        "router_outcome_unlogged",
        "a statement is sent again, and succeeds on an unlogged table that the failover has emptied",
        second_attempts::unlogged_tables,
    )
    .full_only(),
    Scenario::new(
        "router_outcome_crash",
        "a statement that has crashed its server is sent again",
        second_attempts::crash,
    )
    .full_only(),
    Scenario::new(
        "router_outcome_traps",
        "a router names an outcome that it cannot prove, or goes on with a session whose state is stale",
        traps::scenario,
    )
    .needs(POINTS)
    .full_only(),
    Scenario::new(
        "router_outcome_groups",
        "a router acknowledges a commit that had to wait for another group",
        traps::other_groups,
    )
    .needs(POINTS)
    .full_only(),
    Scenario::new(
        "router_outcome_questions",
        "a primary answers although the backend lives, the WAL is damaged or the history can change, or ends another role's backend",
        questions::scenario,
    )
    .full_only(),
];

const SCHEMA: &str = "CREATE ROLE shop LOGIN;
    CREATE TABLE orders (id serial, client int, secret text DEFAULT md5(random()::text));
    CREATE FUNCTION place_order(int) RETURNS text LANGUAGE sql
        AS 'INSERT INTO orders (client) VALUES ($1) RETURNING id || ''|'' || secret';
    GRANT ALL ON orders, orders_id_seq TO shop";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    /// The next primary is killed too, while it is being asked.
    KillTwo,
    Freeze,
    Cut,
    /// A backend is killed, and the primary recovers in place.
    Crash,
}

/// Where a commit stands when the fault comes, in the order in which they are brought there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    Untagged,
    Tagged,
    Unanswered,
    Unreplicated,
}

impl Moment {
    const ALL: [Moment; 4] = [
        Moment::Untagged,
        Moment::Tagged,
        Moment::Unanswered,
        Moment::Unreplicated,
    ];

    fn point(self) -> Option<&'static str> {
        match self {
            Moment::Untagged => Some("commit_untagged"),
            Moment::Tagged => Some("commit_tagged"),
            Moment::Unanswered => Some("commit_unanswered"),
            Moment::Unreplicated => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Block,
    Single,
    Returning,
    Function,
}

/// One client with one write under way.
struct Order {
    wire: Wire,
    number: usize,
    /// The node of its router.
    entry: usize,
    form: Form,
    is_extended: bool,
    /// If it has not committed, it must be sent again.
    retries: bool,
    moment: Moment,
}

/// A statement as a driver sends it for the first time, under a name that a second Parse would collide with.
fn extended(sql: &str) -> Vec<u8> {
    let bind = message(b'B', &[b"\0s\0", &[0; 6]]);
    let rest = [message(b'D', &[b"P\0"]), message(b'E', &[&[0; 5]])].concat();
    [parse("s", sql), bind, rest, SYNC.to_vec()].concat()
}

impl Order {
    fn send(&mut self) -> Result<()> {
        let insert = format!("INSERT INTO orders (client) VALUES ({})", self.number);
        let sql = match self.form {
            Form::Block => {
                self.wire.run("BEGIN")?;
                self.wire.run(&insert)?;
                "COMMIT".to_owned()
            }
            Form::Single => insert,
            Form::Returning => format!("{insert} RETURNING id, secret"),
            Form::Function => format!("SELECT place_order({})", self.number),
        };
        let request = if self.is_extended {
            extended(&sql)
        } else {
            query(&sql)
        };
        self.wire.send(&[&request])
    }

    /// What a plain server sends for a success: the tags of the messages, and the completion.
    fn success(&self) -> (&'static str, &'static str) {
        let completion = match self.form {
            Form::Block => "COMMIT",
            Form::Function => "SELECT 1",
            Form::Single | Form::Returning => "INSERT 0 1",
        };
        let tags = match (self.form, self.is_extended) {
            (Form::Block | Form::Single, false) => "CZ",
            (Form::Block | Form::Single, true) => "12nCZ",
            (_, false) => "TDCZ",
            (_, true) => "12TDCZ",
        };
        (tags, completion)
    }

    /// Success means exactly one row, with the values that the client got; 40001 means none.
    fn judge(&self, answer: &Answer, node: &Node) -> Result<()> {
        let stored = "SELECT coalesce(string_agg(id || '|' || secret, ' '), '') FROM orders WHERE client =";
        let stored = node.text(&format!("{stored} {}", self.number))?;
        ensure!(answer.status == Some('I'), "it got {answer:?}");
        if answer.tags.contains('E') {
            ensure_rows!(stored.is_empty(), "it got {answer:?}, but {stored} is stored");
            let may_fail = self.moment != Moment::Unanswered && (self.form == Form::Block || !self.retries);
            let is_rollback = answer.lines.last().is_some_and(|line| line == "ERROR 40001");
            ensure!(may_fail && is_rollback, "it got {answer:?}");
            return Ok(());
        }
        let is_same = answer.lines.is_empty() || answer.lines == [&*stored];
        ensure_rows!(
            stored.split(' ').count() == 1 && !stored.is_empty() && is_same,
            "it got {answer:?}, but {stored:?} is stored"
        );
        ensure!(
            (&*answer.tags, &*answer.completion) == self.success(),
            "it got {answer:?}"
        );
        Ok(())
    }

    fn describe(&self) -> String {
        let (number, form, moment) = (self.number, self.form, self.moment);
        format!(
            "client {number}, {form:?} at {moment:?}, extended {}, retry {}",
            self.is_extended, self.retries
        )
    }
}

/// A group of three with routers, injection points and the table of orders. Node 1 is primary.
struct Shop {
    cluster: Arc<Cluster>,
    points: Vec<Points>,
}

impl Shop {
    fn start(stage: &Stage, change: impl FnOnce(Plan) -> Plan) -> Result<Shop> {
        let mut plan = routed(group::plan(3))
            .with("ha.router_wait_timeout", "3min")
            .with("ha.router_pool_size", "50")
            .with("max_connections", "180")
            .with("restart_after_crash", "on");
        let mut points = Vec::new();
        for number in 1..=3 {
            points.push(Points::new(stage, &format!("n{number}"))?);
            plan = points[number - 1].attach(plan, number);
        }
        let cluster = group::start(stage, change(plan))?;
        cluster.node(1)?.exec(SCHEMA)?;
        cluster.on_all(|node| node.eventually("SELECT count(*) FROM orders", "0"))?;
        Ok(Shop { cluster, points })
    }

    /// An ordinary role's connection to a node's router.
    fn connect(&self, number: usize, retries: bool) -> Result<Wire> {
        let node = self.cluster.node(number)?;
        let open = || {
            await_router(node)?;
            let retry = [("ha.router_retry", if retries { "on" } else { "off" })];
            Wire::connect(node.router_port(), "shop", &self.cluster.database, &retry)
        };
        match self.cluster.network() {
            Ok(network) => in_namespace(network.namespace(number)?, open),
            Err(_) => open(),
        }
    }

    /// Sends something that brings one more backend of node 1 to a point, where it stays.
    fn bring_to(&self, point: &str, send: impl FnOnce() -> Result<()>) -> Result<Armed> {
        let pause = self.points[0].pause(point)?;
        send()?;
        pause.wait_reached().map(|()| pause)
    }

    /// From now on node 1 sends no WAL.
    fn stall_senders(&self) -> Result<Vec<Stalled>> {
        let stall = |which| {
            let sender =
                format!("SELECT {which}(pid) FROM pg_stat_replication WHERE application_name LIKE 'pg_ha_%'");
            Stalled::new(&self.cluster.nodes[..1], &sender)
        };
        ["min", "max"].into_iter().map(stall).collect()
    }
}

fn oracle(stage: &Stage, fault: Fault) -> Result<()> {
    let shop = Shop::start(stage, |plan| {
        if fault == Fault::Cut {
            plan.in_namespaces()
        } else {
            plan
        }
    })?;
    let (cluster, old) = (&shop.cluster, shop.cluster.node(1)?);
    let mut orders = Vec::new();
    for moment in Moment::ALL {
        for form in [Form::Block, Form::Single, Form::Returning, Form::Function] {
            for (is_extended, retries) in [(false, false), (false, true), (true, false), (true, true)] {
                let (number, entry) = (orders.len(), 2 + stage.random(0..2) as usize);
                let wire = shop.connect(entry, retries)?;
                orders.push(Order {
                    wire,
                    number,
                    entry,
                    form,
                    is_extended,
                    retries: retries && fault != Fault::Crash,
                    moment,
                });
            }
        }
    }
    // However long the senders are stalled, no commit is on the primary alone.
    old.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    let mut openings = Openings::begin(&shop)?;
    // The pools open all their backends at once.
    for sql in ["BEGIN /* not deferred */", "ROLLBACK"] {
        orders
            .iter_mut()
            .try_for_each(|order| order.wire.send(&[&query(sql)]))?;
        orders
            .iter_mut()
            .try_for_each(|order| order.wire.expect("").map(drop))?;
    }
    if fault == Fault::Crash {
        old.exec("SELECT ha.pause()")?;
    }

    // The commits that are left unanswered bring the earlier tags to the standbys.
    let (mut pauses, mut senders) = (Vec::new(), Vec::new());
    for order in &mut orders {
        if order.moment == Moment::Unreplicated && senders.is_empty() {
            senders = shop.stall_senders()?;
        }
        match order.moment.point() {
            Some(point) => pauses.push(shop.bring_to(point, || order.send())?),
            None => order.send()?,
        }
    }
    await_waiting(old, "SyncRep", orders.len() / Moment::ALL.len())?;
    let mut holds = shop
        .points
        .iter()
        .map(|points| points.hold("outcome_asked"))
        .collect::<Result<Vec<_>>>()?;
    let mut primary = strike(&shop, fault, &mut senders)?;
    // It gives out the ids of the transactions of which it has never heard.
    primary.exec(
        "DO $$ BEGIN FOR i IN 1..100 LOOP INSERT INTO orders (client) VALUES (-1); COMMIT; END LOOP; END $$",
    )?;
    openings.finish(primary, fault != Fault::Crash)?;
    if fault == Fault::KillTwo {
        old.start()?;
        group::wait_complete(cluster)?;
        primary.kill_server()?;
        orders.retain(|order| order.entry != primary.number);
        primary = group::other_primary(cluster, primary)?;
    }
    holds.clear();
    pauses.clear();

    let mut answers = Vec::new();
    for order in &mut orders {
        let answer = order.wire.answer()?;
        order.judge(&answer, primary).with_context(|| order.describe())?;
        order
            .wire
            .check("SELECT 1", "1")
            .with_context(|| order.describe())?;
        answers.push(answer);
    }

    // The old primary's backends go on, and it returns. No answer may become false.
    match fault {
        Fault::Freeze => old.thaw()?,
        Fault::Cut => cluster.network()?.heal()?,
        Fault::Kill | Fault::KillTwo | Fault::Crash => return Ok(()),
    }
    drop(senders);
    group::wait_complete(cluster)?;
    let mut judged = orders.iter().zip(&answers);
    judged.try_for_each(|(order, answer)| order.judge(answer, old).with_context(|| order.describe()))
}

/// Returns the next primary.
fn strike<'a>(shop: &'a Shop, fault: Fault, senders: &mut Vec<Stalled>) -> Result<&'a Node> {
    let (cluster, old) = (&shop.cluster, shop.cluster.node(1)?);
    match fault {
        Fault::Kill | Fault::KillTwo => old.kill_server()?,
        Fault::Freeze => old.freeze()?,
        Fault::Cut => cluster.network()?.isolate(1)?,
        Fault::Crash => {
            let backend = old.text("SELECT min(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")?;
            process::signal(backend.parse()?, Signal::SIGKILL);
            senders.clear();
            old.eventually(
                "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
                "0",
            )?;
            return group::primary(cluster);
        }
    }
    group::other_primary(cluster, old)
}

/// Clients whose transaction block has just begun, or has run one statement, when the primary is lost.
struct Openings {
    clients: Vec<[Wire; 5]>,
}

impl Openings {
    const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    /// It waits on the first primary only.
    const FIRST: &str = "INSERT INTO orders (client) SELECT -2 FROM pg_advisory_xact_lock_shared(1) \
                         RETURNING current_setting('transaction_isolation')";

    fn begin(shop: &Shop) -> Result<Openings> {
        let mut clients = Vec::new();
        for entry in [2, 3] {
            let open = |retries| shop.connect(entry, retries);
            clients.push([open(true)?, open(true)?, open(true)?, open(false)?, open(true)?]);
        }
        for [idle, first, batch, unrepeated, later] in &mut clients {
            for client in [&mut *idle, &mut *first, &mut *unrepeated, &mut *later] {
                client.run(Self::BEGIN)?;
            }
            later.run("SELECT 1")?;
            if Self::is_unlocked(shop)? {
                later.run("SELECT pg_advisory_xact_lock(1)")?;
            }
            first.send(&[&query(Self::FIRST)])?;
            unrepeated.send(&[&query(Self::FIRST)])?;
            batch.send(&[&parse("", Self::BEGIN), &execute(""), &extended(Self::FIRST)])?;
        }
        await_waiting(shop.cluster.node(1)?, "advisory", 6)?;
        Ok(Openings { clients })
    }

    fn is_unlocked(shop: &Shop) -> Result<bool> {
        let locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 1 AND classid = 0";
        Ok(shop.cluster.node(1)?.number(locks)? == 0)
    }

    /// After a crash no statement is sent again.
    fn finish(&mut self, primary: &Node, are_repeated: bool) -> Result<()> {
        for [idle, first, batch, unrepeated, later] in &mut self.clients {
            idle.send(&[&query(Self::FIRST)])?;
            let mut succeeding = vec![(idle, "TDCZ")];
            let mut failing = vec![unrepeated];
            if are_repeated {
                succeeding.extend([(first, "TDCZ"), (batch, "12C12TDCZ")]);
            } else {
                failing.extend([first, batch]);
            }
            for (client, tags) in succeeding {
                let answer = client.expect("repeatable read")?;
                ensure!(
                    answer.tags == tags && answer.status == Some('T'),
                    "a first statement got {answer:?}"
                );
                client.run("COMMIT")?;
            }
            later.send(&[&query("SELECT 2")])?;
            for client in failing.into_iter().chain([later]) {
                ensure!(client.expect("ERROR 40001")?.status == Some('E'));
                client.run("ROLLBACK")?;
            }
        }
        let count = self.clients.len() * if are_repeated { 3 } else { 1 };
        primary.expect(
            "SELECT count(*) FROM orders WHERE client = -2",
            &count.to_string(),
        )
    }
}

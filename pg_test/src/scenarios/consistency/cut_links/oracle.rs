//! The oracle of cut links: what three synchronous groups must do during a cut, and after it.

use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};

use super::balancer::Balancer;
use super::clients::{Clients, SLACK, TOKEN_TIMEOUT};
use super::cut::{Cut, GROUPS};
use crate::faults::in_namespace;
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe};
use crate::harness::{http, sql};
use crate::runner::scenario::Stage;
use crate::scenarios::consistency::history::BUMP;
use crate::scenarios::consistency::support::{CURRENT, app};

/// The time from a cut by which every group must know what it can do.
const SETTLES_WITHIN: Duration = Duration::from_secs(15);

/// The time from the end of a cut until all groups write and have leases: in most runs, and at worst on a busy machine.
const RETURNS_WITHIN: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(6));

/// A run goes on after a failed cut, since the cuts that fail together show the cause.
const MAX_FAILURES: usize = 4;

struct Oracle<'a> {
    cluster: &'a Cluster,
    balancer: Option<&'a Balancer>,
    clients: Clients,
    holder: usize,
    cut: &'a Cut,
}

/// Tries these cuts one after the other, each with the token on its group.
pub(super) fn run(
    stage: &Stage,
    cluster: &Cluster,
    balancer: Option<&Balancer>,
    cases: &[(usize, Cut)],
) -> Result<()> {
    let (mut returns, mut failures, mut reads, mut refused) = (Vec::new(), Vec::new(), 0, 0);
    for (holder, cut) in cases {
        let oracle = Oracle {
            cluster,
            balancer,
            clients: Clients::default(),
            holder: *holder,
            cut,
        };
        match oracle.run() {
            Ok(time) => returns.push(time),
            Err(error) => {
                failures.push(format!(
                    "with the token on n{holder}, and the cut {cut:?}: {error:#}"
                ));
                cluster.network()?.heal()?;
                ensure!(failures.len() < MAX_FAILURES, "{}", failures.join("\n"));
            }
        }
        reads += oracle.clients.reads.load(SeqCst);
        refused += oracle.clients.refused_reads.load(SeqCst);
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    returns.sort();
    let (median, worst) = (returns[returns.len() / 2], returns[returns.len() - 1]);
    let found = format!(
        "{} cuts, {reads} reads and {refused} refused; back in {median:.1?}, at worst {worst:.1?}",
        cases.len()
    );
    ensure!(median <= RETURNS_WITHIN.0 && worst <= RETURNS_WITHIN.1, "{found}");
    stage.measured(found);
    Ok(())
}

/// The status of `GET /current`.
pub(super) fn current(cluster: &Cluster, node: &Node) -> Result<u16> {
    in_namespace(cluster.network()?.namespace(node.number)?, || {
        Ok(http::get(node, "/current")?.status)
    })
}

impl Oracle<'_> {
    /// Returns the time that the groups needed after the cut.
    fn run(&self) -> Result<Duration> {
        let (cluster, clients) = (self.cluster, &self.clients);
        let nodes = GROUPS
            .into_iter()
            .map(|group| cluster.node(group))
            .collect::<Result<Vec<_>>>()?;
        let holder = cluster.node(self.holder)?;
        holder.exec(&format!("SET LOCAL ha.token_timeout = '30s'; {BUMP}"))?;
        nodes.iter().try_for_each(|node| node.eventually(CURRENT, "t"))?;
        self.balancer
            .map_or(Ok(()), |balancer| balancer.wait_for(&GROUPS))?;
        holder.exec(BUMP)?;
        thread::scope(|scope| {
            let mut running = Vec::new();
            for node in &nodes {
                running.push(scope.spawn(|| {
                    let mut session = app(node)?;
                    clients.repeat(|| clients.read_once(&mut session))
                }));
            }
            running.extend(
                self.balancer
                    .map(|balancer| scope.spawn(|| clients.repeat(|| balancer.read(clients)))),
            );
            let mut work = || {
                self.cut.apply(cluster)?;
                let cut_at = Instant::now();
                running.push(scope.spawn(|| clients.write(holder)));
                wait::until("the holder writes", SETTLES_WITHIN, || {
                    Ok(Probe::when(
                        !clients.since(self.holder, cut_at).is_empty(),
                        "it waits",
                    ))
                })?;
                for node in nodes.iter().filter(|node| node.number != self.holder) {
                    running.push(scope.spawn(|| clients.write(node)));
                }
                self.check_during(cut_at)?;
                self.heal()
            };
            let outcome = work();
            clients.is_over.store(true, SeqCst);
            let mut running = running.into_iter();
            running
                .try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
                .and(outcome)
        })
    }

    fn check_during(&self, cut_at: Instant) -> Result<()> {
        // A write that succeeds later is not one of the first, which may precede a write that its group then lacks.
        let settled_at = Instant::now() + TOKEN_TIMEOUT - Duration::from_millis(500);
        let writers = wait::until("each group writes or is refused", SETTLES_WITHIN, || {
            let attempts = GROUPS.map(|group| self.clients.since(group, settled_at));
            let is_refused = |group: usize| {
                attempts[group - 1]
                    .iter()
                    .any(|attempt| attempt.refusal.is_some())
            };
            let is_known = GROUPS
                .into_iter()
                .all(|group| is_refused(group) || attempts[group - 1].len() >= 5);
            Ok(if is_known {
                Probe::Ready(Vec::from_iter(
                    GROUPS.into_iter().filter(|group| !is_refused(*group)),
                ))
            } else {
                Probe::NotYet(format!("{:?} attempts", attempts.map(|all| all.len())))
            })
        })?;
        for group in GROUPS {
            self.check_writes(group, &writers, cut_at)?;
        }
        self.cluster.on_all(|node| {
            if GROUPS.contains(&node.number) {
                self.check_locks(node, &writers, cut_at)
            } else {
                Ok(())
            }
        })?;
        for group in GROUPS {
            let status = current(self.cluster, self.cluster.node(group)?)?;
            let wanted = if writers.contains(&group) { 200 } else { 503 };
            ensure!(
                status == wanted,
                "/current of n{group} gives {status}, and {writers:?} write"
            );
        }
        self.balancer
            .map_or(Ok(()), |balancer| balancer.wait_for(&writers))?;
        writers
            .iter()
            .try_for_each(|group| self.check_writes(*group, &writers, cut_at))
    }

    fn check_writes(&self, group: usize, writers: &[usize], cut_at: Instant) -> Result<()> {
        let lacks_writes = writers.iter().any(|writer| self.cut.stops(*writer, group));
        let must_write = group == self.holder || !self.cut.separates(group, self.holder) && !lacks_writes;
        let attempts = self.clients.since(group, cut_at);
        match attempts.into_iter().rev().find_map(|attempt| attempt.refusal) {
            Some(refusal) if must_write => bail!("n{group} is refused, and {writers:?} write: {refusal}"),
            Some(refusal) => ensure!(
                self.cut.is_named_in(&refusal, group),
                "n{group} names no link that is cut: {refusal}"
            ),
            None => ensure!(must_write, "n{group} writes, like {writers:?}"),
        }
        Ok(())
    }

    /// A lock waits for the changes of the groups that have granted it. So a group whose stream waits for a missing write
    /// need not get one.
    fn check_locks(&self, node: &Node, writers: &[usize], cut_at: Instant) -> Result<()> {
        let group = node.number;
        let others = || GROUPS.into_iter().filter(|other| *other != group);
        let is_stuck = writers.len() > 1 && writers.iter().any(|writer| self.cut.stops(*writer, group));
        let is_in_majority = !is_stuck && others().any(|other| !self.cut.separates(group, other));
        let mut session = app(node)?;
        loop {
            let started = Instant::now();
            let outcome = session.text(&format!("SELECT pg_try_advisory_xact_lock({group})"));
            ensure!(
                started.elapsed() < TOKEN_TIMEOUT * 2 + SLACK,
                "a lock on n{group} took {:?}",
                started.elapsed()
            );
            let text = match outcome.as_ref().err().and_then(sql::server_error) {
                Some(error) if ["55P03", "08006"].contains(&error.sqlstate.as_str()) => error.full_text(),
                _ => {
                    ensure!(outcome? == "t", "a free lock is not granted");
                    ensure!(
                        others().any(|other| !self.cut.stops(other, group)),
                        "n{group} gets a lock alone"
                    );
                    return Ok(());
                }
            };
            if !is_in_majority {
                let is_named =
                    |other| self.cut.separates(group, other) && text.contains(&format!("\"n{other}\""));
                ensure!(
                    others().any(is_named),
                    "the error of a lock on n{group} names no group that is cut off: {text}"
                );
                return Ok(());
            }
            ensure!(
                cut_at.elapsed() < SETTLES_WITHIN,
                "n{group} is in a majority, but gets no lock: {text}"
            );
            wait::pause(Duration::from_millis(100));
        }
    }

    fn heal(&self) -> Result<Duration> {
        self.cluster.network()?.heal()?;
        let healed_at = Instant::now();
        for group in GROUPS {
            wait::until(&format!("n{group} writes again"), wait::TIMEOUT, || {
                let attempts = self.clients.since(group, healed_at);
                let has_written = attempts.iter().any(|attempt| attempt.refusal.is_none());
                Ok(Probe::when(has_written, format!("{:?}", attempts.last())))
            })?;
        }
        for group in GROUPS {
            self.cluster.node(group)?.eventually(CURRENT, "t")?;
        }
        Ok(healed_at.elapsed())
    }
}

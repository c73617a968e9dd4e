//! The checks, which are the same for every combination. A run goes on after a failed one, and reports them all.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::clients::{Client, Clients, Route};
use super::combination::{Combination, During, Place};
use super::expectation::{self, Expectation, Successor};
use super::members::{Members, wait_for};
use super::observer::{Observation, Observer, Position};
use super::operation::{self, Request};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::workload::client::{check_epoch_order, nothing_missing};

/// The longest time without a write, and for which `ha.status` may call a standby without a stream `streaming`.
const WRITE_LIMIT: Duration = Duration::from_secs(20);
/// The longest time that a connected client waits for an answer, and until it writes again.
const ANSWER_LIMIT: Duration = Duration::from_secs(35);
/// The doctor gets time for one connect timeout of its own.
const DOCTOR_LIMIT: Duration = Duration::from_secs(25);
/// The longest pause that a switchover may cause if the group has had time to notice the fault.
const PAUSE_LIMIT: Duration = Duration::from_secs(10);
/// After the fault's end: 5 s, and as much again for a loaded machine.
const RESUME_LIMIT: Duration = Duration::from_secs(10);
/// A fault outlasts the allowances of 10 s, after which a needless failover would come.
const SHORTEST_FAULT: Duration = Duration::from_secs(12);
/// It ends before the watchdog of a frozen disk does.
const LONGEST_FAULT: Duration = Duration::from_secs(55);
/// What has happened within this time counts as going on.
const RECENT: Duration = Duration::from_secs(3);
/// A member whose doctor takes longer does not answer, and the others are asked too.
const SLOW_DOCTOR: Duration = Duration::from_secs(12);
const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Check {
    Writes,
    Answer,
    Doctor,
    Status,
    Cascade,
    Command,
    Resumption,
    Convergence,
    Safety,
    Failover,
}

/// The failed checks, each once for its client or member.
#[derive(Debug, Default)]
struct Failures(BTreeMap<(Check, String), String>);

impl Failures {
    fn add(&mut self, check: Check, subject: &str, text: String) {
        self.0
            .entry((check, subject.to_owned()))
            .or_insert(text.replace('\n', "; "));
    }

    /// Something is not as it should be, and fails if it `is_late`. Returns whether the check is still undecided.
    fn is_open(&mut self, check: Check, subject: &str, is_late: bool, text: impl FnOnce() -> String) -> bool {
        if is_late {
            self.add(check, subject, text());
        }
        !self.0.contains_key(&(check, subject.to_owned()))
    }
}

/// The two steps by which a standby follows the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Receipt,
    Replay,
}

struct Run<'a> {
    members: &'a Members,
    clients: &'a Clients,
    observers: Vec<Observer>,
    expected: Expectation,
    request: Option<Request>,
    /// When the fault began.
    start: Instant,
    longest_gap: Duration,
    /// Since when each member that is not the primary lacks WAL.
    lacking: BTreeMap<(String, Step), Instant>,
    /// The members that the doctor has named, with its finding.
    named: BTreeMap<String, String>,
    failures: Failures,
}

pub(super) fn run(stage: &Stage, combination: Combination) -> Result<()> {
    let members = Members::start(stage, combination)?;
    let clients = Clients::start(&members)?;
    let observers = members.with_data().map(Observer::start).collect::<Result<_>>()?;
    let (fault, request) = operation::begin_fault(&members, &clients)?;
    let mut run = Run {
        members: &members,
        clients: &clients,
        observers,
        expected: expectation::expect(combination),
        request,
        start: Instant::now(),
        longest_gap: Duration::ZERO,
        lacking: BTreeMap::new(),
        named: BTreeMap::new(),
        failures: Failures::default(),
    };
    while run.is_undecided()? && run.start.elapsed() < LONGEST_FAULT {
        wait::let_run(INTERVAL)?;
    }
    let lasted = run.start.elapsed();
    fault.end(&members)?;
    run.check_resumption()?;
    if let Err(error) = run.check_end() {
        run.failures.add(Check::Convergence, "", format!("{error:#}"));
    }
    run.check_acknowledgements()?;

    let summary = run.summary(lasted);
    if !run.failures.0.is_empty() {
        let lines = run
            .failures
            .0
            .iter()
            .map(|((check, _), text)| format!("check {check:?}: {text}\n"));
        bail!("{}{summary}", lines.collect::<String>());
    }
    stage.measured(summary);
    stage.release(&members.cluster);
    Ok(())
}

impl Run<'_> {
    /// Applies the checks that hold while the fault lasts. Returns whether one needs more time.
    fn is_undecided(&mut self) -> Result<bool> {
        let states = self.clients.states();
        let gap = states.iter().filter(|client| client.route == Route::Newcomer);
        let gap = gap.map(|client| client.gap(self.start)).min().unwrap_or_default();
        self.longest_gap = self.longest_gap.max(gap);
        let mut is_open = self.check_writes(gap);
        for client in states.iter().filter(|client| client.route != Route::Newcomer) {
            is_open |= self.check_answer(client);
        }
        is_open |= self.check_words(gap)?;
        is_open |= self.start.elapsed() < SHORTEST_FAULT;

        let is_late_switchover = self.members.combination.during == During::LateSwitchover;
        if let Some(request) = &mut self.request {
            // A command may wait for the fault's end, if writes go on meanwhile.
            is_open |= !request.has_ended(self.members)? && request.since.elapsed() < WRITE_LIMIT;
            if is_late_switchover && self.expected.writes && gap.min(request.since.elapsed()) > PAUSE_LIMIT {
                let text = format!("the switchover paused writes for more than {PAUSE_LIMIT:?}");
                self.failures.add(Check::Command, "pause", text);
            }
        } else if is_late_switchover {
            if self.start.elapsed() >= SHORTEST_FAULT && (gap < RECENT || gap > WRITE_LIMIT) {
                self.request = Some(Request::switchover(self.members)?);
            }
            is_open = true;
        }
        Ok(is_open)
    }

    fn check_writes(&mut self, gap: Duration) -> bool {
        let text = || format!("no new client could write for {WRITE_LIMIT:?}");
        self.expected.writes
            && gap > RECENT
            && self.failures.is_open(Check::Writes, "", gap > WRITE_LIMIT, text)
    }

    /// A client that was connected gets an answer, and then finds the primary if there is one.
    fn check_answer(&mut self, client: &Client) -> bool {
        if self.excuse(client).is_some() || !self.expected.answers {
            return false;
        }
        let waited = client
            .waits_since
            .map_or(Duration::ZERO, |since| since.max(self.start).elapsed());
        let time = if self.expected.writes {
            client.gap(self.start)
        } else {
            waited
        };
        let text = || {
            format!(
                "{} has not written for {ANSWER_LIMIT:?}, and has waited {} s for an answer from {}; {}",
                client.name,
                waited.as_secs(),
                client.host,
                client.error
            )
        };
        time > RECENT
            && self
                .failures
                .is_open(Check::Answer, &client.name, time > ANSWER_LIMIT, text)
    }

    fn excuse(&self, client: &Client) -> Option<&'static str> {
        expectation::excuse(self.members.combination, client.route)
    }

    /// What each member but the primary really does, against what `ha.status` and the doctor say of it.
    fn check_words(&mut self, gap: Duration) -> Result<bool> {
        let primary = self.clients.primary();
        let seen = self.observations();
        let end = seen.values().map(|seen| seen.received.lsn).max().unwrap_or(0);
        let of_primary = seen.get(&primary).filter(|seen| seen.answered.elapsed() < RECENT);

        let mut is_open = false;
        // The members that the doctor must name, and for how long that has been so.
        let mut due = Vec::new();
        if gap > RECENT {
            for place in self.members.combination.faulty() {
                due.push((self.members.at(place)?.name.clone(), gap, "writes have stopped"));
            }
        }
        for (name, member) in seen.iter().filter(|(name, _)| **name != primary) {
            due.push((
                name.clone(),
                self.standing(name, Step::Replay, member.replayed, end),
                "it has not advanced",
            ));
            let time = self.standing(name, Step::Receipt, member.received, end);
            if time > RECENT && of_primary.is_some_and(|seen| seen.streaming.contains(name.as_str())) {
                let text = || {
                    format!(
                        "{primary} calls {name} streaming, which has received nothing for {WRITE_LIMIT:?}"
                    )
                };
                is_open |= self
                    .failures
                    .is_open(Check::Status, name, time > WRITE_LIMIT, text);
            }
        }

        is_open |= self.check_cascade(&seen, end)?;

        let doctor_answers = of_primary.is_some_and(|seen| {
            seen.doctor_since
                .is_none_or(|since| since.elapsed() < SLOW_DOCTOR)
        });
        let is_asked = |name: &str| name == primary || !doctor_answers;
        let findings: Vec<(&String, &String)> = seen
            .iter()
            .filter(|(name, _)| is_asked(name))
            .flat_map(|(name, seen)| seen.findings.iter().map(move |finding| (name, finding)))
            .collect();
        let mut is_doctor_wanted = false;
        for (name, time, why) in due.into_iter().filter(|(_, time, _)| *time > RECENT) {
            // A member's findings about itself do not have its name.
            let naming = findings.iter().find(|(author, finding)| {
                has_word(finding, &name) || (**author == name && !finding.starts_with("member "))
            });
            if let Some((author, finding)) = naming {
                self.named
                    .entry(name)
                    .or_insert_with(|| format!("on {author}: {finding}"));
            } else if !self.named.contains_key(&name) {
                let text = || {
                    format!("{name} is not named, though {why} for {DOCTOR_LIMIT:?}; findings: {findings:?}")
                };
                is_doctor_wanted |= self
                    .failures
                    .is_open(Check::Doctor, &name, time > DOCTOR_LIMIT, text);
            }
        }
        for observer in &self.observers {
            observer.want_doctor(is_doctor_wanted && is_asked(&observer.name));
        }
        Ok(is_open || is_doctor_wanted)
    }

    /// The relay's neighbour gets its WAL elsewhere if the relay fails.
    fn check_cascade(&mut self, seen: &BTreeMap<String, Observation>, end: u64) -> Result<bool> {
        if self.members.combination.place != Place::Relay {
            return Ok(false);
        }
        let name = self.members.at(Place::Cascaded)?.name.clone();
        let Some(member) = seen.get(&name) else {
            return Ok(false);
        };
        let time = self.standing(&name, Step::Receipt, member.received, end);
        let text =
            || format!("{name} has received nothing for {WRITE_LIMIT:?}, though only its relay has failed");
        Ok(time > RECENT
            && self
                .failures
                .is_open(Check::Cascade, &name, time > WRITE_LIMIT, text))
    }

    /// For how long a member has lacked WAL, while this position of it has not moved.
    fn standing(&mut self, name: &str, step: Step, position: Position, end: u64) -> Duration {
        let lacks_since = self
            .lacking
            .entry((name.to_owned(), step))
            .or_insert_with(Instant::now);
        if position.lsn >= end {
            *lacks_since = Instant::now();
        }
        position.since.max(*lacks_since).elapsed()
    }

    fn observations(&self) -> BTreeMap<String, Observation> {
        let named = |observer: &Observer| (observer.name.clone(), observer.observation());
        self.observers.iter().map(named).collect()
    }

    /// After the fault's end, writes go on and each member advances, or is restarting in order to.
    fn check_resumption(&mut self) -> Result<()> {
        let end = Instant::now();
        self.observers
            .iter()
            .for_each(|observer| observer.want_doctor(false));
        loop {
            if let Some(request) = &mut self.request {
                request.has_ended(self.members)?;
            }
            let is_idle =
                |seen: &Observation| seen.replayed.since < end && seen.refused.is_none_or(|at| at < end);
            let members = self.observations().into_iter().filter(|(_, seen)| is_idle(seen));
            let mut idle: Vec<String> = members
                .map(|(name, _)| format!("{name} does not advance"))
                .collect();
            if !self
                .clients
                .states()
                .iter()
                .any(|client| client.has_written_since(end))
            {
                idle = vec!["no client writes".to_owned()];
            }
            let text = || format!("{RESUME_LIMIT:?} after the fault's end, {}", idle.join(" and "));
            let is_late = end.elapsed() > RESUME_LIMIT;
            if idle.is_empty() || !self.failures.is_open(Check::Resumption, "", is_late, text) {
                return Ok(());
            }
            wait::let_run(INTERVAL)?;
        }
    }

    /// The group recovers by itself, the command's result was correct, and all members have all rows.
    fn check_end(&mut self) -> Result<()> {
        if let Some(request) = &mut self.request {
            wait::until("the command has ended", TIMEOUT, || {
                Ok(Probe::when(request.has_ended(self.members)?, "it runs"))
            })?;
        }
        self.clients.wait_writing()?;
        let primary = self
            .members
            .wait_complete(|| self.members.named(&self.clients.primary()))?;
        if let Some(request) = &self.request
            && request.has_lied(self.members, self.clients, primary)?
        {
            let text = format!("what was asked for has not happened, but {}", request.describe());
            self.failures.add(Check::Command, "", text);
        }
        let acknowledged = self.clients.acknowledged();
        let position = primary.text("SELECT pg_current_wal_flush_lsn()")?;
        for node in self.members.with_data() {
            let replayed =
                format!("SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{position}'");
            wait_for(node, &replayed, "t")?;
            if let Err(error) = nothing_missing(&acknowledged, &rows_of(node)?, 0) {
                self.failures
                    .add(Check::Safety, &node.name, format!("on {}: {error:#}", node.name));
            }
        }
        Ok(())
    }

    /// No two members have acknowledged rows at once, and none that had no reason to become the primary.
    fn check_acknowledgements(&mut self) -> Result<()> {
        let acknowledged = self.clients.acknowledged();
        if let Err(error) = check_epoch_order(&acknowledged) {
            self.failures.add(Check::Safety, "", format!("{error:#}"));
        }
        for row in acknowledged.iter().filter(|row| row.sent > self.start) {
            let is_allowed = match self.members.place_of(self.members.named(&row.node)?) {
                Some(Place::Primary) => true,
                Some(Place::Relay | Place::Cascaded) => false,
                Some(Place::Standby) => self.expected.successor != Successor::Nobody,
                _ => self.expected.successor == Successor::Anybody,
            };
            if !is_allowed {
                let seconds = (row.at - self.start).as_secs();
                let text = format!(
                    "{} was the primary after {seconds} s, which the fault did not call for",
                    row.node
                );
                self.failures.add(Check::Failover, &row.node, text);
            }
        }
        Ok(())
    }

    fn summary(&self, lasted: Duration) -> String {
        let mut lines = vec![format!(
            "{}: the fault lasted {:.1} s, the longest gap in writes was {:.1} s, and {} is the primary",
            self.members.combination.name(),
            lasted.as_secs_f64(),
            self.longest_gap.as_secs_f64(),
            self.clients.primary()
        )];
        lines.extend(self.request.iter().map(Request::describe));
        lines.extend(
            self.named
                .iter()
                .map(|(name, finding)| format!("the doctor named {name} {finding}")),
        );
        for client in self.clients.states() {
            lines.extend(
                self.excuse(&client)
                    .map(|why| format!("{} is excused: {why}", client.name)),
            );
        }
        lines.join("\n")
    }
}

/// A name in a path, such as that of a data directory, does not count.
fn has_word(text: &str, word: &str) -> bool {
    text.split(|c: char| !c.is_alphanumeric() && c != '/')
        .any(|found| found == word)
}

fn rows_of(node: &Node) -> Result<BTreeSet<i64>> {
    let rows = node.rows("SELECT id FROM acknowledged")?;
    rows.into_iter()
        .flatten()
        .flatten()
        .map(|id| Ok(id.parse()?))
        .collect()
}

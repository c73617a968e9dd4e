//! What the HTTP server knows: the agent's last status, the monitors' reports, and samples for the charts.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pg_ha_model::report::{Finding, Kind, Report, StreamStatus};
use pg_ha_router_api::status::{DATABASE_MARK, Sections, ServerStatus, Status};
use pg_ha_router_api::topology::{Member, Role, Topology};
use serde_json::Value;

use crate::host::wall_time;

/// A server whose agent is silent for this long counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// A controller that has not answered for so many microseconds knows nothing of the present.
const CONTROLLER_TIMEOUT: i64 = 5_000_000;
/// The charts' resolution and length.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const CHART_SPAN: Duration = Duration::from_secs(15 * 60);
/// A server that writes more WAL than this within three points has something to chart.
const BUSY_BYTES: u64 = 16 << 10;

/// How long a section of the report is shown. One late report leaves no gap between scrapes that are a minute apart.
fn lifetime(section: &str) -> Duration {
    match section {
        "history" | "settings" => Duration::MAX,
        "doctor" | "imports" => Duration::from_secs(180),
        _ => Duration::from_secs(90),
    }
}

/// A name in a row, with the row's database if that is a further one.
pub(super) fn name_in(row: &Value, column: &str) -> Option<String> {
    let name = row[column].as_str()?;
    Some(
        row["database"]
            .as_str()
            .map_or_else(|| name.to_owned(), |database| format!("{database}: {name}")),
    )
}

/// Whether no changes arrive for a row of subscriptions. It is then not known how far the provider has got.
pub(super) fn is_stopped(subscription: &Value) -> bool {
    StreamStatus::of_view(subscription["status"].as_str().unwrap_or_default()).is_stopped()
}

#[derive(Default)]
pub(crate) struct Observed {
    status: Status,
    /// When the status arrived; None while there is no agent.
    received: Option<Instant>,
    /// When the group's state last changed. A report from before that may contradict it.
    changed_at: Option<Instant>,
    sections: BTreeMap<String, (Arc<Value>, Instant)>,
    /// The counters of the last report, and their rates since the report before it.
    counters: Option<([f64; 3], Instant)>,
    rates: Option<Rates>,
    samples: VecDeque<Sample>,
    /// The end of the WAL at the last three points, newest first.
    positions: [u64; 3],
}

/// Per second.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Rates {
    pub(super) transactions: f64,
    pub(super) rows_applied: f64,
    pub(super) conflicts: f64,
}

/// One point of each chart.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) at: Instant,
    /// Bytes, by standby or subscription.
    pub(super) lag: BTreeMap<String, f64>,
    pub(super) rates: Option<Rates>,
}

/// The state at the time of one request.
pub(super) struct Snapshot {
    pub(super) topology: Topology,
    /// The member on this machine.
    pub(super) local: Member,
    /// The last known status, also if the server is down.
    pub(super) server: ServerStatus,
    /// How old that is; None while there is no agent.
    pub(super) age: Option<Duration>,
    pub(super) schedule: Option<(i64, Option<String>)>,
    /// The controller's last report, also if the server is down; see [`Snapshot::report`].
    pub(super) last_report: Report,
    pub(super) sections: BTreeMap<String, Arc<Value>>,
    /// The age of the doctor's report; None if there is none since the state last changed.
    pub(super) findings_age: Option<Duration>,
    /// Microseconds since 1970.
    pub(super) now: i64,
}

/// What the doctor's findings depend on.
fn state_of(Status { group, .. }: &Status) -> impl PartialEq {
    let members = group.topology.members.iter();
    let members: Vec<_> = members
        .map(|it| (&it.state, &it.sync_state, it.damaged_pages))
        .collect();
    let findings = group.report.findings.iter().filter(|it| it.kind != Kind::Doctor);
    let findings: Vec<_> = findings.map(|it| (it.kind, &it.subject)).collect();
    (group.topology.primary, group.topology.paused, members, findings)
}

impl Observed {
    /// Returns whether the reports are outdated now.
    pub(crate) fn update(&mut self, status: Status) -> bool {
        let has_changed = state_of(&status) != state_of(&self.status);
        self.status = status;
        self.received = Some(Instant::now());
        if has_changed {
            self.changed_at = self.received;
        }
        has_changed
    }

    /// Notes that the agent is gone. Returns the other members' connection strings.
    pub(crate) fn lose_server(&mut self) -> BTreeMap<u32, String> {
        (self.received, self.counters, self.rates) = (None, None, None);
        // The server may come back in another role.
        self.sections
            .retain(|section, _| lifetime(section) == Duration::MAX);
        self.status.group.dsns.clone()
    }

    pub(crate) fn store(&mut self, report: Sections) {
        let now = Instant::now();
        let has_counters = report.contains_key("server") && self.status.server.transactions.is_none();
        self.sections.extend(
            report
                .into_iter()
                .map(|(name, rows)| (name, (Arc::new(rows), now))),
        );
        if !has_counters {
            return;
        }
        let snapshot = self.snapshot(&self.status.group.topology);
        let sum =
            |rows: &[Value], column: &str| rows.iter().filter_map(|row| row[column].as_f64()).sum::<f64>();
        let counters = [
            sum(snapshot.rows("server"), "transactions"),
            sum(snapshot.subscriptions(), "rows_applied"),
            sum(snapshot.subscriptions(), "conflicts"),
        ];
        self.update_rates(counters, now);
    }

    fn update_rates(&mut self, counters: [f64; 3], now: Instant) {
        self.rates = self.counters.replace((counters, now)).map(|(before, at)| {
            let seconds = (now - at).as_secs_f64().max(1.0);
            // Counters restart from zero.
            let [transactions, rows_applied, conflicts] =
                [0, 1, 2].map(|index| (counters[index] - before[index]).max(0.0) / seconds);
            Rates {
                transactions,
                rows_applied,
                conflicts,
            }
        });
    }

    /// Adds a point to the charts if one is due. Returns whether the next needs a new report.
    pub(crate) fn sample(&mut self) -> bool {
        if self
            .samples
            .back()
            .is_some_and(|last| last.at.elapsed() < SAMPLE_INTERVAL)
        {
            return false;
        }
        let counted = self.status.server.transactions.zip(self.received);
        if let Some((transactions, at)) = counted {
            self.update_rates([transactions as f64, 0.0, 0.0], at);
        }
        let snapshot = self.snapshot(&self.status.group.topology);
        let members = snapshot.topology.members.iter();
        let standbys = members.filter_map(|member| Some((member.name.clone(), member.lag_bytes? as f64)));
        let subscriptions = snapshot
            .subscriptions()
            .iter()
            .filter(|row| !is_stopped(row))
            .filter_map(|row| Some((name_in(row, "subscription_name")?, row["lag_bytes"].as_f64()?)));
        self.samples.push_back(Sample {
            at: Instant::now(),
            lag: standbys
                .chain(subscriptions)
                .filter(|_| snapshot.is_up())
                .collect(),
            rates: self
                .rates
                .filter(|_| counted.is_some() || snapshot.sections.contains_key("server")),
        });
        self.samples.retain(|sample| sample.at.elapsed() < CHART_SPAN);
        // Reports go on a little longer than the writes, so that the rates end at zero.
        self.positions.rotate_right(1);
        let oldest = std::mem::replace(&mut self.positions[0], snapshot.local.lsn);
        counted.is_none() && oldest != 0 && snapshot.local.lsn.abs_diff(oldest) > BUSY_BYTES
    }

    pub(super) fn samples(&self) -> Vec<Sample> {
        self.samples.iter().cloned().collect()
    }

    /// `routed` is the topology that the router follows; it comes from other members while the server is down.
    pub(super) fn snapshot(&self, routed: &Topology) -> Snapshot {
        let age = self.received.map(|at| at.elapsed());
        let mut topology = self.status.group.topology.clone();
        if age.is_none_or(|age| age > STATUS_TIMEOUT) {
            topology = routed.clone();
            topology.primary.take_if(|primary| *primary == routed.local);
            for member in topology
                .members
                .iter_mut()
                .filter(|member| member.id == routed.local)
            {
                (member.state, member.reachable, member.lag_bytes) = ("restarting".to_owned(), false, None);
            }
        }
        let mut sections = BTreeMap::<String, Arc<Value>>::new();
        for (name, (rows, _)) in self
            .sections
            .iter()
            .filter(|(name, (_, at))| at.elapsed() < lifetime(name))
        {
            let section = name.split(DATABASE_MARK).next().unwrap_or_default();
            match sections
                .get_mut(section)
                .and_then(|known| Arc::make_mut(known).as_array_mut())
            {
                Some(known) => known.extend(rows.as_array().into_iter().flatten().cloned()),
                None => _ = sections.insert(section.to_owned(), Arc::clone(rows)),
            }
        }
        Snapshot {
            local: topology.local_member().cloned().unwrap_or_default(),
            topology,
            server: self.status.server.clone(),
            age,
            schedule: self.status.group.schedule.clone(),
            last_report: self.status.group.report.clone(),
            findings_age: (self.sections.get("doctor"))
                .filter(|(_, at)| Some(*at) >= self.changed_at && sections.contains_key("doctor"))
                .map(|(_, at)| at.elapsed()),
            sections,
            now: wall_time(),
        }
    }
}

impl Snapshot {
    /// Whether the server accepts sessions.
    pub(super) fn is_up(&self) -> bool {
        self.age.is_some_and(|age| age <= STATUS_TIMEOUT) && !self.server.stopping
    }

    /// The controller's report while that is current, and otherwise one that says why nothing is known.
    pub(super) fn report(&self) -> Cow<'_, Report> {
        let name = &self.local.name;
        // A frozen server has stopped renewing its lease.
        let is_frozen = self.server.writable && self.lease().is_some_and(|left| left.is_zero());
        let why = if !self.is_up() {
            let mut others = self.topology.members.iter().filter(|it| it.id != self.local.id);
            let (found, advice) = match others.find(|member| member.reachable) {
                Some(other) => (String::new(), format!("Open the page of {}.", other.name)),
                None if self.topology.members.len() < 2 => (String::new(), format!("Start {name}.")),
                None => (
                    ", and no other member answers".to_owned(),
                    "Start the members.".to_owned(),
                ),
            };
            Finding::new(
                Kind::Unknown,
                name,
                format!("the server of {name} is down{found}"),
                advice,
            )
        } else if is_frozen || self.now - self.server.controller_seen_at > CONTROLLER_TIMEOUT {
            Finding::of_silent_controller(name)
        } else {
            return Cow::Borrowed(&self.last_report);
        };
        Cow::Owned(Report::unknown(why))
    }

    /// What is left of the lease. The time since the status arrived counts, so that a frozen server is not primary.
    pub(super) fn lease(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.server.lease_ms?).saturating_sub(self.age?))
    }

    /// Whether the server accepts commits.
    pub(super) fn is_primary(&self) -> bool {
        let has_lease = self.lease().is_none_or(|left| !left.is_zero());
        self.is_up() && self.server.writable && has_lease && self.local.role == Role::Primary
    }

    pub(super) fn is_replica(&self) -> bool {
        self.is_up() && self.server.in_recovery && self.local.role == Role::Standby
    }

    pub(super) fn is_streaming(&self) -> bool {
        self.is_replica() && self.local.state == "streaming"
    }

    pub(super) fn rows(&self, section: &str) -> &[Value] {
        self.sections
            .get(section)
            .and_then(|rows| rows.as_array())
            .map_or(&[], Vec::as_slice)
    }

    /// Subscriptions run on the primary only.
    pub(super) fn subscriptions(&self) -> &[Value] {
        if self.server.in_recovery {
            &[]
        } else {
            self.rows("subscriptions")
        }
    }

    /// The doctor's failed checks.
    pub(super) fn findings(&self) -> impl Iterator<Item = &Value> {
        self.rows("doctor").iter().filter(|check| check["ok"] == false)
    }

    pub(super) fn pending_restart(&self) -> bool {
        self.rows("server")
            .iter()
            .any(|row| row["pending_restart"] == true)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use pg_ha_model::report::{Verdict, Writes};
    use serde_json::json;

    use super::*;

    /// A name that breaks out of HTML, JSON and label values.
    pub(in crate::http) const NASTY: &str = "<b>\"x\\\n'&";

    /// A group of a primary, a quorum standby 2000 bytes behind, and an async standby, as member `local` sees it.
    fn observed(local: u32) -> Observed {
        let member = |id: u32, role: Role, state: &str, sync_state: &str, replay_lsn: u64| Member {
            id,
            name: if id == 3 {
                NASTY.to_owned()
            } else {
                format!("n{id}")
            },
            region: "eu".to_owned(),
            role,
            state: state.to_owned(),
            sync_state: sync_state.to_owned(),
            reachable: true,
            lsn: 5000,
            replay_lsn,
            ..Member::default()
        };
        let mut status = Status::default();
        status.group.topology = Topology {
            group: "g".to_owned(),
            local,
            primary: Some(1),
            members: vec![
                member(1, Role::Primary, "running", "", 5000),
                member(2, Role::Standby, "streaming", "quorum", 3000),
                member(3, Role::Standby, "streaming", "async", 5000),
            ],
            ..Topology::default()
        };
        status.group.topology.assess_standbys();
        (status.server.writable, status.server.in_recovery) = (local == 1, local != 1);
        status.server.controller_seen_at = wall_time();
        status.group.report.verdict = Verdict::new(Writes::Accepted, None, None);
        let mut observed = Observed::default();
        observed.update(status);
        let text = json!([{
            "check_name": NASTY, "ok": false, "found": NASTY, "hint": NASTY, "message": NASTY, "relation": NASTY,
            "subscription_name": NASTY, "status": NASTY, "last_error": NASTY, "lag_bytes": 1, "slot_name": NASTY,
            "kind": NASTY, "severity": NASTY, "node_name": NASTY, "region": NASTY, "state": NASTY, "error": NASTY,
            "behind": true, "subscriber": NASTY,
        }]);
        let sections = [
            "doctor",
            "events",
            "exceptions",
            "subscriptions",
            "slots",
            "nodes",
            "archive",
            "backups",
        ];
        observed.store(sections.map(|name| (name.to_owned(), text.clone())).into());
        observed
    }

    pub(in crate::http) fn snapshot(local: u32) -> Snapshot {
        let mut snapshot = observed(local).snapshot(&Topology::default());
        snapshot.age = Some(Duration::ZERO);
        snapshot
    }

    /// The coordinator's primary, while a shard group is down and a rebalance runs.
    pub(in crate::http) fn sharded() -> Snapshot {
        let mut snapshot = snapshot(1);
        let groups = json!([
            {"group_name": "g", "role": "coordinator", "state": "active", "is_local": true, "shards": 0},
            {
                "group_name": "a", "role": "shard", "state": "unreachable", "shards": 16, "size_bytes": 2048,
                "prepared_transactions": 1, "oldest_prepared_seconds": 120.0, "last_error": NASTY, "address": NASTY,
            },
            {"group_name": NASTY, "role": NASTY, "state": NASTY, "primary_name": NASTY},
        ]);
        let rebalance =
            json!([{"job_id": 1, "state": "running", "moves": 8, "moves_done": 3, "last_error": NASTY}]);
        let points = json!([
            {"name": NASTY, "label": "first", "at": 100.0, "archived": true},
            {"name": "next", "label": "next", "at": 160.0, "archived": false},
        ]);
        let sections = [
            ("shard_groups", groups),
            ("rebalance", rebalance),
            ("restore_points", points),
        ];
        let sections = sections.map(|(name, rows)| (name.to_owned(), Arc::new(rows)));
        snapshot.sections.extend(sections);
        snapshot
    }

    #[test]
    fn a_busy_server_is_charted_without_a_report_unless_it_has_subscriptions() {
        for counts in [true, false] {
            let (mut observed, mut wants_report) = (observed(1), false);
            for round in 1..=4 {
                observed.status.group.topology.members[0].lsn = round << 20;
                observed.status.server.transactions = counts.then_some(round * 50);
                observed.received = observed.received.map(|at| at + SAMPLE_INTERVAL);
                observed.samples.clear();
                wants_report = observed.sample();
            }
            let rate = observed.samples[0].rates.map(|rates| rates.transactions);
            assert_eq!((wants_report, rate), (!counts, counts.then_some(10.0)));
        }
    }

    #[test]
    fn findings_from_before_a_change_of_state_are_outdated() {
        let mut observed = observed(1);
        let mut status = observed.status.clone();
        status.group.topology.members[0].lsn += 1;
        assert!(!observed.update(status.clone()));
        assert!(observed.snapshot(&Topology::default()).findings_age.is_some());
        status.group.topology.members[2].state = "unreachable".to_owned();
        assert!(observed.update(status));
        assert_eq!(observed.snapshot(&Topology::default()).findings_age, None);
    }

    #[test]
    fn a_primary_needs_its_agent_and_an_unexpired_lease() {
        let mut primary = snapshot(1);
        primary.server.lease_ms = Some(2000);
        assert!(primary.is_primary());
        primary.age = Some(Duration::from_millis(2001));
        assert!(primary.is_up() && !primary.is_primary());

        let mut observed = observed(1);
        let routed = observed.status.group.topology.clone();
        observed.lose_server();
        let down = observed.snapshot(&routed);
        assert!(!down.is_up() && !down.is_primary());
        assert_eq!(
            (down.topology.primary, down.local.state.as_str()),
            (None, "restarting")
        );
    }
}

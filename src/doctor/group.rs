//! The findings of the other members, as the primary's `ha.doctor()` and `ha.explain_failover()` show them.
//!
//! The primary asks each member through `ha.node_exchange()`, and the member answers with the failed checks of its own
//! doctor.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::tables::TableChecks;
use super::{Scope, as_primary, catalog_update, progress, runtime, service, slots, takeover};
use crate::group::membership;
use crate::guc;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::exchange::Topic;
use crate::node::peer::handshake::invalid;
use crate::node::prerequisites::{self, Cause, Check};
use crate::node::release::has_catalog;
use crate::pg::bgworker;
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::server::in_recovery;
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, MemberFault, MemberInfo, Request};

/// How long `ha.explain_failover()` waits for each member.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The value of the key `findings` in a request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct FindingsRequest {
    /// Whether the member is to check its connections to other groups too.
    other_groups: bool,
    /// It comes from another database of the same server.
    #[serde(default)]
    database: bool,
    /// No user has asked, so the checks of every table may wait until they are due.
    #[serde(default)]
    periodic: bool,
}

/// Answers [`Topic::Findings`].
pub(crate) fn respond(asked: &Value) -> SqlResult<Value> {
    let asked = FindingsRequest::deserialize(asked).map_err(|error| invalid("request", &error))?;
    let mut checks = if !has_catalog() {
        vec![catalog_update::outdated()?]
    } else if matches!(membership::load(), Ok(Some(member)) if member.witness.is_some()) {
        [
            vec![prerequisites::state_directory(), runtime::library()],
            service::checks()?,
        ]
        .concat()
    } else {
        TableChecks::around(asked.periodic, |tables| {
            match (asked.database, asked.other_groups) {
                (true, other_groups) => super::of_database(other_groups, tables),
                (false, true) => super::checks(Scope::Connections, tables),
                (false, false) => super::checks(Scope::Server, tables),
            }
        })?
    };
    checks.retain(|check| !check.ok);
    Ok(json!(checks))
}

/// The members, if this server is the primary of a group of several.
fn members_of_primary() -> SqlResult<Vec<MemberInfo>> {
    if in_recovery() || !crate::shmem::is_group_of_several() {
        return Ok(Vec::new());
    }
    let mut members = request::members()?;
    // A session there might hang too. The member has a finding already.
    for row in crate::status::nodes().iter().filter(|row| row.is_stalled) {
        let member = members.iter_mut().filter(|member| member.name == row.node_name);
        member.for_each(|member| member.responds = false);
    }
    let is_witness = members.iter().any(|member| member.is_local && member.is_witness);
    Ok(if is_witness { Vec::new() } else { members })
}

/// The primary's checks on its group. `own` are its other checks.
pub(super) fn checks(own: &[Check]) -> Vec<Check> {
    group_checks(own).unwrap_or_else(|report| vec![Check::failed("controller", "an answer", &report)])
}

fn group_checks(own: &[Check]) -> SqlResult<Vec<Check>> {
    const WANTED: &str = "no findings of the member's own doctor";
    let members = members_of_primary()?;
    // A member would wait for the same unreachable nodes, and report nothing new.
    let request = FindingsRequest {
        other_groups: reaches_all(own),
        database: false,
        periodic: bgworker::is_own(),
    };
    let timeout = guc::connect_timeout() * (members.len() + 2 * connections(own).count()) as u32;
    let mut checks: Vec<Check> = members.iter().filter_map(dsn_check).collect();
    let mut faults = Vec::new();
    // An unresponsive member has already failed the check of its state.
    for member in members.iter().filter(|member| member.responds) {
        let name = |check: &str| format!("member \"{}\": {check}", member.name);
        let findings = match fetch(member, request, timeout) {
            Ok(findings) => findings,
            Err(report) => {
                checks.push(Check::failed(name("findings"), WANTED, &report));
                continue;
            }
        };
        faults.extend(fault(&findings).map(|fault| (member.node_id, fault)));
        if findings.is_empty() {
            checks.push(Check::new(name("findings"), true, "none", WANTED, ""));
        }
        let news = findings
            .into_iter()
            .filter(|check| !is_repetition(check, own) && check.name != progress::STATE);
        checks.extend(news.map(|check| Check {
            name: name(&check.name),
            hint: format!("On member \"{}\": {}", member.name, check.hint),
            ..check
        }));
    }
    checks.extend(slots::copies(&members));
    checks.extend(super::access::of_group(&members));
    checks.extend(takeover::same_for_clients(&members));
    // Two members never fail over by themselves.
    if members.len() > 2 + crate::status::regions::lasting_learners() {
        checks.push(failover_check(&candidates(faults)?, &members));
    }
    Ok(checks)
}

fn connections(checks: &[Check]) -> impl Iterator<Item = &Check> {
    checks.iter().filter(|check| check.name.ends_with(": connection"))
}

/// Whether these checks have reached every node of the other groups. A group that is down may be one finding.
pub(super) fn reaches_all(checks: &[Check]) -> bool {
    connections(checks).all(|check| check.ok) && !checks.iter().any(super::replication::is_down)
}

/// Whether a member reports a fault of the primary or of a third node that the primary has found too.
fn is_repetition(check: &Check, own: &[Check]) -> bool {
    let is_same =
        |own: &Check| own.name == check.name || own.name == progress::STATE && own.found == check.found;
    ["member \"", "node ", "subscription "]
        .iter()
        .any(|prefix| check.name.starts_with(prefix))
        && own.iter().any(|own| !own.ok && is_same(own))
}

fn dsn_check(member: &MemberInfo) -> Option<Check> {
    let (found, hint) = if member.repairing {
        (
            "changed on this member only".to_owned(),
            "The group adopts it once it has a quorum. Set the DSNs of the other members too.",
        )
    } else if member.excess_bytes > 0 {
        (
            format!(
                "too long by {} bytes for \"primary_conninfo\"",
                member.excess_bytes
            ),
            "No standby can stream from this member. Set a shorter DSN with ha.node_set().",
        )
    } else {
        return None;
    };
    let name = format!("member \"{}\": dsn", member.name);
    Some(Check::new(
        name,
        false,
        found,
        "a DSN that all members can use",
        hint,
    ))
}

fn failover_check(candidates: &[CandidateRow], members: &[MemberInfo]) -> Check {
    let is_standby = |row: &&CandidateRow| {
        members
            .iter()
            .any(|member| member.name == row.node_name && !member.is_local && !member.is_witness)
    };
    let reasons: Vec<String> = candidates
        .iter()
        .filter(is_standby)
        .map(|row| format!("{}: {}", row.node_name, row.reason))
        .collect();
    Check::new(
        pg_ha_model::marker::FAILOVER_CHECK,
        candidates.iter().any(|row| row.eligible),
        reasons.join("; "),
        "a standby that could become primary",
        "The group would not replace a lost primary. See ha.explain_failover().",
    )
}

/// A row of `ha.explain_failover`.
#[derive(Debug, serde::Deserialize)]
pub(crate) struct CandidateRow {
    pub(crate) node_name: String,
    pub(crate) eligible: bool,
    pub(crate) reason: String,
    pub(crate) timeline: Option<i32>,
    pub(crate) flush_lsn: Option<u64>,
    pub(crate) bytes_behind: Option<i64>,
    pub(crate) priority: i32,
    /// What it would lack as the primary.
    #[serde(skip)]
    pub(crate) lacks: Option<String>,
}

/// Each member's eligibility for promotion, with the reason, given additional faults of members.
fn candidates(faults: Vec<(u32, MemberFault)>) -> SqlResult<Vec<CandidateRow>> {
    let rows = request::call_controller(&Request::Explain(faults), LOCAL_TIMEOUT)?;
    serde_json::from_value(rows).map_err(request::unreadable)
}

/// Each member's eligibility for promotion, with the reason. On the primary the reason includes the member's findings.
pub(crate) fn explain_failover() -> SqlResult<Vec<CandidateRow>> {
    let members = members_of_primary()?;
    let request = FindingsRequest {
        other_groups: false,
        database: false,
        periodic: bgworker::is_own(),
    };
    // For a member that does not respond in time, only its controller's report is used.
    let findings: Vec<(&MemberInfo, Vec<Check>)> = members
        .iter()
        .filter(|member| member.responds)
        .filter_map(|member| Some((member, fetch(member, request, EXPLAIN_TIMEOUT).ok()?)))
        .collect();
    let faults = findings
        .iter()
        .filter_map(|(member, checks)| Some((member.node_id, fault(checks)?)));
    let mut rows = candidates(faults.collect())?;
    for (member, checks) in &findings {
        let further: Vec<String> = checks
            .iter()
            // Other members have rows of their own.
            .filter(|check| !check.name.starts_with("member \"") && check.name != as_primary::NAME)
            .map(|check| format!("{} ({})", check.name, check.found))
            .collect();
        let Some(row) = rows.iter_mut().find(|row| row.node_name == member.name) else {
            continue;
        };
        // Findings do not matter on a member that is ruled out for another reason.
        if (row.eligible || fault(checks).is_some()) && !further.is_empty() {
            row.reason
                .push_str(&format!("; ha.doctor() finds there: {}", further.join(", ")));
        }
        let lacks = checks.iter().find(|check| check.name == as_primary::NAME);
        if let Some(list) = lacks.and_then(|check| check.found.strip_prefix(as_primary::LACKS)) {
            row.reason.extend([pg_ha_model::marker::WOULD_LACK, list]);
            row.lacks = Some(list.to_owned());
        }
    }
    Ok(rows)
}

/// Begins the finding on an unwritable state directory. A member of `Release::PREVIOUS` sends no cause with it.
const FAILED_ACCESS: &str = "could not";

/// The finding that keeps a member from taking over, if there is one.
fn fault(findings: &[Check]) -> Option<MemberFault> {
    let unwritable = |check: &&Check| match check.cause {
        Some(cause) => cause == Cause::Unwritable,
        None => check.name == prerequisites::STATE_DIRECTORY && check.found.starts_with(FAILED_ACCESS),
    };
    match findings.iter().find(unwritable) {
        Some(check) => Some(MemberFault::state_directory(&check.found)),
        None => findings
            .iter()
            .any(|check| check.name == runtime::REPLAY)
            .then(MemberFault::paused_replay),
    }
}

/// A member's failed checks.
fn fetch(member: &MemberInfo, request: FindingsRequest, timeout: Duration) -> SqlResult<Vec<Check>> {
    let mut peer = Peer::connect_within(&member.dsn, Purpose::Sql, InterruptMode::Interruptible, timeout)?;
    Topic::Findings.ask(&mut peer, request)
}

/// The findings of another database of this server.
pub(super) fn fetch_from_database(peer: &mut Peer, other_groups: bool) -> SqlResult<Vec<Check>> {
    let request = FindingsRequest {
        other_groups,
        database: true,
        periodic: bgworker::is_own(),
    };
    Topic::Findings.ask(peer, request)
}

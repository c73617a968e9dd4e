//! The verdict on a group: whether writes work, since when not, and the one thing to do.

use serde::{Deserialize, Serialize};

use super::finding::{Finding, Kind, RESUME, UPGRADE};
use super::{Facts, Fault, Member, Procedure, Role};
use crate::marker::FAILOVER_CHECK;
use crate::text::duration;

const WAIT: &str = "Wait for the change of primary.";

/// What becomes of a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Writes {
    /// It commits.
    Accepted,
    /// Its commit hangs.
    Wait,
    /// It gets an error, or no server.
    Refused,
    /// This member cannot tell.
    #[default]
    Unknown,
}

impl Writes {
    /// Its name for programs.
    pub fn as_str(self) -> &'static str {
        match self {
            Writes::Accepted => "accepted",
            Writes::Wait => "wait",
            Writes::Refused => "refused",
            Writes::Unknown => "unknown",
        }
    }
}

/// The verdict.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verdict {
    /// What becomes of a write.
    pub writes: Writes,
    /// For how many seconds that has been so, if writes do not work and it is known.
    pub seconds: Option<f64>,
    /// The kind of the worst finding. None if all is well.
    pub kind: Option<Kind>,
    /// That finding's subject.
    pub subject: Option<String>,
    /// The sentence without the advice.
    pub summary: String,
    /// The one thing to do.
    pub advice: Option<String>,
}

impl Verdict {
    /// The verdict whose worst finding is `cause`.
    pub fn new(writes: Writes, seconds: Option<f64>, cause: Option<&Finding>) -> Verdict {
        let head = match writes {
            Writes::Accepted => "Writes are accepted",
            Writes::Wait => "Writes WAIT",
            Writes::Refused => "Writes are REFUSED",
            Writes::Unknown => "Whether writes work is UNKNOWN",
        };
        let time = seconds.map(|seconds| format!(", for {} now", duration(seconds)));
        let time = time.unwrap_or_default();
        Verdict {
            writes,
            seconds,
            kind: cause.map(|cause| cause.kind),
            subject: cause.map(|cause| cause.subject.clone()),
            summary: match cause {
                None => format!("{head}{time}."),
                Some(cause) if writes == Writes::Accepted => format!("{head}, but {}.", cause.found),
                Some(cause) => format!("{head}{time}: {}.", cause.found),
            },
            advice: cause.map(|cause| cause.advice.clone()),
        }
    }
}

/// Why writes do not simply commit.
struct Outage {
    writes: Writes,
    seconds: Option<f64>,
    cause: Finding,
}

impl Outage {
    fn new(writes: Writes, seconds: Option<f64>, cause: Finding) -> Outage {
        Outage {
            writes,
            seconds,
            cause,
        }
    }

    fn refusal(cause: Finding) -> Outage {
        Outage::new(Writes::Refused, None, cause)
    }
}

/// The verdict, and all findings with the verdict's first.
pub(super) fn judge(facts: &Facts) -> (Verdict, Vec<Finding>) {
    let Some(outage) = outage(facts) else {
        let findings = beside_writes(facts);
        let worst = findings.iter().find(|finding| finding.kind.is_urgent());
        return (Verdict::new(Writes::Accepted, None, worst), findings);
    };
    let verdict = Verdict::new(outage.writes, outage.seconds, Some(&outage.cause));
    // The rest of what a member that is cut off knows is out of date, and its advice would need a majority.
    let is_cut_off = matches!(outage.cause.kind, Kind::NoMajority | Kind::LeftBehind);
    let mut findings = vec![outage.cause];
    if !is_cut_off {
        findings.extend(beside_writes(facts));
    }
    (verdict, findings)
}

fn either(members: &[&Member]) -> String {
    Vec::from_iter(members.iter().map(|member| member.name.as_str())).join(" or ")
}

/// The seconds since the last of these was heard of, if all are absent.
fn silence(members: &[&Member]) -> Option<f64> {
    let times = members.iter().map(|it| it.silent_for.filter(|_| it.is_absent()));
    times.collect::<Option<Vec<f64>>>()?.into_iter().reduce(f64::min)
}

/// A member that has restarted since another stopped has never heard of that one, and must give the same verdict.
fn state_of(member: &Member) -> &str {
    if member.is_absent() {
        "unreachable"
    } else {
        &member.state
    }
}

fn primary_of(facts: &Facts) -> Option<&Member> {
    facts.members.iter().find(|member| member.role == Role::Primary)
}

fn absent_voters(facts: &Facts) -> Vec<&Member> {
    let members = facts.members.iter();
    members
        .filter(|member| member.votes && member.is_absent())
        .collect()
}

fn outage(facts: &Facts) -> Option<Outage> {
    let Some(local) = facts.members.iter().find(|member| member.is_local) else {
        let found = "this server does not know its group";
        let cause = Finding::new(Kind::Unknown, "", found, "Run pg_ha doctor.");
        return Some(Outage::new(Writes::Unknown, None, cause));
    };
    if local.has(Fault::LeftBehind) {
        let found = format!("a forced promotion has left {} behind", local.name);
        let advice = "Run pg_ha status on the new primary.";
        let cause = Finding::new(Kind::LeftBehind, &local.name, found, advice);
        return Some(Outage::new(Writes::Unknown, None, cause));
    }
    if let Some(outage) = without_majority(facts, local).or_else(|| in_procedure(facts)) {
        return Some(outage);
    }
    match primary_of(facts) {
        Some(primary) if ["running", "fenced"].contains(&primary.state.as_str()) => {
            with_primary(facts, primary)
        }
        Some(primary) if primary.state == "stalled" => {
            let name = &primary.name;
            let found = format!("the primary {name} is stalled");
            let cause = Finding::new(
                Kind::MemberFaulty,
                name,
                found,
                "See its last_error, and its host.",
            );
            Some(Outage::new(Writes::Unknown, None, cause))
        }
        primary => Some(without_primary(facts, primary)),
    }
}

fn without_majority(facts: &Facts, local: &Member) -> Option<Outage> {
    let voters = facts.members.iter().filter(|member| member.votes).count();
    let absent = absent_voters(facts);
    // A primary is also fenced during a switchover, and while it has too few synchronous standbys.
    let is_fenced = local.role == Role::Primary && local.state == "fenced";
    if local.state != "isolated" && !(is_fenced && 2 * absent.len() >= voters) {
        return None;
    }
    // The others can go on without this member only if they are a majority.
    let writes = if 2 * absent.len() > voters {
        Writes::Unknown
    } else {
        Writes::Refused
    };
    let last_resort = match &facts.procedure {
        Some(Procedure::Restore { member: Some(_), .. }) => " A restore of the group waits for them.",
        Some(Procedure::Upgrade { moved_to: None }) => " An upgrade in place has retired the group.",
        _ if local.role == Role::Witness => {
            " Only if it is stopped for good, run pg_ha promote --force on a member with data, which can lose commits."
        }
        _ => " Only if the others are stopped for good: pg_ha promote --force, which can lose commits.",
    };
    let advice = format!(
        "Start {}; if it runs, run pg_ha status there.{last_resort}",
        either(&absent)
    );
    let found = format!("{} reaches no majority", local.name);
    let cause = Finding::new(Kind::NoMajority, &local.name, found, advice);
    Some(Outage::new(writes, silence(&absent), cause))
}

/// The procedures that stop writes until an operator ends them. No failover does.
fn in_procedure(facts: &Facts) -> Option<Outage> {
    let upgrade = |found: String, advice: &str| Finding::new(Kind::Upgrade, &facts.group, found, advice);
    Some(match facts.procedure.as_ref()? {
        Procedure::Restore {
            member: Some(name),
            is_final,
        } => in_restore(facts, name, *is_final),
        Procedure::Upgrade {
            moved_to: Some(other),
        } => Outage::refusal(upgrade(
            format!("the clients were moved to group {other}"),
            "\"pg_ha upgrade --dry-run\" shows the next step.",
        )),
        Procedure::Upgrade { moved_to: None } => Outage::refusal(upgrade(
            "an upgrade in place has retired the group".to_owned(),
            UPGRADE,
        )),
        _ => return None,
    })
}

fn in_restore(facts: &Facts, name: &str, is_final: bool) -> Outage {
    let restorer = facts.members.iter().find(|member| member.name == name);
    let lost = restorer.filter(|member| member.is_absent());
    let found = match lost {
        Some(_) => format!("the group is being restored on {name}, which is unreachable"),
        None => format!("the group is being restored on {name}"),
    };
    let advice = match lost {
        _ if !is_final => {
            "If \"pg_ha restore --group\" has been interrupted, run it again, or with --cancel on any member's host."
                .to_owned()
        }
        Some(_) => format!(
            "Only {name} has the restored data, so no failover comes. Start it; if it does not return, run pg_ha restore \
             --group --force on another member's host."
        ),
        None => format!("Wait for {name} to become the primary."),
    };
    let cause = Finding::new(Kind::Restore, name, found, advice);
    Outage::new(Writes::Refused, lost.and_then(|lost| lost.silent_for), cause)
}

fn without_primary(facts: &Facts, last: Option<&Member>) -> Outage {
    let name = last.map_or("", |last| last.name.as_str());
    let found = last.map_or_else(
        || "the group has no primary".to_owned(),
        |last| format!("the primary {name} is {}", state_of(last)),
    );
    let gone = absent_voters(facts);
    let mut obstacles = facts.candidates.iter().map(|candidate| candidate.obstacle);
    let has_no_successor = !facts.candidates.is_empty()
        && obstacles.all(|obstacle| obstacle.is_some_and(|obstacle| obstacle.is_by_design()));
    let advice = match &facts.procedure {
        Some(Procedure::Restart { member }) if member == name => {
            format!("Wait for the planned restart of {name}.")
        }
        _ if facts.is_paused => RESUME.to_owned(),
        _ if gone.is_empty() => WAIT.to_owned(),
        _ if has_no_successor => format!(
            "Start {}. No failover comes, since no standby may take over; see ha.explain_failover().",
            either(&gone)
        ),
        _ => format!("Wait for the failover; if none comes, start {}.", either(&gone)),
    };
    let cause = Finding::new(Kind::NoPrimary, name, found, advice);
    Outage::new(Writes::Refused, silence(&gone), cause)
}

fn with_primary(facts: &Facts, primary: &Member) -> Option<Outage> {
    if let Some(gate) = facts.survey.as_ref().and_then(|survey| survey.gate.clone()) {
        let age = facts.survey_age;
        return Some(Outage::refusal(Finding { age, ..gate }));
    }
    let name = &primary.name;
    let awaited = facts.members.iter().filter(|member| member.is_awaited);
    let (working, failed): (Vec<&Member>, Vec<&Member>) = awaited.partition(|member| member.confirms());
    let lacks_standbys = !failed.is_empty() && working.len() < facts.least_standbys.max(1);
    let too_few = |writes: Writes, found: &str| {
        let advice = format!("Start or repair {}.", either(&failed));
        let cause = Finding::new(Kind::TooFewStandbys, name, found, advice);
        Outage::new(writes, silence(&failed), cause)
    };
    if primary.state == "fenced" {
        let found = format!("the primary {name} is fenced");
        return Some(if lacks_standbys {
            too_few(Writes::Refused, &found)
        } else {
            Outage::refusal(of_fence(facts, name, found))
        });
    }
    if primary.has(Fault::DiskFull) {
        let found = format!("the disk of {name} is full of WAL");
        let advice = "Repair the archive of the backups, or free some space.";
        return Some(Outage::refusal(Finding::new(Kind::DiskFull, name, found, advice)));
    }
    lacks_standbys.then(|| too_few(Writes::Wait, "too few standbys confirm commits"))
}

/// Why a primary is fenced, if none of the standbys that commits wait for has failed.
fn of_fence(facts: &Facts, name: &str, found: String) -> Finding {
    let standbys = || facts.members.iter().filter(|member| member.role == Role::Standby);
    let are_too_few = standbys().filter(|member| member.confirms()).count() < facts.least_standbys;
    if let Some(behind) = standbys().find(|member| are_too_few && member.has(Fault::LeftBehind)) {
        let advice = format!(
            "A forced promotion has left too few standbys. Run pg_ha rejoin {}, or accept fewer copies with pg_ha config \
             set sync_strict off.",
            behind.name
        );
        return Finding::new(Kind::TooFewStandbys, name, found, advice);
    }
    let advice = match facts.procedure {
        Some(_) => WAIT.to_owned(),
        None => format!("{WAIT} If none comes, run pg_ha doctor on {name}."),
    };
    Finding::new(Kind::NoPrimary, name, found, advice)
}

/// The findings that do not decide whether writes work, the worst first.
fn beside_writes(facts: &Facts) -> Vec<Finding> {
    let others = facts.members.iter().filter(|member| member.role != Role::Primary);
    let mut faulty: Vec<&Member> = others.filter(|member| !member.works()).collect();
    faulty.sort_by_key(|member| (!member.votes, !member.is_absent()));
    let with = |fault: Fault| facts.members.iter().filter(move |member| member.has(fault));
    let (urgent, listed): (Vec<Finding>, Vec<Finding>) =
        (of_survey(facts).into_iter()).partition(|finding| finding.kind.is_urgent());
    let paused = "automatic failover is paused";
    let paused = (facts.is_paused).then(|| Finding::new(Kind::Paused, &facts.group, paused, RESUME));
    (faulty.into_iter().map(|member| of_member(facts, member)))
        .chain(with(Fault::Damaged).map(of_damage))
        .chain(urgent)
        .chain(paused)
        .chain(of_two_voters(facts))
        .chain(with(Fault::LacksSlots).map(of_lacking_slots))
        .chain(listed)
        .collect()
}

fn of_survey(facts: &Facts) -> Vec<Finding> {
    let Some(survey) = &facts.survey else {
        let primary = primary_of(facts).filter(|primary| primary.works());
        return Vec::from_iter(primary.map(|Member { name, .. }| {
            let found = format!("the primary {name} has not said how its subscriptions and backups are");
            Finding::new(Kind::Unknown, name, found, format!("Run pg_ha status on {name}."))
        }));
    };
    // A pause has a finding of its own.
    let is_repetition = |finding: &Finding| {
        facts.is_paused && finding.kind == Kind::Doctor && finding.subject == FAILOVER_CHECK
    };
    let findings = survey.findings.iter().filter(|finding| !is_repetition(finding));
    let with_age = |finding: &Finding| Finding {
        age: (facts.doctor_age.filter(|_| finding.kind == Kind::Doctor)).unwrap_or(facts.survey_age),
        ..finding.clone()
    };
    findings.map(with_age).collect()
}

fn of_member(facts: &Facts, member: &Member) -> Finding {
    let name = &member.name;
    let is_restarted = matches!(&facts.procedure, Some(Procedure::Restart { member }) if member == name);
    let advice = match member.state.as_str() {
        _ if member.has(Fault::LeftBehind) => {
            format!(
                "A forced promotion has left it behind. Run pg_ha rejoin {name}, or remove it with pg_ha part."
            )
        }
        _ if member.has(Fault::TooOld) => {
            format!("Install this release of pg_ha on {name}, and restart its server.")
        }
        _ if is_restarted => format!("Wait for the planned restart of {name}."),
        _ if member.is_absent() => format!("Start {name}, or remove it with pg_ha part."),
        _ if member.has(Fault::HeldByQuery) => {
            format!("End the query that holds up its replay, which pg_stat_activity on {name} shows.")
        }
        "stalled" | "failing" | "detached" => format!("Run pg_ha doctor on {name}."),
        _ => "Wait for it.".to_owned(),
    };
    let kind = if member.is_absent() {
        Kind::MemberDown
    } else {
        Kind::MemberFaulty
    };
    Finding::new(kind, name, format!("{name} is {}", state_of(member)), advice)
}

fn of_damage(member: &Member) -> Finding {
    let name = &member.name;
    let advice = if member.role == Role::Primary {
        format!("Run pg_ha doctor on {name}.")
    } else {
        format!("Run pg_ha reinit {name}.")
    };
    Finding::new(Kind::Damaged, name, format!("{name} has damaged pages"), advice)
}

fn of_lacking_slots(member: &Member) -> Finding {
    let name = &member.name;
    let found = format!("as the primary, {name} could not continue all logical slots");
    Finding::new(Kind::LacksSlots, name, found, "pg_ha doctor says what to do.")
}

/// A new member counts although it has no vote yet.
fn of_two_voters(facts: &Facts) -> Option<Finding> {
    let will_vote = |member: &&Member| {
        member.votes || !(member.is_remote || member.is_reporting || member.has(Fault::LeftBehind))
    };
    let advice = if facts.has_home_region {
        "Add a standby or a witness in the primary's region."
    } else {
        "Add a standby or a witness."
    };
    (facts.members.iter().filter(will_vote).count() == 2).then(|| {
        Finding::new(
            Kind::TwoVoters,
            &facts.group,
            "two members cannot fail over",
            advice,
        )
    })
}

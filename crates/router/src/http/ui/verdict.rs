//! The page's verdict. It is the [one](pg_ha_model::verdict) of `pg_ha status`, from the agent's last status.

use pg_ha_model::verdict::{self, Concern, Facts, Verdict, Writes};
use pg_ha_router_api::topology::{Member, Role};

use super::html::{Html, Tone, html};
use super::sharding;
use crate::http::observed::Snapshot;

/// A controller that has not answered for so many microseconds knows nothing of the present.
const CONTROLLER_TIMEOUT: i64 = 5_000_000;

fn member(member: &Member, snapshot: &Snapshot) -> verdict::Member {
    let facts = &snapshot.facts;
    let is_local = member.id == snapshot.local.id;
    let is_primary = member.role == Role::Primary;
    let commits = if is_local {
        snapshot.is_primary()
    } else {
        snapshot.topology.primary == Some(member.id)
    };
    // A closed gate also keeps a primary from committing, and has a reason of its own.
    let is_fenced = is_primary && member.state == "running" && !commits && closed_gate(snapshot).is_none();
    verdict::Member {
        name: member.name.clone(),
        state: if is_fenced { "fenced" } else { &member.state }.to_owned(),
        is_primary,
        is_local,
        votes: !facts.learners.contains(&member.id),
        is_awaited: ["sync", "quorum"].contains(&member.sync_state.as_str()),
        is_flush_stalled: facts.not_flushing.contains(&member.id),
        is_damaged: member.damaged_pages > 0,
        is_full: is_primary && facts.is_full,
        silent_for: facts
            .last_seen
            .get(&member.id)
            .map(|at| (snapshot.now - at) as f64 / 1e6),
    }
}

fn closed_gate(snapshot: &Snapshot) -> Option<Concern> {
    let what = match &snapshot.topology.moved {
        Some(moved) => format!("the clients were moved to group {}", moved.to.group),
        None if snapshot.facts.is_closed => "the group is joining, or has parted".to_owned(),
        None => return None,
    };
    let advice = "Run pg_ha status.".to_owned();
    Some(Concern { what, advice })
}

fn judge(snapshot: &Snapshot) -> Verdict {
    let name = &snapshot.local.name;
    if !snapshot.is_up() {
        return Verdict::unknown(
            format!("the server of {name} is down"),
            "Open another member's page.",
        );
    }
    if snapshot.now - snapshot.server.controller_seen_at > CONTROLLER_TIMEOUT {
        return Verdict::unknown(
            format!("the controller of {name} does not answer"),
            "Open another member's page.",
        );
    }
    let of_sharding = sharding::fault(snapshot).map(|what| Concern {
        what: what.to_owned(),
        advice: "Run pg_ha doctor.".to_owned(),
    });
    // A standby without a group knows nothing of its primary.
    let members = snapshot
        .topology
        .members
        .iter()
        .filter(|it| it.id != 0 || it.role == Role::Primary);
    verdict::judge(&Facts {
        members: members.map(|it| member(it, snapshot)).collect(),
        least_standbys: snapshot.facts.least_standbys,
        is_paused: snapshot.topology.paused,
        is_left_behind: snapshot.facts.is_left_behind,
        closed_gate: closed_gate(snapshot).or_else(|| snapshot.facts.no_token.clone().map(Concern::from)),
        other: snapshot
            .facts
            .replication
            .clone()
            .map(Concern::from)
            .or(of_sharding),
    })
}

pub(super) fn render(snapshot: &Snapshot) -> Html {
    let verdict = judge(snapshot);
    let has_findings = snapshot.findings_age.is_some() && snapshot.findings().next().is_some();
    let tone = match verdict.writes {
        Writes::Accepted if verdict.concern.is_none() && !has_findings => Tone::Good,
        Writes::Accepted => Tone::Warning,
        Writes::Wait | Writes::Refused => Tone::Bad,
        Writes::Unknown => Tone::Neutral,
    };
    let advice = verdict
        .advice()
        .or(has_findings.then_some("See the doctor's findings."));
    html!(
        "<p id=\"verdict\" class=\"{}\" role=\"status\"><strong>{}</strong> <span>{}</span></p>",
        tone.class(),
        verdict.summary(),
        advice
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::observed::tests::snapshot;

    fn shown(local: u32, change: impl FnOnce(&mut Snapshot)) -> String {
        let mut snapshot = snapshot(local);
        snapshot.sections.clear();
        change(&mut snapshot);
        render(&snapshot).into_string()
    }

    #[test]
    fn a_hanging_commit_looks_different_from_a_lost_standby_and_the_unknown_is_never_green() {
        let lose = |index: usize| {
            move |it: &mut Snapshot| it.topology.members[index].state = "unreachable".to_owned()
        };
        for (page, tone, words) in [
            (shown(2, |_| {}), "good", "Writes are accepted."),
            (shown(1, lose(2)), "warning", "Writes are accepted, but"),
            (shown(1, lose(1)), "bad", "Writes WAIT"),
            (shown(2, |it| it.age = None), "neutral", "UNKNOWN"),
            (
                shown(2, |it| it.server.controller_seen_at = 0),
                "neutral",
                "UNKNOWN",
            ),
        ] {
            assert!(
                page.contains(&format!("class=\"{tone}\"")) && page.contains(words),
                "{page}"
            );
        }
    }
}

//! The verdict and the findings that follow from a member's facts.

use super::*;

/// A group whose first member is the primary, as member `local` sees it. The absent ones were lost one by one.
fn group(local: usize, states: &[&str]) -> Facts {
    let member = |(index, state): (usize, &&str)| Member {
        name: format!("n{}", index + 1),
        state: (*state).to_owned(),
        role: if index == 0 { Role::Primary } else { Role::Standby },
        is_local: index + 1 == local,
        votes: true,
        is_awaited: index > 0,
        silent_for: Some(50.0 - 10.0 * index as f64),
        ..Member::default()
    };
    Facts {
        members: states.iter().enumerate().map(member).collect(),
        survey: Some(Survey::default()),
        ..Facts::default()
    }
}

fn healthy() -> Facts {
    group(2, &["running", "streaming", "streaming"])
}

fn verdict(facts: &Facts) -> Verdict {
    Report::new(facts.clone()).verdict
}

fn line(facts: &Facts) -> String {
    let verdict = verdict(facts);
    format!("{} {}", verdict.summary, verdict.advice.as_deref().unwrap_or("-"))
}

fn stream(name: &str, status: StreamStatus) -> Stream {
    Stream {
        subscription: name.to_owned(),
        database: None,
        provider: "n1".to_owned(),
        status,
        has_quarantine: false,
    }
}

#[test]
fn a_strict_primary_without_its_standbys_awaits_no_change_of_primary() {
    let mut facts = group(1, &["fenced", "detached"]);
    facts.least_standbys = 1;
    let standby = &mut facts.members[1];
    (standby.votes, standby.is_awaited, standby.faults) = (false, false, vec![Fault::LeftBehind]);
    assert_eq!(verdict(&facts).kind, Some(Kind::TooFewStandbys));
    assert!(
        line(&facts).contains("Run pg_ha rejoin n2, or accept"),
        "{}",
        line(&facts)
    );
}

#[test]
fn each_outage_has_its_verdict() {
    for (local, states, wanted) in [
        (
            2,
            &["running", "streaming", "streaming"][..],
            "Writes are accepted. -",
        ),
        (
            1,
            &["running", "streaming", "unknown"],
            "Writes are accepted, but n3 is unreachable. Start n3, or remove it with pg_ha part.",
        ),
        (
            1,
            &["running", "detached", "unreachable"],
            "Writes WAIT: too few standbys confirm commits. Start or repair n2 or n3.",
        ),
        (
            2,
            &["unreachable", "detached", "detached"],
            "Writes are REFUSED, for 50 s now: the primary n1 is unreachable. Wait for the failover; if none comes, \
             start n1.",
        ),
        (
            1,
            &["fenced", "unreachable", "unreachable"],
            "Whether writes work is UNKNOWN, for 30 s now: n1 reaches no majority. Start n2 or n3; if it runs, run \
             pg_ha status there. Only if the others are stopped for good: pg_ha promote --force, which can lose commits.",
        ),
    ] {
        assert_eq!(line(&group(local, states)), wanted);
    }
}

#[test]
fn nothing_advises_a_removal_without_a_majority() {
    let report = Report::new(group(2, &["unreachable", "isolated"]));
    assert_eq!(report.verdict.writes, Writes::Refused);
    assert_eq!(report.findings.len(), 1);
    assert!(report.findings[0].advice.contains("promote --force"));
}

#[test]
fn a_standby_confirms_commits_until_its_flush_stalls() {
    let mut facts = group(1, &["running", "stalled", "stalled"]);
    assert_eq!(verdict(&facts).writes, Writes::Accepted);
    facts.members[1].faults.push(Fault::NotFlushing);
    assert_eq!(verdict(&facts).writes, Writes::Accepted);
    facts.least_standbys = 2;
    assert_eq!(verdict(&facts).writes, Writes::Wait);
}

#[test]
fn damage_is_a_finding_and_a_full_disk_an_outage() {
    let mut facts = healthy();
    facts.members[2].faults.push(Fault::Damaged);
    assert_eq!(
        line(&facts),
        "Writes are accepted, but n3 has damaged pages. Run pg_ha reinit n3."
    );
    facts.members[0].faults.push(Fault::DiskFull);
    assert_eq!(
        verdict(&facts).summary,
        "Writes are REFUSED: the disk of n1 is full of WAL."
    );
    assert!(Report::new(facts).finds(Kind::Damaged));
}

#[test]
fn only_a_holder_that_cannot_be_reached_may_be_gone() {
    let advice = |status| Finding::of_token("eu", "n1", status).map(|finding| finding.advice);
    assert!(advice(StreamStatus::Down).is_some_and(|text| text.ends_with("pg_ha part --group --force eu")));
    assert_eq!(
        advice(StreamStatus::Failed).as_deref(),
        Some("Run pg_ha doctor on n1.")
    );
    assert_eq!(advice(StreamStatus::Replicating), None);
}

#[test]
fn nobody_is_told_to_wait_for_a_failover_that_cannot_come() {
    let mut facts = group(2, &["unreachable", "detached", "detached"]);
    facts.candidates = vec![Candidate {
        name: "n2".to_owned(),
        obstacle: Some(Ineligibility::Excluded),
        ..Candidate::default()
    }];
    assert!(line(&facts).contains("Start n1. No failover comes"));
    facts.is_paused = true;
    assert_eq!(verdict(&facts).advice.as_deref(), Some(RESUME));
    let restore = |is_final| Procedure::Restore {
        member: Some("n1".to_owned()),
        is_final,
    };
    facts.procedure = Some(restore(false));
    assert!(line(&facts).contains("being restored on n1") && line(&facts).contains("--cancel"));
    facts.procedure = Some(restore(true));
    assert!(line(&facts).contains("pg_ha restore --group --force") && !line(&facts).contains("--cancel"));
}

#[test]
fn a_missing_survey_is_never_healthy() {
    let report = Report::new(Facts {
        survey: None,
        ..healthy()
    });
    assert_eq!(report.verdict.kind, Some(Kind::Unknown));
    assert_eq!(
        (report.backups, report.groups, report.survey_age),
        (None, None, None)
    );
}

#[test]
fn the_primarys_findings_have_their_age_and_the_doctors_are_only_listed() {
    let mut facts = healthy();
    facts.survey_age = 2.0;
    facts.doctor_age = Some(20.0);
    let findings = vec![Finding::new(Kind::Doctor, "tables", "no key", "Add one.")];
    facts.survey = Some(Survey {
        findings,
        ..Survey::default()
    });
    assert_eq!(line(&facts), "Writes are accepted. -");
    let mut disabled = stream("it's", StreamStatus::Disabled);
    disabled.database = Some("wiki".to_owned());
    facts
        .survey
        .as_mut()
        .unwrap()
        .findings
        .extend(disabled.finding("us1"));
    assert!(line(&facts).ends_with("On us1, in database \"wiki\", run: SELECT ha.sub_enable(E'it''s')"));
    let findings = Report::new(facts).findings;
    let ages = Vec::from_iter(findings.iter().map(|finding| (finding.kind, finding.age)));
    assert_eq!(ages, [(Kind::SubscriptionDisabled, 2.0), (Kind::Doctor, 20.0)]);
}

#[test]
fn a_limit_never_hides_a_groups_worst_stream() {
    let streams = vec![
        stream("a", StreamStatus::Replicating),
        stream("b", StreamStatus::Failed),
    ];
    let mut group = Group {
        streams: Some(streams),
        ..Group::default()
    };
    assert_eq!(group.limit_streams(0), 0);
    assert_eq!(group.streams, Some(vec![stream("b", StreamStatus::Failed)]));
}

#[test]
fn a_set_has_the_faults_that_were_noted() {
    for fault in Faults::ALL {
        let mut faults = Faults::default();
        faults.note(Fault::Damaged, false);
        faults.note(fault, true);
        assert_eq!(faults.to_vec(), [fault]);
    }
}

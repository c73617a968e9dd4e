//! The head of the page: the [report's](pg_ha_model::report) verdict, its other findings, and those of the doctor.

use pg_ha_model::report::{Finding, Kind, Writes};
use pg_ha_router_api::topology::Role;

use super::html::{Html, Tone, html, section};
use super::tables::{grid, with_note};
use crate::http::format;
use crate::http::observed::Snapshot;

pub(super) fn render(snapshot: &Snapshot) -> Html {
    let report = snapshot.report();
    let verdict = &report.verdict;
    let has_findings = !report.findings.is_empty() || !doctor(snapshot).0.is_empty();
    let tone = match verdict.writes {
        Writes::Accepted if has_findings => Tone::Warning,
        Writes::Accepted => Tone::Good,
        Writes::Wait | Writes::Refused | Writes::Unknown => Tone::Bad,
    };
    let advice = (verdict.advice.as_deref()).or(has_findings.then_some("See the findings below."));
    html!(
        "<p id=\"verdict\" class=\"{}\" role=\"status\" data-writes=\"{}\" data-kind=\"{}\" data-subject=\"{}\">\
         <strong>{}</strong> <span>{}</span></p>",
        tone.class(),
        verdict.writes.as_str(),
        verdict.kind.map(Kind::as_str),
        verdict.subject,
        verdict.summary,
        advice
    )
}

fn note(text: &str) -> Html {
    html!("<p class=\"note\">{}</p>", text)
}

/// The report's findings that neither the verdict nor the doctor shows.
pub(super) fn further_findings(snapshot: &Snapshot) -> Option<Html> {
    let report = snapshot.report();
    let findings = report
        .findings
        .iter()
        .skip(usize::from(report.verdict.kind.is_some()));
    let rows = findings.filter(|it| it.kind != Kind::Doctor).map(|finding| {
        let found = html!("<strong class=\"finding\">{}</strong>", finding.found);
        (finding.found.clone(), [found, html!("{}", finding.advice)])
    });
    grid(["Found", "What to do"], rows).map(|grid| section("Further findings", grid))
}

/// The doctor's findings, and the seconds since it ran. The primary's doctor includes those of the members that follow it.
fn doctor(snapshot: &Snapshot) -> (Vec<Finding>, Option<f64>) {
    let report = snapshot.report();
    let follows =
        snapshot.local.role != Role::Primary && ["streaming", "running"].contains(&&*snapshot.local.state);
    if follows && report.doctor_age.is_some() {
        let findings = report.findings.iter().filter(|it| it.kind == Kind::Doctor);
        return (findings.cloned().collect(), report.doctor_age);
    }
    let own = snapshot.findings().map(|check| {
        let [name, found, hint] =
            ["check_name", "found", "hint"].map(|key| check[key].as_str().unwrap_or_default());
        Finding::new(Kind::Doctor, name, found, hint)
    });
    (own.collect(), snapshot.findings_age.map(|age| age.as_secs_f64()))
}

/// Findings stay while the doctor runs again, so that a reader keeps the place.
pub(super) fn doctors_findings(snapshot: &Snapshot) -> Option<Html> {
    const TITLE: &str = "Doctor's findings";
    let (findings, age) = doctor(snapshot);
    let rows = findings.into_iter().map(|finding| {
        let name = html!("<strong class=\"finding\">{}</strong>", finding.subject);
        let found = with_note(&finding.found, &finding.advice.as_str().into());
        (finding.subject, [name, found])
    });
    let grid = grid(["Check", "Found"], rows);
    let is_asked = snapshot.is_up() && snapshot.sections.contains_key("server");
    let state = match age.map(|age| format::duration(age.max(1.0))) {
        Some(age) if grid.is_some() => format!("Checked {age} ago."),
        Some(age) => format!("None, checked {age} ago."),
        None if grid.is_some() => "The group's state has changed since. Checking again.".to_owned(),
        None if is_asked => "Checking now.".to_owned(),
        None => return None,
    };
    Some(section(TITLE, html!("{}{}", note(&state), grid)))
}

#[cfg(test)]
mod tests {
    use pg_ha_model::report::Verdict;

    use super::*;
    use crate::http::observed::tests::snapshot;

    fn shown(change: impl FnOnce(&mut Snapshot)) -> String {
        let mut snapshot = snapshot(2);
        snapshot.sections.clear();
        change(&mut snapshot);
        render(&snapshot).into_string()
    }

    #[test]
    fn any_finding_is_a_warning_and_the_unknown_is_never_calm() {
        let check = Finding::new(Kind::Doctor, "tables", "no key", "Add one.");
        let waiting = Verdict::new(Writes::Wait, None, Some(&check));
        for (page, tone, words) in [
            (shown(|_| {}), "good", "Writes are accepted."),
            (
                shown(|it| it.last_report.findings.push(check)),
                "warning",
                "See the findings",
            ),
            (shown(|it| it.last_report.verdict = waiting), "bad", "Writes WAIT"),
            (shown(|it| it.age = None), "bad", "UNKNOWN"),
            (shown(|it| it.server.controller_seen_at = 0), "bad", "UNKNOWN"),
        ] {
            assert!(
                page.contains(&format!("class=\"{tone}\"")) && page.contains(words),
                "{page}"
            );
        }
    }
}

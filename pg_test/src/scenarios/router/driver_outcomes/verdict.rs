//! The oracle's verdict: which answers are false, and whether the cases without an answer are those of the golden file.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::cases::{Case, RUNS, Selection, is_loader};
use super::clients::{Run, Seen};
use super::relay::{IN_DOUBT, Moment};
use crate::runner::scenario::Stage;

/// What a case has come to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Committed,
    /// The application has the error of its moment.
    RolledBack,
    /// The application has its answer, but the router has ended the connection with this code.
    Disconnected(String),
    /// The application has no answer. The router has ended the connection with this code.
    Unanswered(String),
    /// The connection has stayed, but the application has got another error than that of its moment.
    Failed(String),
    /// The application hangs, or its pool does not recover.
    Stuck,
    False,
}

impl Verdict {
    const COLUMNS: [&str; 8] = [
        "ok",
        "error",
        "08007",
        "lost",
        "lost later",
        "other error",
        "STUCK",
        "FALSE",
    ];

    fn of(case: &Case, runs: &[Run]) -> Verdict {
        if !runs.iter().all(|run| is_true(run, case)) {
            return Verdict::False;
        }
        let disconnection = case.client.tap.disconnection();
        let errors = Vec::from_iter(runs.iter().filter_map(|run| match &run.seen {
            Seen::Value(_) | Seen::Nothing => None,
            Seen::Error(code) => Some(code.as_str()),
        }));
        // A driver may notice only with its next request that the connection has ended.
        let allowed_errors = 1 + usize::from(disconnection.is_some());
        let has_recovered = matches!(runs.get(RUNS - 1).map(|run| &run.seen), Some(Seen::Value(_)));
        if !has_recovered || errors.len() > allowed_errors {
            return Verdict::Stuck;
        }
        let expected = case.moment.sqlstate();
        let is_answered = matches!(runs[0].seen, Seen::Value(_)) || errors.first() == Some(&expected);
        // Which error a driver raises for a connection that has ended depends on when it notices that.
        match (disconnection, errors.first()) {
            (Some(code), _) if is_answered => Verdict::Disconnected(code),
            (Some(code), _) => Verdict::Unanswered(code),
            (None, None) => Verdict::Committed,
            (None, Some(code)) if *code == expected => Verdict::RolledBack,
            (None, Some(code)) => Verdict::Failed(format!("error {code}")),
        }
    }

    fn column(&self) -> usize {
        match self {
            Verdict::Committed => 0,
            Verdict::RolledBack => 1,
            Verdict::Unanswered(code) if code == IN_DOUBT => 2,
            Verdict::Unanswered(_) => 3,
            Verdict::Disconnected(_) => 4,
            Verdict::Failed(_) => 5,
            Verdict::Stuck => 6,
            Verdict::False => 7,
        }
    }

    fn is_wrong(&self) -> bool {
        matches!(self, Verdict::Stuck | Verdict::False)
    }

    /// Its name in the golden file, if it belongs there.
    fn label(&self) -> Option<String> {
        match self {
            Verdict::Committed | Verdict::RolledBack | Verdict::Stuck | Verdict::False => None,
            Verdict::Disconnected(code) => Some(format!("an answer and {code}")),
            Verdict::Unanswered(label) | Verdict::Failed(label) => Some(label.clone()),
        }
    }
}

/// A run that returns has the recording's value and rows. One that raises 40001, or any error after a wait, has no rows. Any
/// other has all or none. A doomed transaction on a plain server gives no less.
///
/// The value of the pattern `lock` says whether the session still had its lock. If not, another client could have taken that.
fn is_true(run: &Run, case: &Case) -> bool {
    let recorded = &case.recording.run;
    let has_all = run.stored.notes == recorded.stored.notes;
    let has_none = run.stored.notes.is_empty();
    // A canceled reset of a pool fails after the commit, on a plain server too.
    let is_refused = Moment::OF_WAIT.contains(&case.moment) && !case.has_committed;
    match &run.seen {
        Seen::Value(loaded) if is_loader(&case.client.pattern) => *loaded == run.stored.ids.len().to_string(),
        Seen::Value(value) => {
            let ids = run.stored.ids.iter().zip(&recorded.stored.ids);
            let as_recorded = ids.fold(value.clone(), |value, (own, other)| value.replace(own, other));
            has_all && recorded.seen == Seen::Value(as_recorded)
        }
        Seen::Error(code) if is_refused || code == Moment::Sent.sqlstate() => has_none,
        Seen::Error(_) | Seen::Nothing => has_all || has_none,
    }
}

/// `golden` names the file that lists the cases without an answer.
pub(super) fn judge(
    stage: &Stage,
    golden: &str,
    cases: &[Case],
    runs: &HashMap<String, Vec<Run>>,
    selection: &Selection,
) -> Result<()> {
    let mut verdicts = Vec::new();
    let mut details = String::new();
    for case in cases {
        let runs = runs.get(&case.client.role).filter(|runs| !runs.is_empty());
        let runs = runs.with_context(|| format!("{} has not reported its runs", case.client.role))?;
        let verdict = Verdict::of(case, runs);
        if verdict.is_wrong() {
            writeln!(
                details,
                "{} {}",
                Verdict::COLUMNS[verdict.column()],
                case.describe(runs)
            )?;
        } else if selection.is_partial() || matches!(verdict, Verdict::Failed(_)) {
            writeln!(details, "{}", case.describe(runs))?;
        }
        verdicts.push((case, verdict));
    }
    let summary = format!("{details}{}", table(&verdicts));
    let differences = compare_with_golden(golden, &golden_lines(&verdicts), selection)?;
    let is_wrong = verdicts.iter().any(|(_, verdict)| verdict.is_wrong());
    ensure_rows!(
        !is_wrong,
        "applications have got false answers, or are stuck\n{summary}\n{differences}"
    );
    ensure!(
        differences.is_empty(),
        "the cases without an answer have changed; PG_HA_GOLDEN=write accepts that\n{differences}\n{summary}"
    );
    stage.measured(summary);
    Ok(())
}

/// The number of cases by driver and verdict.
fn table(verdicts: &[(&Case, Verdict)]) -> String {
    let mut rows: BTreeMap<&str, [usize; Verdict::COLUMNS.len()]> = BTreeMap::new();
    let mut total = [0; Verdict::COLUMNS.len()];
    for (case, verdict) in verdicts {
        rows.entry(case.client.driver).or_default()[verdict.column()] += 1;
        total[verdict.column()] += 1;
    }
    let mut text = format!(
        "{:11}  cases  {}",
        "driver",
        Verdict::COLUMNS.map(|name| format!("{name:>5}")).join("  ")
    );
    for (driver, counts) in rows.into_iter().chain([("all", total)]) {
        _ = write!(text, "\n{driver:11}  {:5}", counts.iter().sum::<usize>());
        for (count, name) in counts.iter().zip(Verdict::COLUMNS) {
            _ = write!(text, "  {count:width$}", width = name.len().max(5));
        }
    }
    text
}

/// Lines such as `jdbc/batch: 08007 x2 at 3 sent, 3 executed`, for two moments of the third request.
fn golden_lines(verdicts: &[(&Case, Verdict)]) -> BTreeSet<String> {
    let mut places: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (case, verdict) in verdicts {
        if let Some(label) = verdict.label() {
            places
                .entry(format!("{}: {label}", case.pattern()))
                .or_default()
                .push(case.place());
        }
    }
    let lines = places
        .iter()
        .map(|(start, places)| format!("{start} x{} at {}", places.len(), places.join(", ")));
    lines.collect()
}

/// Returns the lines that differ. `PG_HA_GOLDEN=write` replaces those of the selected patterns instead.
fn compare_with_golden(golden: &str, lines: &BTreeSet<String>, selection: &Selection) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/{golden}.txt"));
    let text = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
    let (expected, others): (BTreeSet<String>, BTreeSet<String>) = text
        .lines()
        .map(str::to_owned)
        .partition(|line| selection.has_line(line));
    if std::env::var("PG_HA_GOLDEN").is_ok_and(|value| value == "write") {
        let text: String = others.union(lines).map(|line| format!("{line}\n")).collect();
        fs::write(path, text)?;
        return Ok(String::new());
    }
    let differences = expected.symmetric_difference(lines).map(|line| {
        let sign = if lines.contains(line) { '+' } else { '-' };
        format!("{sign} {line}\n")
    });
    Ok(differences.collect())
}

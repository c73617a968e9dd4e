//! The oracle's verdict: which answers are false, and whether the cases without an answer are those of the golden file.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use super::clients::{Client, Run, Seen};
use super::relay::{Moment, Request};
use crate::runner::scenario::Stage;

/// The second run shows whether the application can go on.
pub(super) const RUNS: usize = 2;

const ROLLED_BACK: &str = "40001";
const IN_DOUBT: &str = "08007";

/// What a pattern does without a fault.
pub(super) struct Recording {
    pub(super) requests: Vec<Request>,
    /// How many of them open the pool.
    pub(super) opening: usize,
    pub(super) run: Run,
}

/// A client that stands at a moment of one request of its pattern.
pub(super) struct Case {
    pub(super) client: Client,
    pub(super) recording: Arc<Recording>,
    /// Counted from 1, after those that open the pool.
    pub(super) request: usize,
    pub(super) moment: Moment,
}

impl Case {
    fn pattern(&self) -> String {
        format!("{}/{}", self.client.driver, self.client.pattern)
    }

    fn place(&self) -> String {
        format!("{} {}", self.request, self.moment.name())
    }

    fn describe(&self, runs: &[Run]) -> String {
        let request = &self.recording.requests[self.recording.opening + self.request - 1];
        let mut text = format!(
            "{} {} ({} {}):",
            self.pattern(),
            self.place(),
            request.tags,
            request.text
        );
        for run in runs {
            _ = write!(text, " {:?} with {} rows;", run.seen, run.stored.ids.len());
        }
        text + &self.client.tap.disconnection().unwrap_or_default()
    }
}

/// The patterns that `PG_HA_DRIVERS` names, as in `jdbc,pgx/ping,/lock`. Without it, all.
pub(super) struct Selection(Option<Vec<(String, String)>>);

impl Selection {
    pub(super) fn from_environment() -> Selection {
        let Ok(list) = std::env::var("PG_HA_DRIVERS") else {
            return Selection(None);
        };
        let items = list
            .split(',')
            .map(|item| item.split_once('/').unwrap_or((item, "")));
        Selection(Some(
            items
                .map(|(driver, pattern)| (driver.to_owned(), pattern.to_owned()))
                .collect(),
        ))
    }

    pub(super) fn has_driver(&self, name: &str) -> bool {
        let Some(items) = &self.0 else { return true };
        items
            .iter()
            .any(|(driver, _)| ["", name].contains(&driver.as_str()))
    }

    pub(super) fn has_pattern(&self, driver_name: &str, name: &str) -> bool {
        let Some(items) = &self.0 else { return true };
        items.iter().any(|(driver, pattern)| {
            ["", driver_name].contains(&driver.as_str()) && ["", name].contains(&pattern.as_str())
        })
    }

    fn has_line(&self, line: &str) -> bool {
        let pattern = line.split_once(':').and_then(|(name, _)| name.split_once('/'));
        pattern.is_some_and(|(driver, pattern)| self.has_pattern(driver, pattern))
    }
}

/// What a case has come to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Committed,
    RolledBack,
    /// The application has its answer, but the router has ended the connection with this code.
    Disconnected(String),
    /// The application has no answer. The router has ended the connection with this code.
    Unanswered(String),
    /// The application hangs. Or its connection has stayed, but it has got another error than 40001, or its next run has failed.
    Failed(String),
    False,
}

impl Verdict {
    const COLUMNS: [&str; 7] = [
        "ok",
        "40001",
        "08007",
        "lost",
        "lost later",
        "other error",
        "FALSE",
    ];

    fn of(case: &Case, runs: &[Run]) -> Verdict {
        if !runs.iter().all(|run| is_true(run, &case.recording.run)) {
            return Verdict::False;
        }
        if runs.iter().any(|run| run.seen == Seen::Nothing) {
            return Verdict::Failed("no end".to_owned());
        }
        let errors = runs.iter().map(|run| match &run.seen {
            Seen::Value(_) | Seen::Nothing => None,
            Seen::Error(code) => Some(code.as_str()),
        });
        // Which error a driver raises for a connection that has ended depends on when it notices that.
        match (case.client.tap.disconnection(), &errors.collect::<Vec<_>>()[..]) {
            (Some(code), [None | Some(ROLLED_BACK), ..]) => Verdict::Disconnected(code),
            (Some(code), _) => Verdict::Unanswered(code),
            (None, [Some(code), ..]) if *code != ROLLED_BACK => Verdict::Failed(format!("error {code}")),
            (None, [_, Some(code)]) => Verdict::Failed(format!("error {code} in the next run")),
            (None, [None, ..]) => Verdict::Committed,
            (None, _) => Verdict::RolledBack,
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
            Verdict::False => 6,
        }
    }

    /// Its name in the golden file, if it belongs there.
    fn label(&self) -> Option<String> {
        match self {
            Verdict::Committed | Verdict::RolledBack | Verdict::False => None,
            Verdict::Disconnected(code) => Some(format!("an answer and {code}")),
            Verdict::Unanswered(label) | Verdict::Failed(label) => Some(label.clone()),
        }
    }
}

/// A run that returns has the recording's value and rows, one that raises 40001 has no rows, and any other has all or none.
///
/// The value of the pattern `lock` says whether the session still had its lock. If not, another client could have taken that.
fn is_true(run: &Run, recorded: &Run) -> bool {
    let has_all = run.stored.notes == recorded.stored.notes;
    let has_none = run.stored.notes.is_empty();
    match &run.seen {
        Seen::Value(value) => {
            let ids = run.stored.ids.iter().zip(&recorded.stored.ids);
            let as_recorded = ids.fold(value.clone(), |value, (own, other)| value.replace(own, other));
            has_all && recorded.seen == Seen::Value(as_recorded)
        }
        Seen::Error(code) if code == ROLLED_BACK => has_none,
        Seen::Error(_) | Seen::Nothing => has_all || has_none,
    }
}

pub(super) fn judge(
    stage: &Stage,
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
        if verdict == Verdict::False {
            writeln!(details, "FALSE {}", case.describe(runs))?;
        } else if selection.0.is_some() || matches!(verdict, Verdict::Failed(_)) {
            writeln!(details, "{}", case.describe(runs))?;
        }
        verdicts.push((case, verdict));
    }
    let summary = format!("{details}{}", table(&verdicts));
    let differences = compare_with_golden(stage.name, &golden_lines(&verdicts), selection)?;
    let is_false = verdicts.iter().any(|(_, verdict)| *verdict == Verdict::False);
    ensure_rows!(
        !is_false,
        "applications have got false answers\n{summary}\n{differences}"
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
        "{:10}  cases  {}",
        "driver",
        Verdict::COLUMNS.map(|name| format!("{name:>5}")).join("  ")
    );
    for (driver, counts) in rows.into_iter().chain([("all", total)]) {
        _ = write!(text, "\n{driver:10}  {:5}", counts.iter().sum::<usize>());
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
fn compare_with_golden(scenario: &str, lines: &BTreeSet<String>, selection: &Selection) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/{scenario}.txt"));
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

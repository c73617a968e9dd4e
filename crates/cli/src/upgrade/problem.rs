//! Problems: what stands in the way of an upgrade, each under the name of its check.

use clap::ValueEnum;

use crate::terminal::report::{Mark, Report};

/// What `--force` can override.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Check {
    Rehearsal,
    Tables,
    Members,
    Replication,
    Schema,
    Functions,
    Join,
    Settings,
    Options,
    Backups,
    Omissions,
    Roles,
    Privileges,
    Routers,
    Rows,
}

pub(super) struct Problem {
    pub(super) check: Check,
    found: String,
    advice: String,
}

impl Check {
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn problem(self, found: String, advice: &str) -> Problem {
        Problem {
            check: self,
            found,
            advice: advice.to_owned(),
        }
    }

    /// A problem if there are any `items`.
    pub(super) fn problem_with(self, what: &str, items: &[String], advice: &str) -> Option<Problem> {
        const SHOWN: usize = 10;
        let more = match items.len().saturating_sub(SHOWN) {
            0 => String::new(),
            more => format!("; and {more} more"),
        };
        let shown = items[..items.len().min(SHOWN)].join("; ");
        (!items.is_empty()).then(|| self.problem(format!("{what}: {shown}{more}"), advice))
    }
}

impl Problem {
    pub(super) fn print(&self, mark: Mark) {
        Report::about(self.check.name()).print(mark, &self.found, &self.advice);
    }

    /// Prints it as something that does not stop the upgrade.
    pub(super) fn print_note(&self) {
        self.print(Mark::Note);
    }
}

/// The problems of a further database, which say so.
pub(super) fn in_database(name: String, problems: Vec<Problem>) -> impl Iterator<Item = Problem> {
    problems.into_iter().map(move |problem| Problem {
        found: format!("Database \"{name}\": {}", problem.found),
        ..problem
    })
}

//! The report of a check or a dry run: obstacles, which stop the command, and notes, which do not.

use pg_ha_model::text::count;

use super::error::{Error, Result};
use super::output::printable;

/// What an entry of the report means for the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    Obstacle,
    /// An obstacle that an option such as `--force` overrides.
    Overridden,
    Note,
}

#[derive(Default)]
pub(crate) struct Report {
    /// What the next entries are about, such as a database or a check.
    pub(crate) subject: Option<String>,
    pub(crate) obstacles: usize,
}

impl Report {
    pub(crate) fn about(subject: String) -> Report {
        Report {
            subject: Some(subject),
            obstacles: 0,
        }
    }

    /// Prints an obstacle if there are any `items`.
    pub(crate) fn obstacle(&mut self, what: &str, items: &[String], advice: &str) {
        self.obstacles += usize::from(!items.is_empty());
        self.list(Mark::Obstacle, what, items, advice);
    }

    /// Prints a note if there are any `items`.
    pub(crate) fn note(&self, what: &str, items: &[String], advice: &str) {
        self.list(Mark::Note, what, items, advice);
    }

    /// Prints an entry that is whole in one line, without counting it.
    pub(crate) fn print(&self, mark: Mark, found: &str, advice: &str) {
        say!("{}", self.entry(mark, found, &[], advice));
    }

    fn list(&self, mark: Mark, what: &str, items: &[String], advice: &str) {
        if !items.is_empty() {
            say!("{}", self.entry(mark, &format!("{what}:"), items, advice));
        }
    }

    fn entry(&self, mark: Mark, found: &str, items: &[String], advice: &str) -> String {
        let mark = match mark {
            Mark::Obstacle => "!!",
            Mark::Overridden => "-- overridden:",
            Mark::Note => "--",
        };
        let mut lines = vec![match &self.subject {
            Some(subject) => format!("{mark} [{subject}] {found}"),
            None => format!("{mark} {found}"),
        }];
        lines.extend(items.iter().map(|item| format!("     {item}")));
        if !advice.is_empty() {
            lines.push(format!("   {advice}"));
        }
        Vec::from_iter(lines.iter().map(|line| printable(line))).join("\n")
    }

    /// Fails if there was an obstacle. `action` follows "cannot".
    pub(crate) fn require_none(&self, action: &str, detail: &str) -> Result<()> {
        if self.obstacles == 0 {
            return Ok(());
        }
        Err(Error::new(format!(
            "cannot {action}: found {}",
            count(self.obstacles, "obstacle", "obstacles")
        ))
        .detail(detail)
        .hint("Each is marked \"!!\" above, with its cure. Then run this command again."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_add_a_line_to_an_entry() {
        let entry = Report::about("shop".to_owned()).entry(
            Mark::Note,
            "Tables:",
            &["a\n!! b".to_owned()],
            "Drop it.",
        );
        assert_eq!(entry, "-- [shop] Tables:\n     a !! b\n   Drop it.");
        assert_eq!(
            Report::default().entry(Mark::Obstacle, "No vote.", &[], ""),
            "!! No vote."
        );
    }
}

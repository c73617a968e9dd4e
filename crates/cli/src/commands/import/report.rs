//! The report: obstacles, which stop an import, and notes, which name what will differ from the source.

use pg_ha_model::text::count;

use crate::terminal::error::{Error, Result};
use crate::terminal::output::printable;

#[derive(Default)]
pub(super) struct Report {
    /// The database that the next lines are about.
    pub(super) database: Option<String>,
    pub(super) obstacles: usize,
}

impl Report {
    /// Prints an obstacle if there are any `items`.
    pub(super) fn obstacle(&mut self, what: &str, items: &[String], advice: &str) {
        self.obstacles += usize::from(!items.is_empty());
        self.print("!!", what, items, advice);
    }

    /// Prints a note if there are any `items`.
    pub(super) fn note(&self, what: &str, items: &[String], advice: &str) {
        self.print("--", what, items, advice);
    }

    fn print(&self, mark: &str, what: &str, items: &[String], advice: &str) {
        if items.is_empty() {
            return;
        }
        let place = self
            .database
            .as_ref()
            .map_or_else(String::new, |name| format!("[{name}] "));
        say!("{mark} {}:", printable(&format!("{place}{what}")));
        for item in items {
            say!("     {}", printable(item));
        }
        if !advice.is_empty() {
            say!("   {}", printable(advice));
        }
    }

    /// Fails if there was an obstacle. `action` follows "cannot".
    pub(super) fn require_none(&self, action: &str) -> Result<()> {
        if self.obstacles == 0 {
            return Ok(());
        }
        Err(Error::new(format!(
            "cannot {action}: found {}",
            count(self.obstacles, "obstacle", "obstacles")
        ))
        .detail("The source stays open to its clients.")
        .hint("Each is marked \"!!\" above, with its cure. Then run this command again."))
    }
}

//! Output for people. Results go to stdout; steps, progress, warnings and questions go to stderr.

use std::io::{self, BufRead, IsTerminal, Write};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::error::{Context, Error, Result};
use super::outcome;

pub(crate) use pg_ha_model::text::{bytes, duration};

/// Like `println!`, but a closed pipe is no reason to panic.
macro_rules! say {
    ($($argument:tt)*) => {
        $crate::terminal::output::result(&format!($($argument)*))
    };
}

/// Writes a line to stdout, unless that is kept for the [`outcome`].
pub(crate) fn result(text: &str) {
    if outcome::is_wanted() {
        return step(text);
    }
    let _ = writeln!(io::stdout(), "{text}");
}

/// Says that there was nothing to do.
pub(crate) fn unchanged(text: &str) {
    outcome::set_changed(false);
    result(text);
}

/// Writes a line to stderr.
pub(crate) fn step(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

pub(crate) fn warn(text: &str) {
    step(&format!("pg_ha: warning: {text}"));
}

/// Asks before something that can lose data. `consequence` is a full sentence.
pub(crate) fn confirm(consequence: &str, yes: bool) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Error::new("this needs confirmation")
            .detail(consequence)
            .hint("Add --yes to go ahead."));
    }
    let _ = write!(io::stderr(), "{consequence}\nContinue? [y/N] ");
    let mut answer = String::new();
    io::stdin()
        .lock()
        .read_line(&mut answer)
        .context(|| "could not read the answer".to_owned())?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::new("canceled; nothing was changed")),
    }
}

/// A progress bar on a terminal. In a log it is a line every ten seconds.
pub(crate) struct Progress {
    label: String,
    terminal: bool,
    shown: Instant,
}

impl Progress {
    pub(crate) fn new(label: &str) -> Progress {
        Progress {
            label: label.to_owned(),
            terminal: io::stderr().is_terminal(),
            shown: Instant::now(),
        }
    }

    pub(crate) fn update(&mut self, percent: Option<f64>, detail: &str) {
        const WIDTH: usize = 24;
        let bar = percent.map_or_else(String::new, |percent| {
            let percent = percent.clamp(0.0, 100.0);
            let filled = "#".repeat((percent / 100.0 * WIDTH as f64) as usize);
            format!(" [{filled:<WIDTH$}] {percent:3.0}%")
        });
        let line = format!("  {}{bar} {}", self.label, printable(detail));
        if self.terminal {
            // Without line wrapping, so that the carriage return finds the start of the line.
            let _ = write!(io::stderr(), "\r\x1b[K\x1b[?7l{line}\x1b[?7h");
        } else if self.shown.elapsed() >= Duration::from_secs(10) {
            self.shown = Instant::now();
            step(&line);
        }
    }

    /// Removes the bar. Dropping it does the same.
    pub(crate) fn finish(self) {}
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.terminal {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

/// Text on one line, without characters that a terminal would act on.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// A JSON value as a table shows it.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Aligned columns. A column that is empty in every row is left out.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    let cell = |row: &[String], column: usize| printable(row.get(column).map_or("", String::as_str));
    let mut lines = vec![String::new(); rows.len() + 1];
    for (column, heading) in headings.iter().enumerate() {
        let cells: Vec<String> = rows.iter().map(|row| cell(row, column)).collect();
        let widest = cells.iter().map(|text| text.chars().count()).max();
        let Some(width) = widest.filter(|width| *width > 0) else {
            continue;
        };
        let width = width.max(heading.len());
        let texts = std::iter::once(*heading).chain(cells.iter().map(String::as_str));
        for (line, text) in lines.iter_mut().zip(texts) {
            line.push_str(&format!("{text:<width$}  "));
        }
    }
    let lines: Vec<&str> = lines.iter().map(|line| line.trim_end()).collect();
    lines.join("\n")
}

/// Prints rows as JSON, or as a table of the given keys and headings. `none` stands for an empty table.
pub(crate) fn print_rows(rows: &[Value], json: bool, columns: &[(&str, &str)], none: &str) {
    let headings: Vec<&str> = columns.iter().map(|(_, heading)| *heading).collect();
    let cells = |row: &Value| columns.iter().map(|(key, _)| text(&row[*key])).collect();
    match (json, rows.is_empty()) {
        (true, _) => say!("{:#}", Value::from(rows.to_vec())),
        (false, true) => say!("{none}"),
        (false, false) => say!(
            "{}",
            table(&headings, &rows.iter().map(cells).collect::<Vec<_>>())
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_drops_empty_columns_and_control_characters() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [row(["zürich", "", "a\x1b[2Jb"]), row(["n2", "", ""])];
        assert_eq!(
            table(&["Node", "Region", "Note"], &rows),
            "Node    Note\nzürich  a [2Jb\nn2"
        );
    }

    #[test]
    fn sizes_and_times_are_short() {
        assert_eq!(
            [bytes(0), bytes(20_480), bytes(1 << 40)],
            ["0 B", "20 kB", "1024 GB"]
        );
        assert_eq!(
            [duration(0.25), duration(61.0), duration(9e4)],
            ["250 ms", "61 s", "25 h"]
        );
    }
}

//! The primary's log, which alone has the reason why a subscription fails. It is only shown, and decides nothing.

use crate::cluster::connection::Connection;
use crate::terminal::output;

/// How many of the last failures of all subscriptions are searched.
const RECENT: usize = 20;

/// Begins the `backend_type` of a subscription's workers, which is not translated.
const WORKER_TYPE: &str = "logical replication";

/// The last error of the subscription with this OID, if the log is in one of the usual places.
pub(crate) fn last_error(here: &Connection, subscription: u32) -> Option<String> {
    let query = "SELECT encode(pg_read_binary_file(file, greatest(size - 65536, 0), 65536), 'hex') \
                   FROM unnest(ARRAY[pg_current_logfile('stderr'), current_setting('data_directory') || '.log', \
                                     format('/var/log/postgresql/postgresql-%s.log', replace(current_setting('cluster_name'), '/', '-'))]) file, \
                        pg_stat_file(file, true) \
                  WHERE size > 0 LIMIT 1";
    let log = here.bytes(query, &[]).ok()?;
    let mut others = here.column("SELECT oid FROM pg_subscription", &[]).ok()?;
    let own = subscription.to_string();
    others.retain(|other| *other != own);
    describe(&String::from_utf8_lossy(&log), &own, &others).map(|text| output::printable(&text))
}

fn describe(log: &str, own: &str, others: &[String]) -> Option<String> {
    let lines: Vec<&str> = log.lines().collect();
    let errors: Vec<String> = (0..lines.len())
        .rev()
        .filter_map(|end| error_of_exit(&lines[..=end]))
        .take(RECENT)
        .collect();
    let found = errors.iter().find(|error| others.is_empty() || names(error, own));
    if let Some(error) = found {
        return Some(format!("The primary's log says: {error}"));
    }
    let error = errors
        .iter()
        .find(|error| !others.iter().any(|other| names(error, other)))?;
    Some(format!(
        "The primary's log says, of this database or another one: {error}"
    ))
}

/// Whether an error names an origin or a slot of the subscription with this OID.
fn names(error: &str, subscription: &str) -> bool {
    let mut words = error.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.any(|word| word.strip_prefix("pg_").and_then(|rest| rest.split('_').next()) == Some(subscription))
}

/// A line of the log, whose labels and text may be in any language.
#[derive(Clone, Copy)]
struct Line<'a> {
    /// The output of `log_line_prefix`, and then a label such as `ERROR` or `DETAIL`.
    head: &'a str,
    text: &'a str,
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Option<Line<'a>> {
        line.split_once(":  ").map(|(head, text)| Line { head, text })
    }

    fn label(self) -> &'a str {
        self.head
            .rsplit(|c: char| !c.is_alphabetic())
            .next()
            .unwrap_or_default()
    }

    fn has_pid(self, pid: &str) -> bool {
        self.head
            .split(|c: char| !c.is_ascii_digit())
            .any(|number| number == pid)
    }
}

/// If the last line is the exit of a subscription's worker: its error, with the context.
fn error_of_exit(lines: &[&str]) -> Option<String> {
    let (exit, before) = lines.split_last()?;
    let exit = Line::parse(exit)?;
    let (worker, rest) = exit.text.split_once("(PID ")?;
    let (pid, _) = rest.split_once(')').filter(|_| worker.contains(WORKER_TYPE))?;
    let mut own = Vec::from_iter(before.iter().copied().filter_map(Line::parse));
    // `log_line_prefix` may have no process id.
    if own.iter().any(|line| line.has_pid(pid)) {
        own.retain(|line| line.has_pid(pid));
    }
    let (error, context) = labeled_error(&own).or_else(|| last_error_after(&own, exit.label()))?;
    Some(match context {
        Some(context) => format!("{} ({})", error.text, context.text),
        None => error.text.to_owned(),
    })
}

/// The last error and its context, in a log with English labels.
fn labeled_error<'a>(lines: &[Line<'a>]) -> Option<(Line<'a>, Option<Line<'a>>)> {
    let start = lines.iter().rposition(|line| line.head.ends_with("ERROR"))?;
    let (error, rest) = lines[start..].split_first()?;
    let context = rest.iter().find(|line| line.head.ends_with("CONTEXT"));
    Some((*error, context.copied()))
}

/// The same by position: the error follows the worker's last line of the level `LOG`, and the context ends it.
fn last_error_after<'a>(lines: &[Line<'a>], log_label: &str) -> Option<(Line<'a>, Option<Line<'a>>)> {
    let (error, rest) = lines
        .rsplit(|line| line.head.ends_with(log_label))
        .next()?
        .split_first()?;
    Some((*error, rest.last().copied()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_subscription_gets_its_own_error() {
        let log = "[71] ERROR:  first\n\
                   [72] ERROR:  second\n\
                   [72] CONTEXT:  origin \"pg_55\"\n\
                   [71] CONTEXT:  origin \"pg_5_9\"\n\
                   [1] LOG:  background worker \"logical replication worker\" (PID 71) exited with exit code 1\n\
                   [1] LOG:  background worker \"logical replication worker\" (PID 72) exited with exit code 1\n";
        let of = |own, others: [&str; 2]| describe(log, own, &others.map(str::to_owned));
        assert!(
            of("5", ["55", "6"])
                .unwrap()
                .ends_with("says: first (origin \"pg_5_9\")")
        );
        assert!(
            of("55", ["5", "6"])
                .unwrap()
                .ends_with("says: second (origin \"pg_55\")")
        );
        assert_eq!(of("6", ["5", "55"]), None);
    }

    #[test]
    fn a_translated_log_is_read_by_position() {
        let log = "[71] LOG:  Apply-Worker hat gestartet\n\
                   [71] FEHLER:  doppelter Schlüsselwert\n\
                   [71] DETAIL:  Schlüssel »(id)=(1)« existiert bereits.\n\
                   [71] ZUSAMMENHANG:  Replication-Origin »pg_5«\n\
                   [1] LOG:  Background-Worker »logical replication worker« (PID 71) beendete mit Status 1\n";
        let found = describe(log, "5", &["6".to_owned()]).unwrap();
        assert!(found.ends_with("says: doppelter Schlüsselwert (Replication-Origin »pg_5«)"));
        assert_eq!(describe(log, "6", &["5".to_owned()]), None);
    }
}

//! The transcript of a file: the output of `psql --echo-all --file`, whose messages name the line of their statement.
//!
//! A refused statement changes the results of many after it. So the plain server gets a copy of the file in which
//! just those statements fail, and the two transcripts must then be equal but for these errors.

use crate::scenarios::oracle::refusals::is_refusal;

/// An empty identifier is a syntax error wherever it stands.
const POISON: &str = " \"\" /* refused */";
/// A commit that fails has ended its transaction, unlike a syntax error.
const POISON_AT_COMMIT: &str = " \"\" /* refused */; ROLLBACK";

/// The words of the notice that a statement has run without `UNLOGGED`, and the comment that hides that from the plain server.
const KEPT_LOGGED: &str = "is logged instead of unlogged";
const HIDDEN: [&str; 2] = ["/*<", ">*/"];

/// Words by which a line shows pg_ha's own objects: the trigger of each replicated table, the extension's event
/// triggers, the DDL for the former as an event trigger sees it that is enabled for replicas, and an index that a job is
/// about to drop.
const OWN_OBJECTS: &[&str] = &[
    "ha_remember_delete",
    "ha_dropped_",
    "event trigger ha_",
    "ddl_command_start CREATE TRIGGER",
    "ddl_command_start ALTER TRIGGER",
];

/// The file `triggers` counts or lists the triggers of these tables without their names, in rows that begin so.
const ROWS_ON_OWN_OBJECTS: &[&str] = &["trg_clone", "trgfire"];

/// The file `alter_table` lists the locks of its transactions. These are the beginnings of our catalogs' names there.
const OWN_CATALOGS: &[&str] = &[
    "column_merge_rules",
    "ddl_job_catalog",
    "ddl_log",
    "local_ddl",
    "node_catalog",
    "replication_set",
    "schema_state",
    "subscription_",
    "waiting_row_entries",
];

/// The differences that docs/reference/ddl.md states, as a plain server and a cluster print them: the constraint that DETACH
/// PARTITION CONCURRENTLY adds, and the index of a REINDEX CONCURRENTLY of an invalid index.
const STATED_DIFFERENCES: &[(&str, &str)] = &[
    (
        "Check constraints:\n    \"part_rp_a_check\" CHECK (a IS NOT NULL AND a >= 0 AND a < 100)\n",
        "",
    ),
    (
        "unique index \"concur_reindex_ind5_ccnew\"",
        "unique index \"concur_reindex_ind5\"",
    ),
];

/// Only the plain server has that index.
const PLAIN_OBJECT: &str = "\"concur_reindex_ind5_ccnew\"";

/// A statement that the cluster has refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    /// The line on which it ends, from 1, and that line's text.
    pub(super) line: usize,
    pub(super) statement: String,
    pub(super) message: String,
}

/// The line number and the text of a message such as `psql:x.sql:12: ERROR:  …`.
fn message(line: &str) -> Option<(usize, &str)> {
    let (_, rest) = line.strip_prefix("psql:")?.split_once(':')?;
    let (number, text) = rest.split_once(": ")?;
    Some((number.parse().ok()?, text))
}

pub(super) fn refusals(transcript: &str, script: &str) -> Vec<Refusal> {
    let refusal = |(line, text): (usize, &str)| {
        let message = text.strip_prefix("ERROR:  ")?.to_owned();
        let statement = script.lines().nth(line.checked_sub(1)?)?.to_owned();
        is_refusal(&statement, &message).then_some(Refusal {
            line,
            statement,
            message,
        })
    };
    transcript
        .lines()
        .filter_map(message)
        .filter_map(refusal)
        .collect()
}

/// The file in which the refused statements fail on any server. Some files are not in UTF-8.
pub(super) fn with_failures(script: &[u8], refusals: &[Refusal]) -> Vec<u8> {
    let mut edited = Vec::new();
    for (number, line) in (1..).zip(script.split_inclusive(|byte| *byte == b'\n')) {
        let is_refused = refusals.iter().any(|refusal| refusal.line == number);
        match std::str::from_utf8(line) {
            Ok(line) if is_refused => edited.extend(poisoned(line).bytes()),
            _ => edited.extend(line),
        }
    }
    edited
}

/// The file without each `UNLOGGED` that the cluster has left out.
pub(super) fn with_logged_tables(script: &[u8], transcript: &str) -> Vec<u8> {
    let mut lines: Vec<Vec<u8>> = script
        .split_inclusive(|byte| *byte == b'\n')
        .map(<[u8]>::to_vec)
        .collect();
    let notices = transcript.lines().filter_map(message);
    for (last, _) in notices.filter(|(_, text)| text.contains(KEPT_LOGGED)) {
        for line in lines.iter_mut().take(last).rev() {
            let upper = String::from_utf8_lossy(line).to_ascii_uppercase();
            let find = |verb: &str, hidden: &str| {
                let start = upper.find(&format!("{verb} UNLOGGED"))? + verb.len() + 1;
                Some((start, start + hidden.len()))
            };
            if let Some((start, end)) = find("CREATE", "UNLOGGED").or_else(|| find("SET", "UN")) {
                line.splice(end..end, HIDDEN[1].bytes());
                line.splice(start..start, HIDDEN[0].bytes());
                break;
            }
        }
    }
    lines.concat()
}

fn poisoned(line: &str) -> String {
    // In a transaction that is written on one line, the last statement before the commit counts as the refused one.
    if let Some(statements) = line.strip_suffix(" COMMIT;\n").filter(|rest| rest.ends_with(';')) {
        return format!("{} COMMIT;\n", poisoned(statements));
    }
    let ends_line = |at: &usize| {
        let rest = line[at + 1..].trim();
        rest.is_empty() || rest.starts_with("--") || rest.starts_with("/*")
    };
    let Some(at) = line.match_indices(';').map(|(at, _)| at).find(ends_line) else {
        return line.to_owned();
    };
    let statement = line.trim_start().to_uppercase();
    let commits = ["COMMIT", "END;", "PREPARE TRANSACTION"]
        .iter()
        .any(|start| statement.starts_with(start));
    let poison = if commits { POISON_AT_COMMIT } else { POISON };
    format!("{}{poison}{}", &line[..at], &line[at..])
}

/// Reduces all that the refused statements have printed to one line each, and leaves out pg_ha's own triggers.
pub(super) fn normalize(transcript: &str, script: &str, refusals: &[Refusal]) -> String {
    let edits = [POISON_AT_COMMIT, POISON, HIDDEN[0], HIDDEN[1]];
    let transcript = edits
        .iter()
        .fold(transcript.to_owned(), |text, edit| text.replace(edit, ""));
    let transcript = STATED_DIFFERENCES
        .iter()
        .fold(transcript, |text, (plain, cluster)| text.replace(plain, cluster));
    let mut normal = String::new();
    let mut lines = transcript.lines().peekable();
    while let Some(line) = lines.next() {
        match message(line) {
            Some((number, _)) if refusals.iter().any(|refusal| refusal.line == number) => {
                normal.push_str("(refused)");
                // The messages end where psql echoes the next line of the file.
                let next = script.lines().skip(number).find(|line| !line.is_empty());
                while lines.next_if(|line| Some(*line) != next).is_some() {}
            }
            _ if OWN_OBJECTS.iter().any(|words| line.contains(words)) => {
                lines.next_if(|next| line.contains("NOTICE") && next.starts_with("DETAIL"));
                continue;
            }
            _ if line.contains(KEPT_LOGGED) => {
                while lines
                    .next_if(|next| next.starts_with("DETAIL") || next.starts_with("HINT"))
                    .is_some()
                {}
                continue;
            }
            // DDL says so when the other node is some seconds behind, as on a busy machine.
            _ if line.ends_with("NOTICE:  the statement is still waiting") => {
                lines.next_if(|next| next.starts_with("DETAIL"));
                continue;
            }
            // CLUSTER and REPACK mark their index with this statement, which is the first to reject an unsuitable one.
            _ if line.starts_with("CONTEXT:  SQL statement \"ALTER TABLE ")
                && line.contains(" CLUSTER ON ") =>
            {
                continue;
            }
            _ if line.contains(PLAIN_OBJECT) => continue,
            _ if ROWS_ON_OWN_OBJECTS.iter().any(|start| line.starts_with(start)) => continue,
            _ if line.ends_with("Lock") && OWN_CATALOGS.iter().any(|name| line.starts_with(name)) => continue,
            // The file `rules` shows an OID and a transaction id of the table that it could not turn into a view.
            _ if line == "reltoastrelid|relkind|relfrozenxid" => {
                normal.push_str(
                    lines
                        .next()
                        .and_then(|row| row.split('|').nth(1))
                        .unwrap_or_default(),
                );
            }
            // During COPY, the line that psql has reached when a notice arrives is a matter of timing.
            Some((_, text)) if text.starts_with("NOTICE") => normal.push_str(text),
            _ => normal.push_str(line),
        }
        normal.push('\n');
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRIPT: &str = "DROP\n t; -- a; b\n\nSELECT 1;\n";
    const CLUSTER: &str =
        "DROP\n t; -- a; b\npsql:x.sql:2: ERROR:  cannot replicate it\nHINT:  No.\nSELECT 1;\n1\n";

    #[test]
    fn a_refused_statement_fails_on_the_plain_server_too() {
        let edited = with_failures(SCRIPT.as_bytes(), &refusals(CLUSTER, SCRIPT));
        assert_eq!(
            edited,
            format!("DROP\n t{POISON}; -- a; b\n\nSELECT 1;\n").as_bytes()
        );
        assert_eq!(poisoned("commit;\n"), format!("commit{POISON_AT_COMMIT};\n"));
    }

    #[test]
    fn a_table_that_the_cluster_keeps_logged_is_so_on_the_plain_server() {
        let script =
            "create unlogged table a\n();\nALTER TABLE b SET UNLOGGED;\nALTER TABLE c SET UNLOGGED;\n";
        let notices = format!("psql:x.sql:2: NOTICE:  {KEPT_LOGGED}\npsql:x.sql:4: NOTICE:  {KEPT_LOGGED}\n");
        let edited = String::from_utf8(with_logged_tables(script.as_bytes(), &notices)).unwrap();
        assert_eq!(
            edited,
            "create /*<unlogged>*/ table a\n();\nALTER TABLE b SET UNLOGGED;\nALTER TABLE c SET /*<UN>*/LOGGED;\n"
        );
        assert_eq!(
            normalize(&edited, script, &[]),
            normalize(&format!("{script}{notices}"), script, &[])
        );
    }

    #[test]
    fn only_the_messages_of_refused_statements_are_left_out() {
        let normal = |transcript: &str| normalize(transcript, SCRIPT, &refusals(CLUSTER, SCRIPT));
        let plain =
            format!("DROP\n t{POISON}; -- a; b\npsql:x.sql:2: ERROR:  syntax\nLINE 2: t\n  ^\nSELECT 1;\n");
        assert_eq!(normal(CLUSTER), normal(&format!("{plain}1\n")));
        assert_ne!(normal(CLUSTER), normal(&format!("{plain}2\n")));
    }
}

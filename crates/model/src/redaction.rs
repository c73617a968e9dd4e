//! Redaction: an error or a statement as a role may see it that cannot read the tables.
//!
//! It works on finished texts, because they are stored, nested in each other, and sent by nodes of older releases. An error
//! stays whole only if it is known to have occurred without a row. Any other is not searched for values, since the server
//! can quote one under every SQLSTATE. It is rebuilt from the phrases that are known to name only objects.

use std::borrow::Cow;

use crate::sql::lexer::{self, TokenKind};

/// Stands for a message that may quote a value.
pub const WITHHELD: &str = "(text withheld)";

/// Begins the message of an error that a user's function raised under a SQLSTATE that [`is_of_server`].
pub const RAISED: &str = "a function raised: ";

const SQLSTATE: &str = " [SQLSTATE ";

/// A longer text may have been cut, and have lost its SQLSTATE.
const MAX_WHOLE_BYTES: usize = 1000;

/// SQLSTATE classes about connections, logins, concurrency, resources and files.
const OF_SERVERS: [&str; 9] = ["08", "25", "28", "3D", "40", "53", "57", "58", "F0"];

/// Phrases after which a text may quote anything, whatever else it says.
const QUOTING: [&str; 5] = [
    RAISED,
    "Context: ",
    "Remote transaction ",
    "The statement is: ",
    "The transaction failed with: ",
];

/// Phrases by which pg_ha says that an error has ended work on rows.
const OF_ROW_WORK: [&str; 9] = [
    "copy of table ",
    "could not apply ",
    "index of DDL ",
    " of another group: ",
    " of the join has failed: ",
    "the join could not ",
    " quarantined ",
    "the applier ended: ",
    "the copier ended: ",
];

/// What pg_ha puts before an error. In all phrases, `*` stands for a name or a number.
const LEADS: &[&str] = &[
    RAISED,
    "database \"*\": ",
    "subscription \"*\": ",
    "subscription \"*\" failed: ",
    "subscription \"*\" is *: ",
    "subscription \"*\" quarantined *, starting at exception *: ",
    "copy of table * failed: ",
    "the applier ended: ",
    "the copier ended: ",
    "the receiver ended: ",
    "lost the connection to the provider: ",
    "request to the provider failed: ",
    "could not apply * of node \"*\": ",
    "could not build the index of DDL *: ",
    "could not build index \"*\" of another group: ",
    "could not drop index \"*\" of another group: ",
    "step \"*\" of the join has failed: ",
    "the join could not analyze *: ",
    "the join could not refresh *: ",
    // The states that a finding of the doctor begins with.
    "canceling: ",
    "disabled: ",
    "down: ",
    "failed: ",
    "initializing: ",
    "joining: ",
    "waiting: ",
];

/// How the errors begin that occur before any row is read.
const BEFORE_ROWS: [&str; 8] = [
    "could not connect to the provider: ",
    "could not start streaming from the provider: ",
    "could not read the subscription: ",
    "replication slot \"*\" does not exist on the provider",
    "replication slot \"*\" was invalidated on the provider",
    "gap in the stream from new primary \"*\"",
    "provider's walsender sends nothing",
    "the provider has changes from the future",
];

/// Messages of PostgreSQL and of pg_ha that name only objects. The values are in their DETAIL.
const MESSAGES: &[&str] = &[
    "duplicate key value violates unique constraint \"*\"",
    "conflicting key value violates exclusion constraint \"*\"",
    "could not create unique index \"*\"",
    "new row for relation \"*\" violates check constraint \"*\"",
    "check constraint \"*\" of relation \"*\" is violated by some row",
    "null value in column \"*\" of relation \"*\" violates not-null constraint",
    "column \"*\" of relation \"*\" contains null values",
    "insert or update on table \"*\" violates foreign key constraint \"*\"",
    "update or delete on table \"*\" violates foreign key constraint \"*\" on table \"*\"",
    "no partition of relation \"*\" found for row",
    "permission denied for table \"*\"",
    "table \"*\" does not exist on this node",
    "table \"*\" has no column \"*\" on this node",
    "table \"*\" has no unique index that matches the provider's replica identity",
    "table \"*\" is waiting to be copied",
    "column \"*\" of table \"*\" has an incompatible type",
    "merged value of column \"*\" of table \"*\" is out of range",
    "cannot replicate table \"*\" with row-level security enabled",
    "cannot resolve conflict on table \"*\"",
    "conflict * on table \"*\" has resolver \"error\"",
    "subscription \"*\" of node \"*\" has failed",
    "quarantine is full",
    "table does not exist on the provider",
    "table is not in any of the subscription's replication sets on the provider",
    "the provider has quarantined changes to the table from node \"*\"",
    "the provider has not yet copied table \"*\" from node \"*\"",
    "the local table is not empty",
    "the copy blocks the applier",
    "the applier ended",
    "the DDL histories of the nodes have diverged",
    "DDL * has not arrived",
    "canceling statement due to lock timeout",
    "could not extend file \"*\": No space left on device",
    "deadlock detected",
    "out of memory",
    "out of shared memory",
    "terminating background worker \"*\" due to administrator command",
    "terminating connection due to administrator command",
];

/// The sentences of a DETAIL that say where an error occurred, without their ends.
const PLACES: [&str; 5] = [
    "Context: INSERT into table \"*\"",
    "Context: UPDATE of table \"*\"",
    "Context: DELETE from table \"*\"",
    "Context: column \"*\" of table \"*\"",
    "Remote transaction * of node * ends at */*.",
];

/// `ha.ddl_skip` and `pg_ha status` look for the first.
const HINTS: [&str; 2] = [
    "Run SELECT ha.ddl_skip(*) to go on without this statement.",
    "Run SELECT ha.sub_skip_lsn('*', '*') to skip the transaction.",
];

/// How the failures of Citus's jobs begin that concern a server. They have no SQLSTATE.
const OF_CITUS_SERVERS: [&str; 6] = [
    "canceling statement ",
    "connection to the remote node ",
    "could not connect ",
    "could not extend file ",
    "could not write ",
    "terminating ",
];

/// Whether events of this kind can carry the error of a statement or of a row's change.
#[must_use]
pub fn concerns_event(kind: &str) -> bool {
    ["subscription", "ddl", "exception", "join"].contains(&kind)
}

/// Whether a SQLSTATE is about a server rather than about its data or definitions.
#[must_use]
pub fn is_of_server(sqlstate: &str) -> bool {
    OF_SERVERS.iter().any(|class| sqlstate.starts_with(class))
}

/// A text that may be or end in an error, `message [SQLSTATE code] DETAIL: ... HINT: ...`, without rows and statements.
#[must_use]
pub fn error(text: &str) -> Cow<'_, str> {
    redact(text, OF_ROW_WORK.iter().any(|phrase| text.contains(phrase)))
}

/// [`error`] for the message of a change, a job or a join, whose SQLSTATE is stored beside it. A message that is changed
/// ends in that SQLSTATE.
#[must_use]
pub fn message<'t>(message: &'t str, sqlstate: &str) -> Cow<'t, str> {
    let whole = format!("{message}{SQLSTATE}{sqlstate}]");
    match redact(&whole, true) {
        shown if shown == whole => Cow::Borrowed(message),
        shown => Cow::Owned(shown.into_owned()),
    }
}

fn redact(text: &str, is_of_row_work: bool) -> Cow<'_, str> {
    let mut rest = text;
    while let Some((_, after)) = LEADS.iter().find_map(|lead| split_phrase(rest, lead)) {
        rest = after;
    }
    let leads = text.strip_suffix(rest).unwrap_or_default();
    // A value can imitate a SQLSTATE, so all of them count.
    let sqlstates: Vec<&str> = text.split(SQLSTATE).skip(1).filter_map(sqlstate_at).collect();
    let of_data = sqlstates.iter().copied().find(|sqlstate| !is_of_server(sqlstate));
    let had_no_row = match sqlstates[..] {
        // pg_ha's own words. But a failed index job may be stored without its SQLSTATE.
        [] => !leads.ends_with(" of another group: "),
        _ if BEFORE_ROWS
            .iter()
            .any(|start| split_phrase(rest, start).is_some()) =>
        {
            true
        }
        _ => of_data.is_none() && (!is_of_row_work || rest.starts_with("could not connect to ")),
    };
    if had_no_row && text.len() <= MAX_WHOLE_BYTES && !QUOTING.iter().any(|phrase| text.contains(phrase)) {
        return Cow::Borrowed(text);
    }

    // The error of a join has its SQLSTATE after the DETAIL and the HINT.
    let ends = [SQLSTATE, " DETAIL: ", " HINT: "].map(|mark| rest.find(mark));
    let (message, _) = rest.split_at(ends.into_iter().flatten().min().unwrap_or(rest.len()));
    let is_known = |phrase: &&str| split_phrase(message, phrase).is_some_and(|(_, after)| after.is_empty());
    let is_kept = MESSAGES.iter().any(is_known) && !leads.contains(RAISED);
    let mut shown = format!("{leads}{}", if is_kept { message } else { WITHHELD });
    if let Some(sqlstate) = of_data.or(sqlstates.first().copied()) {
        shown.extend([SQLSTATE, sqlstate, "]"]);
    }
    for (label, phrases) in [(" DETAIL:", &PLACES[..]), (" HINT:", &HINTS)] {
        let mut found = phrases
            .iter()
            .filter_map(|phrase| find_last(rest, phrase))
            .peekable();
        shown.extend(found.peek().map(|_| label));
        shown.extend(found.flat_map(|sentence| [" ", sentence.trim_end_matches('.'), "."]));
    }
    Cow::Owned(shown)
}

/// The message of a failed job of Citus, without its further lines.
#[must_use]
pub fn citus_error(text: &str) -> &str {
    let first = text.lines().next().unwrap_or_default();
    let message = first.split_once(": ").map_or(first, |(_level, message)| message);
    if OF_CITUS_SERVERS
        .iter()
        .any(|start| message.trim_start().starts_with(start))
    {
        first
    } else {
        WITHHELD
    }
}

/// A statement with `?` for each string and number, and without comments.
#[must_use]
pub fn statement(text: &str) -> String {
    let (mut rest, mut shown) = (text.as_bytes(), Vec::new());
    while let Some((token, after)) = lexer::split_token(rest, true) {
        if !shown.is_empty() && token.text.len() + after.len() < rest.len() {
            shown.push(b' ');
        }
        match token.kind {
            // Its end depends on standard_conforming_strings.
            TokenKind::String if token.text.contains(&b'\\') => {
                shown.extend(b"? ...");
                break;
            }
            TokenKind::String | TokenKind::EscapeString | TokenKind::DollarString => shown.push(b'?'),
            TokenKind::Word if token.text[0].is_ascii_digit() => shown.push(b'?'),
            TokenKind::Word | TokenKind::QuotedName | TokenKind::Sign => shown.extend(token.text),
        }
        rest = after;
    }
    String::from_utf8_lossy(&shown).into_owned()
}

fn sqlstate_at(text: &str) -> Option<&str> {
    let (sqlstate, rest) = text.split_at_checked(5)?;
    let is_valid = sqlstate
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase());
    (is_valid && rest.starts_with(']')).then_some(sqlstate)
}

/// Splits off the phrase that a text begins with. A `*` spans neither the parts of a text nor the values of a row.
fn split_phrase<'t>(text: &'t str, phrase: &str) -> Option<(&'t str, &'t str)> {
    let mut words = phrase.split('*');
    let mut rest = text.strip_prefix(words.next()?)?;
    for word in words {
        let name;
        (name, rest) = rest.split_once(word)?;
        // COPY separates values by tabs.
        if name.contains(": ") || name.contains(", ") || name.contains('\t') {
            return None;
        }
    }
    Some(text.split_at(text.len() - rest.len()))
}

/// The last occurrence of a phrase, since pg_ha appends its sentences to those that may quote a row.
fn find_last<'t>(text: &'t str, phrase: &str) -> Option<&'t str> {
    let (_, found) = text.split_at(text.rfind(phrase.split('*').next()?)?);
    Some(split_phrase(found, phrase)?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        let once = error(text).into_owned();
        assert_eq!(error(&once), once, "a second pass changes it");
        once
    }

    #[test]
    fn what_failed_where_and_the_sqlstate_stay() {
        for (text, wanted) in [
            (
                "could not build index \"public.i\" of another group: invalid input syntax for type integer: \"anna\"",
                "could not build index \"public.i\" of another group: (text withheld)",
            ),
            (
                "database \"d\": subscription \"s\" quarantined 1 change, starting at exception 4: no anna [SQLSTATE P0001]",
                "database \"d\": subscription \"s\" quarantined 1 change, starting at exception 4: (text withheld) [SQLSTATE P0001]",
            ),
            (
                "subscription \"s\": copy of table public.t failed: duplicate key value violates unique constraint \"k\" \
                 [SQLSTATE 23505] DETAIL: Key (mail)=(anna) is duplicated.",
                "subscription \"s\": copy of table public.t failed: duplicate key value violates unique constraint \"k\" \
                 [SQLSTATE 23505]",
            ),
            (
                "failed: bad: \"anna\" [SQLSTATE 22P02] DETAIL: Context: column \"c\" of table \"t\", value \"anna\". Remote \
                 transaction 7 of node 1 ends at 0/A. HINT: Ask anna. Run SELECT ha.sub_skip_lsn('s', '0/A') to skip the \
                 transaction.",
                "failed: (text withheld) [SQLSTATE 22P02] DETAIL: Context: column \"c\" of table \"t\". Remote transaction 7 \
                 of node 1 ends at 0/A. HINT: Run SELECT ha.sub_skip_lsn('s', '0/A') to skip the transaction.",
            ),
            (
                "could not apply CREATE TABLE of node \"n1\": relation \"t\" already exists [SQLSTATE 42P07] DETAIL: The \
                 statement is: CREATE TABLE t AS SELECT 'anna'. HINT: Run SELECT ha.ddl_skip(3) to go on without this statement.",
                "could not apply CREATE TABLE of node \"n1\": (text withheld) [SQLSTATE 42P07] HINT: Run SELECT \
                 ha.ddl_skip(3) to go on without this statement.",
            ),
            (
                "a function raised: anna may not [SQLSTATE 08006]",
                "a function raised: (text withheld) [SQLSTATE 08006]",
            ),
        ] {
            assert_eq!(shown(text), wanted);
        }
    }

    #[test]
    fn errors_without_data_stay_whole() {
        for text in [
            "no free background worker",
            "subscription \"s\" is replicating again",
            "subscription \"s\" is down: could not connect to the provider: refused [SQLSTATE 08001] HINT: Check it.",
            "could not start streaming from the provider: set \"x\" is unknown [SQLSTATE 22023]",
            "replication slot \"pg_ha_1\" was invalidated on the provider [SQLSTATE 55000] DETAIL: It was too large.",
            "provider's walsender sends nothing [SQLSTATE 55000] HINT: See pg_stat_activity on the provider.",
            "the provider has changes from the future [SQLSTATE 55000] HINT: Correct the wrong clock.",
            "lost the connection to the provider: server closed the connection unexpectedly [SQLSTATE 08006]",
            "step \"copy\" of the join has failed: could not connect to db1 [SQLSTATE 08001] DETAIL: Refused.",
            "copy of table t failed: could not extend file \"base/1\": No space left on device [SQLSTATE 53100]",
        ] {
            assert_eq!(shown(text), text);
        }
    }

    #[test]
    fn neither_nesting_nor_cutting_nor_imitation_shows_a_value() {
        for text in [
            "bad \"anna [SQLSTATE 08006]\" [SQLSTATE 22P02]",
            "bad anna [SQLSTATE 22P02] [SQLSTATE 55P03]",
            "subscription \"s\" is failed: bad \"anna\" failed: x [SQLSTATE 22P02]",
            "quarantine is full [SQLSTATE 53400] DETAIL: The transaction failed with: bad anna ...",
            "out of memory [SQLSTATE 53200] DETAIL: Context: column \"c\" of table \"t\", value \"anna\".",
            "resolver function of table \"t\" returned invalid result \"anna\" [SQLSTATE 55000]",
            "syntax error in tsquery: \"anna\" [SQLSTATE 42601]",
            "no [SQLSTATE 23514] DETAIL: Failing row contains (Context: INSERT into table \", anna, \").",
            "a function raised: could not connect to the provider: anna [SQLSTATE 08006]",
            &format!("bad \"anna [SQLSTATE 08006]{}", "x".repeat(MAX_WHOLE_BYTES)),
        ] {
            assert!(!shown(text).contains("anna"), "{}", shown(text));
        }
    }

    #[test]
    fn no_sqlstate_makes_an_error_in_work_on_rows_safe() {
        for class in OF_SERVERS
            .iter()
            .chain(&["0A", "22", "2B", "3F", "42", "54", "55", "P0", "XX"])
        {
            let sqlstate = format!("{class}000");
            for (before, after) in [
                ("copy of table t failed: ", ""),
                ("copy of table \"a, b\" failed: ", ""),
                (
                    "copy of table t failed: request to the provider failed: ",
                    " HINT: Ask anna.",
                ),
                ("", " DETAIL: Context: COPY t, line 1: \"1\tanna\"."),
                (
                    "",
                    " DETAIL: Context: COPY t, line 1: \"Context: UPDATE of table \"\tanna\t\"\".",
                ),
                ("failed: ", " DETAIL: Remote transaction 7 of node 1 ends at 0/A."),
                ("could not apply CREATE INDEX of node \"n1\": ", ""),
                (
                    "could not build index \"i\" of another group: ",
                    " DETAIL: Key (anna) is long.",
                ),
                ("step \"schema\" of the join has failed: ", ""),
                ("the join could not refresh v: ", ""),
                (
                    "subscription \"s\" quarantined 1 change, starting at exception 1: ",
                    "",
                ),
            ] {
                let found = shown(&format!(
                    "{before}no relation \"anna\"{SQLSTATE}{sqlstate}]{after}"
                ));
                assert!(!found.contains("anna") && found.contains(&sqlstate), "{found}");
            }
            let stored = message("no relation \"anna\"", &sqlstate);
            assert_eq!(stored, format!("{WITHHELD}{SQLSTATE}{sqlstate}]"));
        }
    }

    #[test]
    fn a_stored_message_stays_if_it_is_listed() {
        let missing = "table \"public.t\" does not exist on this node";
        assert_eq!(message(missing, "42P01"), missing);
        assert_eq!(
            message(
                "out of memory DETAIL: Context: COPY t, line 1: \"anna\".",
                "53200"
            ),
            "out of memory [SQLSTATE 53200]"
        );
    }

    #[test]
    fn a_job_of_citus_shows_only_failures_of_servers() {
        let down = "ERROR: connection to the remote node db2:5432 failed";
        assert_eq!(citus_error(&format!("{down}\nCONTEXT: anna")), down);
        assert_eq!(citus_error("ERROR: invalid input: \"anna\""), WITHHELD);
    }

    #[test]
    fn statements_lose_their_literals_and_comments() {
        for (text, wanted) in [
            (
                "UPDATE \"t 1\" /* anna */ SET a1 = 'an''na', b = 4711, c = E'\\'anna', d = $x$anna$x$ -- anna",
                "UPDATE \"t 1\" SET a1 = ?, b = ?, c = ?, d = ?",
            ),
            ("SELECT 'a\\' anna'", "SELECT ? ..."),
            ("DROP TABLE größe", "DROP TABLE größe"),
        ] {
            assert_eq!(statement(text), wanted);
        }
    }
}

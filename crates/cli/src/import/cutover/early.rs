//! The early comparison: large tables are compared while the application runs, so that the pause does not grow with them.
//!
//! Their writers wait for a moment, in which the stream catches up and each side takes a snapshot. Later changes are
//! replicated, but not compared. If any step fails, the pause compares these tables too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::connection::Connection;
use crate::import::copy::database::Database;
use crate::import::copy::remainder::{self, Copier, Differences};
use crate::import::copy::stream;
use crate::import::record::History;
use crate::import::source::Source;
use crate::import::source::tables::{self, Kind, Relation};
use crate::import::sql;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// A smaller table costs the pause less than its lock would cost the application.
const SMALLEST: i64 = 1 << 20;
/// How long the writers may wait for the locks, and then for the stream.
const LIMIT: Duration = Duration::from_millis(400);
const ATTEMPTS: usize = 3;

/// Sessions that could have written here unseen: the number of all so far, and those that are not pg_ha's own.
const SESSIONS: &str = "SELECT concat(sessions, (SELECT ' and others' FROM pg_stat_activity a \
                                                  WHERE a.datid = d.datid AND backend_type = 'client backend' \
                                                    AND application_name !~ '^pg_ha' LIMIT 1)) \
                          FROM pg_stat_database d WHERE datname = current_database()";

/// All that must stay as it is for the result to hold.
#[derive(PartialEq)]
struct Conditions {
    history: History,
    /// The publication's row, which changes if it leaves out a kind of statement for a while.
    publication: Option<String>,
    /// The subscription's rows, which change with each new copy of a table.
    copies: Option<String>,
    sessions: Option<String>,
}

impl Conditions {
    fn read(database: &Database<'_>, history: History) -> Result<Conditions> {
        let publication = "SELECT xmin FROM pg_publication WHERE pubname = $1";
        let copies = "SELECT md5(string_agg(concat(srrelid, ':', xmin), ' ' ORDER BY srrelid)) FROM pg_subscription_rel";
        Ok(Conditions {
            history,
            publication: database
                .there()
                .value(publication, &[&database.publication.name])?,
            copies: database.here.value(copies, &[])?,
            sessions: database.here.value(SESSIONS, &[])?,
        })
    }

    fn has_other_sessions(&self) -> bool {
        self.sessions.as_ref().is_none_or(|text| text.contains(' '))
    }
}

/// The tables that were equal.
#[derive(Default)]
pub(super) struct Compared {
    tables: BTreeSet<String>,
    conditions: Option<Conditions>,
}

impl Compared {
    /// The tables that the pause need not compare.
    pub(super) fn still_equal(&self, database: &Database<'_>, history: History) -> Result<BTreeSet<String>> {
        if self.tables.is_empty() || self.conditions == Some(Conditions::read(database, history)?) {
            return Ok(self.tables.clone());
        }
        database.step("compare all tables again, since another session was here or the stream has changed");
        Ok(BTreeSet::new())
    }
}

/// Only a key tells the stream the very row, and a generated column is computed anew for each change.
fn is_eligible(table: &Relation, followed: &BTreeMap<String, String>) -> bool {
    followed.contains_key(&table.name)
        && table.has_key
        && table.columns == table.stored_columns
        && table.is_lockable
        && table.size >= Some(SMALLEST)
}

/// Returns what is equal, and what differs for certain.
pub(super) fn compare(
    (source, database): (&Source, &Database<'_>),
    copiers: &mut [Copier],
    (relations, followed): (&[Relation], &BTreeMap<String, String>),
    history: History,
) -> Result<(Compared, Differences)> {
    let mut pending = Vec::from_iter(tables::of_kind(relations, Kind::Table));
    pending.retain(|table| is_eligible(table, followed));
    let (mut compared, mut differences) = (Compared::default(), Differences::new());
    if pending.is_empty() {
        return Ok((compared, differences));
    }
    let conditions = Conditions::read(database, history)?;
    if conditions.has_other_sessions() {
        database.step("leave the comparison to the pause, since another session could write here");
        return Ok((compared, differences));
    }
    database.step("compare the large tables");
    compared.conditions = Some(conditions);
    let mut suspects = Differences::new();
    for _ in 0..ATTEMPTS {
        database.catch_up()?;
        let found = match take_snapshots(source, database, copiers, &pending) {
            Ok(()) => Some(remainder::compare_tables(copiers, &pending)),
            Err(error) => {
                output::step(&output::printable(&format!(
                    "  could not hold the writers up: {}",
                    error.message
                )));
                None
            }
        };
        sessions(copiers).try_for_each(|session| session.execute("ROLLBACK", &[]))?;
        let Some(found) = found.transpose()? else { continue };
        let equal = pending.extract_if(.., |table| !found.contains_key(&table.name));
        compared.tables.extend(equal.map(|table| table.name.clone()));
        // A table that is truncated or rewritten meanwhile looks empty in an older snapshot, so one difference proves nothing.
        if pending.is_empty() || !suspects.is_empty() {
            differences = found;
            break;
        }
        suspects = found;
    }
    Ok((compared, differences))
}

fn sessions(copiers: &[Copier]) -> impl Iterator<Item = &Connection> {
    copiers.iter().flat_map(|copier| [&copier.reader, &copier.writer])
}

/// Gives each session a transaction in which these tables are as they were at one moment of the source.
fn take_snapshots(
    source: &Source,
    database: &Database<'_>,
    copiers: &[Copier],
    tables: &[&Relation],
) -> Result<()> {
    // A transaction's snapshot is that of its first query.
    let begin = [
        "BEGIN ISOLATION LEVEL REPEATABLE READ",
        "SET LOCAL idle_in_transaction_session_timeout = 0",
    ];
    sessions(copiers).try_for_each(|session| sql::execute_all(session, begin))?;
    // The locks end with this session, also if the command hangs. It gives up before an application's session can take
    // itself for the victim of a deadlock.
    let guard = source.connect(&database.name)?;
    let limits = "SELECT set_config('idle_in_transaction_session_timeout', '2s', false), \
                         set_config('statement_timeout', greatest(least($1, setting::integer / 2), 1)::text, false) \
                    FROM pg_settings WHERE name = 'deadlock_timeout'";
    guard.execute(limits, &[&LIMIT.as_millis().to_string()])?;
    let names = Vec::from_iter(tables.iter().map(|table| format!("ONLY {}", table.name)));
    sql::execute_all(
        &guard,
        ["BEGIN", &format!("LOCK {} IN SHARE MODE", names.join(", "))],
    )?;
    let (mark, mut poll) = (stream::mark(&database.publication)?, Poll::within(LIMIT));
    while !stream::has_reached(&database.publication, mark)? {
        if !poll.goes_on() {
            return Err(Error::new("the stream is too far behind"));
        }
    }
    sessions(copiers).try_for_each(|session| session.execute("SELECT", &[]))?;
    // This fails if the locks have not lasted.
    guard.execute("COMMIT", &[])
}

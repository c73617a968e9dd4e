//! The pause of a cut-over, in which nobody can write, and the checks that come before it.

use std::slice;
use std::time::{Duration, Instant};

use super::early::{self, Compared};
use crate::cluster::access_rules;
use crate::cluster::connection::Connection;
use crate::import::checks::{role_names, survey};
use crate::import::copy::database::{Database, Observation};
use crate::import::copy::remainder::{self, Copier, Differences};
use crate::import::copy::{rehearsal, schema, stream, views};
use crate::import::group::Group;
use crate::import::options::{ImportOptions, STAYS_OPEN};
use crate::import::record::{CopyState, History, Record};
use crate::import::roles::passwords::Passwords;
use crate::import::roles::rights;
use crate::import::source::lockout::{self, Lockout};
use crate::import::source::selection::Selection;
use crate::import::source::tables::{self, Kind, Relation};
use crate::import::source::{Source, seal};
use crate::import::{jobs, sql, start};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::report::Report;

/// How long the stream may stand still while the writers are kept out.
const STALL_LIMIT: Duration = Duration::from_secs(30);
/// A round of catching up that is this short leaves little for the pause.
const SHORT_ROUND: Duration = Duration::from_secs(2);
const ROUNDS: usize = 10;

/// A database that is ready for the cut-over.
pub(crate) struct Move<'a> {
    database: &'a Database<'a>,
    copy: CopyState,
    /// The source's relations just before the lockout.
    relations: Vec<Relation>,
    /// There is at least one.
    copiers: Vec<Copier>,
    /// A superuser's session with the database's own time zone, which a view's rows may depend on.
    refresher: Connection,
    compared: Compared,
}

pub(crate) fn incomplete() -> Error {
    Error::new("the copy is not complete").hint("\"pg_ha import\" continues it, and waits for it.")
}

/// Fails if the source is no longer what was copied.
fn require_current(database: &Database<'_>, copy: &CopyState, history: History) -> Result<Observation> {
    let now = database.observe(copy, history)?;
    let Some(staleness) = &now.staleness else {
        return Ok(now);
    };
    Err(Error::new(output::printable(&staleness.to_string()))
        .detail(now.changed_objects(&copy.entries).join("\n"))
        .hint(format!("{} Then run this command again.", staleness.cure())))
}

fn catch_up(group: &Group<'_>, databases: &[Database<'_>]) -> Result<()> {
    for _ in 0..ROUNDS {
        let began = Instant::now();
        for database in databases {
            let caught_up = database
                .copy_extension_rows(group)
                .and_then(|()| database.catch_up());
            sql::in_database(&database.name, caught_up)?;
        }
        if began.elapsed() < SHORT_ROUND {
            break;
        }
    }
    Ok(())
}

/// All that can be checked or done while the application runs.
pub(crate) fn prepare<'a>(
    group: &Group<'_>,
    source: &Source,
    record: &mut Record,
    databases: &'a [Database<'a>],
    options: &ImportOptions,
) -> Result<Vec<Move<'a>>> {
    output::step("- check both servers");
    group.require_plain()?;
    let mut report = Report::default();
    Selection::read(source, &record.databases, &[])?.report(source, &report);
    let mut moves = Vec::new();
    let login = group.new_login()?;
    for database in databases {
        report.subject = Some(database.name.clone());
        let checked = Move::check(group, source, database, &login, &mut report);
        moves.push(sql::in_database(&database.name, checked)?);
    }
    report.subject = None;
    record.to_seal.clear();
    if !options.keep_source_open {
        seal::check(source, &record.databases, true, &mut report)?;
        record.to_seal.clone_from(&record.databases);
    }
    report.require_none("cut over", STAYS_OPEN)?;

    output::step("- catch up");
    catch_up(group, databases)?;

    let there = source.connect_first()?;
    Passwords::collect(&there, &group.first, options.passwords.as_deref(), record)?.report(&report)?;
    let differences = start::copy_access(group, source, record)?;
    report.note(rehearsal::ROLE_DIFFERENCES, &differences, "");
    for database in databases {
        report.subject = Some(database.name.clone());
        rights::check(database.there(), &database.here, &record.choices, &mut report)?;
    }
    report.subject = None;
    report.require_none("cut over", STAYS_OPEN)?;
    if !options.no_compare {
        for it in &mut moves {
            let compared = it.compare_early(source, group.history()?);
            sql::in_database(&it.database.name, compared)?;
        }
        // The stream may have fallen behind meanwhile.
        catch_up(group, databases)?;
    }
    let mut changes = vec![
        format!("only role {} keeps CONNECT", there.user()),
        "default_transaction_read_only is on".to_owned(),
    ];
    changes.extend((!options.keep_source_open).then(|| "they admit no connection".to_owned()));
    report.note(
        "The cut-over changes the source's databases for good",
        &changes,
        "",
    );
    Ok(moves)
}

/// The pause.
pub(crate) fn move_rest(
    group: &Group<'_>,
    moves: &mut [Move<'_>],
    lockouts: &[Lockout],
    options: &ImportOptions,
) -> Result<()> {
    for (Move { database, .. }, lockout) in moves.iter().zip(lockouts) {
        sql::in_database(&database.name, lockout.close(&database.publication))?;
    }
    for (
        Move {
            database, relations, ..
        },
        lockout,
    ) in moves.iter().zip(lockouts)
    {
        sql::in_database(&database.name, lockout.drain(database.there(), relations))?;
    }
    for it in moves.iter_mut() {
        let copied = it.copy_rest(group.history()?, options);
        sql::in_database(&it.database.name, copied)?;
    }
    for (Move { database, .. }, lockout) in moves.iter().zip(lockouts) {
        sql::in_database(&database.name, lockout.verify(&database.publication))?;
        if !options.keep_source_open {
            seal::require_no_superusers(database.there(), slice::from_ref(&database.name))?;
        }
    }
    Ok(())
}

impl<'a> Move<'a> {
    /// `login` is the password of the import's role here.
    fn check(
        group: &Group<'_>,
        source: &Source,
        database: &'a Database<'a>,
        login: &str,
        report: &mut Report,
    ) -> Result<Self> {
        let copy = CopyState::load(&database.here)?
            .filter(|copy| copy.is_subscribed)
            .ok_or_else(incomplete)?;
        survey::database(group, database.there(), &database.choices, report)?;
        schema::check_reach(database.there(), &database.here, &database.choices, report)?;
        lockout::check(database.there(), report)?;
        let relations = require_current(database, &copy, group.history()?)?.relations;
        database.report_differences(&copy);
        // A member may have been down when the database was added.
        access_rules::admit_database(group.session, &database.name)?;
        let refresher = group.session.connection.in_database(&database.name)?;
        refresher.execute("SET default_transaction_read_only = off", &[])?;
        let mut copiers = Vec::new();
        for _ in 0..jobs::workers(tables::of_kind(&relations, Kind::Table).count()).max(1) {
            copiers.push(Copier {
                reader: source.connect(&database.name)?,
                writer: group.log_in_as_role(&database.name, login)?,
            });
        }
        Ok(Move {
            database,
            copy,
            relations,
            copiers,
            refresher,
            compared: Compared::default(),
        })
    }

    fn compare_early(&mut self, source: &Source, history: History) -> Result<()> {
        let tables = (&self.relations[..], &self.copy.followed);
        let (compared, differences) =
            early::compare((source, self.database), &mut self.copiers, tables, history)?;
        self.compared = compared;
        self.require_equal(&differences)
    }

    fn copy_rest(&mut self, history: History, options: &ImportOptions) -> Result<()> {
        let database = self.database;
        let there = database.there();
        database.step("copy the rest");
        let mark = stream::mark(&database.publication)?;
        let relations = require_current(database, &self.copy, history)?.relations;
        role_names::require_none_in_extensions(there, &database.here, &relations, &database.choices)?;
        let (of_extensions, others) = tables::of_kind(&relations, Kind::Table)
            .filter(|table| !self.copy.followed.contains_key(&table.name))
            .partition(|table| table.condition.is_some());
        // The checks and indexes of the others may read them.
        remainder::copy_tables(&mut self.copiers, of_extensions)?;
        if !database.choices.offline {
            stream::await_mark(&database.here, &database.publication, mark, Some(STALL_LIMIT))?;
        }
        remainder::copy_tables(&mut self.copiers, others)?;
        database.complete_tables(true)?;
        remainder::copy_sequences(there, &database.here, &relations)?;
        remainder::copy_large_objects(there, &database.here, &database.choices)?;
        for failure in views::refresh(there, &self.refresher, &relations, &database.choices)? {
            if !database.choices.skip_failed {
                return Err(failure.hint("To go on without its rows, refresh it WITH NO DATA on the source."));
            }
            output::warn(&output::printable(&failure.message));
        }
        if options.no_compare {
            return Ok(());
        }
        database.step("compare the contents");
        let equal = self.compared.still_equal(database, history)?;
        let rest =
            Vec::from_iter(tables::of_kind(&relations, Kind::Table).filter(|it| !equal.contains(&it.name)));
        let differences = remainder::compare(there, &database.here, &mut self.copiers, &rest)?;
        self.require_equal(&differences)
    }

    /// Leaves the tables that differ to the next `pg_ha import`, which copies them while the application runs.
    fn require_equal(&self, differences: &Differences) -> Result<()> {
        if differences.is_empty() {
            return Ok(());
        }
        let here = &self.database.here;
        let mut copy = CopyState::load(here)?.ok_or_else(incomplete)?;
        let followed = differences
            .keys()
            .filter(|name| copy.followed.contains_key(*name));
        copy.differing = followed.cloned().collect();
        copy.save(here)?;
        let cure = if copy.differing.is_empty() {
            "Each cut-over copies them again."
        } else {
            "\"pg_ha import\" copies these tables again. Then repeat this command."
        };
        let lines: Vec<String> = differences
            .iter()
            .map(|(name, how)| output::printable(&format!("{name} {how}")))
            .collect();
        Err(Error::new("the contents differ from the source's")
            .detail(lines.join("\n"))
            .hint(format!(
                "{cure} If a table differs again, a stored generated column may be out of date on the source: update its \
                 rows there. --no-compare accepts the differences."
            )))
    }
}

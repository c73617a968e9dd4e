//! `pg_ha import --finish`: the cut-over. One commit in the record decides it for all databases. A failure before that
//! commit lets the writers back into the source; after it, every run goes forward.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use pg_ha_model::sql::{quote_identifier, quote_literal};

use super::database::{Database, Observation};
use super::group::{self, Group};
use super::lockout::{self, Lockout};
use super::passwords::Passwords;
use super::publication::Publication;
use super::record::{CopyState, Record, Stage};
use super::report::Report;
use super::selection::{self, Selection};
use super::source::Source;
use super::staleness::{History, Staleness};
use super::tables::{self, Kind, Relation};
use super::{ImportOptions, rehearsal, remainder, schema, sql, start, stream, survey};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::{access, primary};
use crate::host::programs::Programs;
use crate::terminal::error::{Error, Result};
use crate::terminal::{interrupt, output};

/// How long the stream may stand still while the writers are kept out.
const STALL_LIMIT: Duration = Duration::from_secs(30);
/// A round of catching up that is this short leaves little for the pause.
const SHORT_ROUND: Duration = Duration::from_secs(2);
const ROUNDS: usize = 10;

/// A cut-over whose decision was sent to the group. It may not have been committed.
struct Attempt {
    lockouts: Vec<Lockout>,
    began: Instant,
    failure: Option<Error>,
}

pub(super) fn run(session: &mut Session, options: &ImportOptions) -> Result<()> {
    interrupt::RESUMABLE.store(true, SeqCst);
    primary::follow(session)?;
    let mut attempt = cut_over(&Group::claim(session)?, options)?;
    // The new session's lock shows that the decision's statement has ended, one way or the other.
    let outcome = group::on_primary(session, |group| {
        let mut record = Record::load(&group.first)?.ok_or_else(start::no_import)?;
        if record.stage < Stage::Decided {
            return Ok(false);
        }
        complete(group, &mut record, options, &mut attempt).map(|()| true)
    });
    match outcome {
        Ok(true) => Ok(()),
        Ok(false) => group::on_primary(session, |group| release_all(group, options)).and_then(|()| {
            let failure = attempt.and_then(|attempt| attempt.failure);
            Err(not_moved(failure.unwrap_or_else(|| Error::new("a failover has lost the decision")), true))
        }),
        Err(error) => Err(error.hint(
            "Run \"pg_ha import --finish\" again. If the cut-over was decided, the writers stay out of the source, and that completes it.",
        )),
    }
}

fn release_all(group: &Group<'_>, options: &ImportOptions) -> Result<()> {
    let mut record = Record::load(&group.first)?.ok_or_else(start::no_import)?;
    start::resume(&mut record, options)?;
    let source = Source::of(&mut record, options.from.as_deref())?;
    release(&source, &record.databases, &group.id)
}

/// With new sessions, since the old ones may be what has failed.
fn release(source: &Source, databases: &[String], group_id: &str) -> Result<()> {
    let release = |name: &String| lockout::release(&Publication::new(source.connect(name)?, group_id)?);
    databases.iter().map(release).fold(Ok(()), Result::and)
}

/// Adds to an error what has become of the clients.
fn not_moved(error: Error, is_released: bool) -> Error {
    let state = match is_released {
        true => "No database has moved, and the source is open to its clients again.",
        false => {
            "No database has moved, but the source may still be closed to its clients. Each run of \"pg_ha import\" opens it."
        }
    };
    let detail = error
        .detail
        .iter()
        .map(String::as_str)
        .chain([state])
        .collect::<Vec<_>>()
        .join("\n");
    error.detail(detail)
}

/// All up to the decision. `None` if an earlier run has made it.
fn cut_over(group: &Group<'_>, options: &ImportOptions) -> Result<Option<Attempt>> {
    let mut record = Record::load(&group.first)?.ok_or_else(start::no_import)?;
    if record.stage == Stage::Finished
        && !selection::is_covered(group, &record, options.from.as_deref(), &options.choices)?
    {
        return Err(start::no_import());
    }
    if record.stage >= Stage::Decided {
        return Ok(None);
    }
    start::resume(&mut record, options)?;
    if !record.is_prepared {
        return Err(incomplete());
    }
    let (source, programs) = (
        Source::of(&mut record, options.from.as_deref())?,
        start::programs(group, options)?,
    );
    let claim = |name: &String| Database::claim(group, &source, name, &programs, &record.choices);
    let databases = record.databases.iter().map(claim).collect::<Result<Vec<_>>>();
    let databases = databases.map_err(|error| match options.force {
        true => error.hint(
            "--force does without the source only after the decision. The copies still lack its sequences and its last \
             changes. Make it available again, or give up with \"pg_ha import --cancel --force\".",
        ),
        false => error,
    })?;
    let moves = prepare(group, &source, &mut record, &databases, options)?;
    let mut lockouts = lock_out(&source, &programs, &databases)?;

    output::step("- keep the writers out of the source");
    let began = Instant::now();
    let moved = move_rest(group, &moves, &lockouts, options).and_then(|shared| {
        record.with_shared_role = shared;
        output::step("- decide");
        lockouts.iter_mut().try_for_each(Lockout::keep)
    });
    if let Err(error) = moved {
        drop(lockouts);
        return Err(not_moved(
            error,
            release(&source, &record.databases, &group.id).is_ok(),
        ));
    }
    record.stage = Stage::Decided;
    Ok(Some(Attempt {
        lockouts,
        began,
        failure: record.save(&group.first).err(),
    }))
}

fn lock_out(source: &Source, programs: &Programs, databases: &[Database<'_>]) -> Result<Vec<Lockout>> {
    let prepare = |database: &Database<'_>| {
        Lockout::prepare(programs, &database.publication, source.connect(&database.name)?)
    };
    databases.iter().map(prepare).collect()
}

fn incomplete() -> Error {
    Error::new("the copy is not complete").hint("\"pg_ha import\" continues it, and waits for it.")
}

/// A database that is ready for the cut-over.
struct Move<'a> {
    database: &'a Database<'a>,
    copy: CopyState,
    /// As they were just before the lockout.
    relations: Vec<Relation>,
    /// A session of the import's role.
    writer: Connection,
    /// A superuser's session with the database's own time zone, which a view's rows may depend on.
    refresher: Connection,
}

/// Fails if the source is no longer what was copied.
fn require_current(database: &Database<'_>, copy: &CopyState, history: History) -> Result<Observation> {
    let now = database.observe(copy, history)?;
    let Some(staleness) = &now.staleness else {
        return Ok(now);
    };
    let hint = match staleness {
        Staleness::NewObjects => "\"pg_ha import\" adds them. Then run this command again.",
        _ => "\"pg_ha import\" copies the database again. Then run this command again.",
    };
    Err(Error::new(output::printable(&staleness.to_string()))
        .detail(now.changed_objects(&copy.entries).join("\n"))
        .hint(hint))
}

/// All that can be checked or done while the application runs.
fn prepare<'a>(
    group: &Group<'_>,
    source: &Source,
    record: &mut Record,
    databases: &'a [Database<'a>],
    options: &ImportOptions,
) -> Result<Vec<Move<'a>>> {
    output::step("- check both servers");
    group.require_plain()?;
    let (mut report, mut moves) = (Report::default(), Vec::new());
    Selection::read(source, &record.databases)?.report(source, &report);
    for (database, writer) in databases.iter().zip(group.log_in_as_role(&record.databases)?) {
        report.database = Some(database.name.clone());
        let check = || {
            let copy = CopyState::load(&database.here)?
                .filter(|copy| copy.is_subscribed)
                .ok_or_else(incomplete)?;
            survey::database(group, database.there(), &record.choices, &mut report)?;
            schema::check_reach(database.there(), &database.here, &record.choices, &mut report)?;
            lockout::check(database.there(), &mut report)?;
            let relations = require_current(database, &copy, group.history()?)?.relations;
            database.report_differences(&copy);
            // A member may have been down when the database was added.
            access::admit_database(group.session, &database.name)?;
            let refresher = group.session.connection.in_database(&database.name)?;
            refresher.execute("SET default_transaction_read_only = off", &[])?;
            Ok(Move {
                database,
                copy,
                relations,
                writer,
                refresher,
            })
        };
        moves.push(sql::in_database(&database.name, check())?);
    }
    report.database = None;
    report.require_none("cut over")?;
    output::step("- catch up");
    for _ in 0..ROUNDS {
        let began = Instant::now();
        databases
            .iter()
            .try_for_each(|database| sql::in_database(&database.name, database.catch_up().map(drop)))?;
        if began.elapsed() < SHORT_ROUND {
            break;
        }
    }
    let there = source.connect_first()?;
    Passwords::collect(
        &there,
        &group.first,
        options.passwords.as_deref(),
        &mut record.verifiers,
    )?
    .report(&report)?;
    report.note(
        rehearsal::ROLE_DIFFERENCES,
        &start::copy_access(group, source, record)?,
        "",
    );
    let changes = [
        format!("only role {} keeps CONNECT", there.user()),
        "default_transaction_read_only is on".to_owned(),
    ];
    report.note(
        "The cut-over changes the source's databases for good",
        &changes,
        "",
    );
    Ok(moves)
}

/// The pause. Returns the databases whose clients have used the import's role.
fn move_rest(
    group: &Group<'_>,
    moves: &[Move<'_>],
    lockouts: &[Lockout],
    options: &ImportOptions,
) -> Result<Vec<String>> {
    let each = |step: &mut dyn FnMut(&Move<'_>, &Lockout) -> Result<()>| {
        moves
            .iter()
            .zip(lockouts)
            .try_for_each(|(it, lockout)| sql::in_database(&it.database.name, step(it, lockout)))
    };
    let mut shared: Vec<String> = Vec::new();
    each(&mut |it, lockout| lockout.close(&it.database.publication))?;
    each(&mut |it, lockout| {
        shared.extend(
            lockout
                .drain(it.database.there(), &it.relations)?
                .then(|| it.database.name.clone()),
        );
        Ok(())
    })?;
    // The databases have one WAL.
    let mark = moves
        .first()
        .map_or(Ok(0), |it| stream::mark(&it.database.publication))?;
    each(&mut |it, _| {
        let (database, there) = (it.database, it.database.there());
        database.step("copy the rest");
        let relations = require_current(database, &it.copy, group.history()?)?.relations;
        stream::await_mark(&database.here, &database.publication, mark, Some(STALL_LIMIT))?;
        let late = tables::of_kind(&relations, Kind::Table)
            .filter(|table| !it.copy.followed.contains_key(&table.name));
        remainder::copy_tables(there, &it.writer, &late.collect::<Vec<_>>())?;
        remainder::copy_sequences(there, &database.here, &relations)?;
        remainder::copy_large_objects(there, &database.here)?;
        remainder::refresh_views(&it.refresher, &relations)?;
        if options.no_compare {
            return Ok(());
        }
        database.step("compare the contents");
        remainder::compare(there, &database.here, &it.writer, &relations)
    })?;
    each(&mut |it, lockout| {
        shared.extend(
            lockout
                .verify(&it.database.publication)?
                .then(|| it.database.name.clone()),
        );
        Ok(())
    })?;
    Ok(shared)
}

/// All after the decision.
fn complete(
    group: &Group<'_>,
    record: &mut Record,
    options: &ImportOptions,
    attempt: &mut Option<Attempt>,
) -> Result<()> {
    let names = output::printable(&record.databases.join(", "));
    if record.stage == Stage::Decided {
        output::step("- open the databases");
        open(group, record)?;
        let pause = attempt
            .as_ref()
            .map(|attempt| output::duration(attempt.began.elapsed().as_secs_f64()));
        let pause = pause.map_or_else(String::new, |pause| format!(", after a pause of {pause}"));
        say!("Open to clients here{pause}: {names}. Connect the application to this group.");
    }
    if record.stage == Stage::Opened {
        output::step("- remove the import's objects");
        let tidied = Source::of(record, options.from.as_deref())
            .and_then(|source| tidy_source(group, &source, record, attempt));
        match tidied {
            Err(error) if options.force => output::warn(&super::cancel::leftovers(group, &error)),
            tidied => tidied.map_err(|error| {
                let detail = "The databases are open here. The source may retain WAL for the import's slots. If it is gone, add --force.";
                error.detail(detail)
            })?,
        }
        *record = Record {
            stage: Stage::Finished,
            address: record.address.clone(),
            databases: record.databases.clone(),
            earlier_databases: record.earlier_databases.clone(),
            ..Record::default()
        };
        group.drop_role(&record.databases, || record.save(&group.first))?;
        say!("{}", stream::PASSWORD_ADVICE);
    }
    start::say_finished(record);
    Ok(())
}

/// Makes each schema whole, and then lets the clients into all databases at once. It needs nothing of the source.
fn open(group: &Group<'_>, record: &mut Record) -> Result<()> {
    for name in &record.databases {
        let here = group.claim_database(name)?;
        let Some(copy) = CopyState::load(&here)? else {
            continue;
        };
        let end = || {
            stream::unsubscribe(&here)?;
            schema::run_late(&here, &copy.late)?;
            CopyState::remove(&here)
        };
        sql::in_database(name, sql::transaction(&here, end))?;
    }
    let set = |(role, verifier): (&String, &String)| {
        format!(
            "ALTER ROLE {} PASSWORD {}",
            quote_identifier(role),
            quote_literal(verifier)
        )
    };
    let statements: Vec<String> = record
        .verifiers
        .iter()
        .map(set)
        .chain(record.opening.clone())
        .collect();
    record.stage = Stage::Opened;
    record.verifiers.clear();
    sql::transaction(&group.first, || {
        sql::execute_all(&group.first, &statements)?;
        record.save(&group.first)
    })
}

/// Removes the slots and publications. The writers stay out.
fn tidy_source(
    group: &Group<'_>,
    source: &Source,
    record: &Record,
    attempt: &mut Option<Attempt>,
) -> Result<()> {
    let (mut publications, mut reopening) = (Vec::new(), Vec::new());
    for name in &record.databases {
        let is_shared = record.with_shared_role.contains(name);
        let publication = match source.connect(name) {
            // An earlier run has dropped the slots, and closed it.
            Err(error) if is_shared && error.to_string().contains("too many connections for database") => {
                continue;
            }
            there => Publication::new(there?, &group.id)?,
        };
        publication.drop_slots()?;
        if is_shared {
            say!(
                "Clients have used the import's role, so database \"{}\" of the source now admits only superusers.",
                output::printable(name)
            );
            reopening.push(lockout::close_for_all(&publication.there)?);
        }
        reopening.extend(
            publication
                .changes()?
                .and_then(|changes| changes.lockout)
                .into_iter()
                .flat_map(|(_, steps)| steps)
                .map(String::from),
        );
        publications.push(publication);
    }
    if !reopening.is_empty() {
        say!("The source stays closed, and gets no writes from here. These statements would open it:");
        reopening
            .iter()
            .for_each(|statement| say!("  {};", output::printable(statement)));
    }
    // This releases the tables' locks.
    attempt.iter_mut().for_each(|attempt| attempt.lockouts.clear());
    publications.iter().try_for_each(Publication::remove)
}

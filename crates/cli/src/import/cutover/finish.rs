//! `pg_ha import --finish`: the cut-over. One commit in the record decides it for all databases. A failure before that
//! commit lets the writers back into the source; after it, every run goes forward.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use super::opening::{self, Pause};
use super::pause;
use crate::cluster::primary;
use crate::cluster::session::Session;
use crate::import::copy::database::Database;
use crate::import::group::{self, Group};
use crate::import::options::ImportOptions;
use crate::import::record::Stage;
use crate::import::source::lockout::{self, Lockout};
use crate::import::source::publication::Publication;
use crate::import::source::{Source, selection};
use crate::import::start;
use crate::terminal::error::{Error, Result};
use crate::terminal::{interrupt, output};

const REPEAT_HINT: &str = "Run \"pg_ha import --finish\" again. If the cut-over was decided, the writers stay out of the \
                           source, and that completes it.";
const FORCE_HINT: &str = "--force does without the source only after the decision. The copies still lack its sequences and \
                          its last changes. Make it available again, or give up with \"pg_ha import --cancel --force\".";

/// This run's attempt at the decision. It is empty if an earlier run has made the decision.
#[derive(Default)]
struct Attempt {
    pause: Option<Pause>,
    /// The error of the decision's statement, which may have been committed all the same.
    failure: Option<Error>,
}

/// The state of the source after a cut-over that has not been decided.
#[derive(Clone, Copy)]
enum SourceState {
    Open,
    MaybeClosed,
}

pub(crate) fn run(session: &mut Session, options: &ImportOptions) -> Result<()> {
    interrupt::RESUMABLE.store(true, SeqCst);
    primary::follow(session)?;
    let Attempt { mut pause, failure } = decide(&Group::claim(session)?, options)?;
    // The lock of a new session shows that the decision's statement has ended, one way or the other.
    let stage = group::on_primary(session, |group| complete_if_decided(group, options, &mut pause))
        .map_err(|error| error.hint(REPEAT_HINT))?;
    if stage == Stage::Finished {
        return Ok(());
    }
    drop(pause);
    group::on_primary(session, |group| reopen_source(group, options))?;
    let failure = failure.unwrap_or_else(|| Error::new("a failover has lost the decision"));
    Err(not_moved(failure, SourceState::Open))
}

/// Takes the steps of the cut-over up to the commit that decides it.
fn decide(group: &Group<'_>, options: &ImportOptions) -> Result<Attempt> {
    let mut record = start::load(group)?;
    let from = options.from.as_deref();
    if record.stage == Stage::Finished && !selection::is_covered(group, &record, from, &options.choices)? {
        return Err(start::no_import());
    }
    if record.stage >= Stage::Decided {
        return Ok(Attempt::default());
    }
    start::resume(&mut record, options)?;
    if !record.is_prepared {
        return Err(pause::incomplete());
    }
    let source = Source::of(&group.first, &mut record, from)?;
    let programs = options.programs(group)?;
    let mut databases = Vec::new();
    for name in &record.databases {
        match Database::claim(group, &source, name, &programs, &record.choices) {
            Ok(database) => databases.push(database),
            Err(error) if options.force => return Err(error.hint(FORCE_HINT)),
            Err(error) => return Err(error),
        }
    }
    let mut moves = pause::prepare(group, &source, &mut record, &databases, options)?;
    let mut lockouts = Vec::new();
    for database in &databases {
        let guard = source.connect(&database.name)?;
        lockouts.push(Lockout::prepare(&programs, &database.publication, guard)?);
    }

    output::step("- keep the writers out of the source");
    let began = Instant::now();
    let moved = pause::move_rest(group, &mut moves, &lockouts, options).and_then(|()| {
        output::step("- decide");
        lockouts.iter_mut().try_for_each(Lockout::keep)
    });
    if let Err(error) = moved {
        drop(lockouts);
        let state = match release_all(&source, &record.databases, &group.id) {
            Ok(()) => SourceState::Open,
            Err(_) => SourceState::MaybeClosed,
        };
        return Err(not_moved(error, state));
    }
    record.stage = Stage::Decided;
    Ok(Attempt {
        pause: Some(Pause {
            _lockouts: lockouts,
            began,
        }),
        failure: record.save(&group.first).err(),
    })
}

/// Takes the steps that follow the decision, if the record has it. Returns the stage that the import has reached.
fn complete_if_decided(
    group: &Group<'_>,
    options: &ImportOptions,
    pause: &mut Option<Pause>,
) -> Result<Stage> {
    let mut record = start::load(group)?;
    if record.stage >= Stage::Decided {
        opening::complete(group, &mut record, options, pause)?;
    }
    Ok(record.stage)
}

/// Lets the writers back into the source after a decision that has not reached the record.
fn reopen_source(group: &Group<'_>, options: &ImportOptions) -> Result<()> {
    let mut record = start::load(group)?;
    start::resume(&mut record, options)?;
    let source = Source::of(&group.first, &mut record, options.from.as_deref())?;
    release_all(&source, &record.databases, &group.id)
}

/// Lets the writers into as many databases as it can, and returns the first error.
fn release_all(source: &Source, databases: &[String], group_id: &str) -> Result<()> {
    let mut outcome = Ok(());
    for name in databases {
        let released = release(source, name, group_id);
        outcome = outcome.and(released);
    }
    outcome
}

/// Lets the writers into one database. It opens a new session, since the old one may be what has failed.
fn release(source: &Source, database: &str, group_id: &str) -> Result<()> {
    lockout::release(&Publication::new(source.connect(database)?, group_id)?)
}

/// Adds to an error what has become of the source's clients.
fn not_moved(error: Error, state: SourceState) -> Error {
    let state = match state {
        SourceState::Open => "No database has moved, and the source is open to its clients again.",
        SourceState::MaybeClosed => {
            "No database has moved, but the source may still be closed to its clients. Each run of \"pg_ha import\" opens it."
        }
    };
    let detail = match &error.detail {
        Some(detail) => format!("{detail}\n{state}"),
        None => state.to_owned(),
    };
    error.detail(detail)
}

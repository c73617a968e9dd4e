//! `pg_ha import` and its dry run: all that comes before the cut-over.

use std::sync::atomic::Ordering::SeqCst;

use pg_ha_model::text::count;

use super::checks::survey;
use super::copy::database::Database;
use super::copy::rehearsal;
use super::group::Group;
use super::options::{ImportOptions, STAYS_OPEN};
use super::record::{Choices, Record, Stage};
use super::roles::access;
use super::roles::passwords::Passwords;
use super::source::Source;
use super::source::selection::{self, Selection};
use super::{sql, status};
use crate::cluster::roles;
use crate::terminal::error::{Error, Result};
use crate::terminal::report::Report;
use crate::terminal::{interrupt, output};

pub(crate) fn no_import() -> Error {
    Error::new("no import is under way").hint("Begin one with \"pg_ha import --from DSN\".")
}

pub(crate) fn load(group: &Group<'_>) -> Result<Record> {
    Record::load(&group.first)?.ok_or_else(no_import)
}

/// Fails unless the import is still copying, and these options are those that it began with. Adds their trusted roles.
pub(crate) fn resume(record: &mut Record, options: &ImportOptions) -> Result<()> {
    let fixed = |choices: &Choices| Choices {
        trusted_roles: Vec::new(),
        ..choices.clone()
    };
    match record.stage {
        Stage::Copying if [Choices::default(), fixed(&record.choices)].contains(&fixed(&options.choices)) => {
            let trusted = &mut record.choices.trusted_roles;
            trusted.retain(|role| !options.choices.trusted_roles.contains(role));
            trusted.extend(options.choices.trusted_roles.iter().cloned());
            Ok(())
        }
        Stage::Copying => Err(Error::new("the import has begun with other options")
            .hint("Leave them out, or begin again after \"pg_ha import --cancel\".")),
        Stage::Canceling => {
            Err(Error::new("the import is being canceled").hint("Run \"pg_ha import --cancel\" again."))
        }
        _ => Err(Error::new("the cut-over is decided").hint("Run \"pg_ha import --finish\" to complete it.")),
    }
}

/// The record of a new import, with the databases that are still to be moved. It has none if there is nothing to do.
fn select(
    group: &Group<'_>,
    source: &Source,
    options: &ImportOptions,
    report: &mut Report,
) -> Result<Record> {
    let mut record = Record {
        choices: options.choices.clone(),
        ..Record::next(&group.first, source.address())?
    };
    let selection = Selection::read(source, &options.choices.databases, &record.earlier_databases)?;
    selection.report(source, report);
    let mut moved = Vec::new();
    let mut closed = Vec::new();
    for name in selection.imported {
        if record.earlier_databases.contains(&name) {
            if selection::is_still_moved(group, source, &name)? {
                moved.push(name);
                continue;
            }
            if selection::is_closed(&source.connect_first()?, &name)? {
                closed.push(name.clone());
            }
        }
        record.databases.push(name);
    }
    record
        .earlier_databases
        .retain(|name| !record.databases.contains(name));
    report.note("An earlier import has moved these databases", &moved, "");
    report.obstacle(
        "An earlier cut-over has closed these databases on the source",
        &closed,
        "They would be closed here too. Open them with the statements that the cut-over has printed.",
    );
    Ok(record)
}

/// Surveys and rehearses an import, and completes its record.
fn plan(
    group: &Group<'_>,
    source: &Source,
    record: &mut Record,
    options: &ImportOptions,
    report: &mut Report,
) -> Result<()> {
    group.require_plain()?;
    let programs = options.programs(group)?;
    output::step(&output::printable(&format!(
        "- check {} at {}",
        record.databases.join(", "),
        record.address
    )));
    for name in &record.databases {
        if !roles::has_database(&group.first, name)? {
            record.created_databases.push(name.clone());
        }
    }
    access::require_valid_renames(&source.connect_first()?, &group.first, &record.choices)?;
    survey::before_start(group, source, record, &programs, report)?;
    rehearsal::run(group, source, record, &programs, options.dry_run, report)?;
    let file = options.passwords.as_deref();
    let mut passwords = Passwords::collect(&source.connect_first()?, &group.first, file, record)?;
    if file.is_none() && !options.dry_run && report.obstacles == 0 {
        passwords.ask()?;
    }
    passwords.report(report)
}

pub(crate) fn dry_run(group: &Group<'_>, options: &ImportOptions) -> Result<bool> {
    let earlier = Record::load(&group.first)?;
    if let Some(record) = earlier.as_ref().filter(|record| record.stage != Stage::Finished) {
        return Err(
            Error::new(format!("an import from {} is under way", record.address))
                .hint("\"pg_ha import\" shows its progress."),
        );
    }
    let source = Source::log_in(options.from.as_deref().unwrap_or_default(), &options.choices)?;
    let mut report = Report::default();
    let mut record = select(group, &source, options, &mut report)?;
    if record.databases.is_empty() {
        say!("No database is left to import.");
        return Ok(true);
    }
    plan(group, &source, &mut record, options, &mut report)?;
    match report.obstacles {
        0 => say!("Nothing is in the way. Without --dry-run, the command begins the import."),
        obstacles => say!(
            "Found {}, marked \"!!\".",
            count(obstacles, "obstacle", "obstacles")
        ),
    }
    Ok(report.obstacles == 0)
}

/// The import that is under way, or a new one. `None` if the one that is asked for is finished, which it says.
fn begin(group: &Group<'_>, options: &ImportOptions) -> Result<Option<(Record, Source)>> {
    let finished = match Record::load(&group.first)? {
        Some(mut record) if record.stage != Stage::Finished => {
            resume(&mut record, options)?;
            group.require_plain()?;
            let source = Source::of(&group.first, &mut record, options.from.as_deref())?;
            Passwords::collect(
                &source.connect_first()?,
                &group.first,
                options.passwords.as_deref(),
                &mut record,
            )?;
            record.save(&group.first)?;
            return Ok(Some((record, source)));
        }
        finished => finished,
    };
    let Some(from) = &options.from else {
        let finished = finished.ok_or_else(no_import)?;
        if !selection::is_covered(group, &finished, None, &options.choices)? {
            return Err(no_import());
        }
        status::say_finished_earlier(&finished);
        return Ok(None);
    };
    let source = Source::log_in(from, &options.choices)?;
    let mut report = Report::default();
    let mut record = select(group, &source, options, &mut report)?;
    if record.databases.is_empty() {
        say!("The import is finished.");
        return Ok(None);
    }
    plan(group, &source, &mut record, options, &mut report)?;
    report.require_none("import", STAYS_OPEN)?;
    source.store(&group.first, &mut record)?;
    group.begin(&record).map(|()| Some((record, source)))
}

/// Gives the group the source's roles and privileges as they are now, and saves the record. Returns the differences.
pub(crate) fn copy_access(group: &Group<'_>, source: &Source, record: &mut Record) -> Result<Vec<String>> {
    let (first, there) = (&group.first, source.connect_first()?);
    let differences = sql::transaction(first, || {
        let differences = access::synchronize(&there, first, first, record)?;
        record.save(first).map(|()| differences)
    })?;
    access::end_sessions(first, &record.databases).map(|()| differences)
}

pub(crate) fn run(group: &Group<'_>, options: &ImportOptions) -> Result<()> {
    while !copy(group, options)? {
        group.reclaim()?;
        // Another run may have canceled the import, and this one must not begin a new one.
        load(group)?;
    }
    Ok(())
}

/// Returns false if the subscription has stopped meanwhile, for a reason that the next round cures.
fn copy(group: &Group<'_>, options: &ImportOptions) -> Result<bool> {
    let Some((mut record, source)) = begin(group, options)? else {
        return Ok(true);
    };
    interrupt::RESUMABLE.store(true, SeqCst);
    let programs = options.programs(group)?;
    if !record.is_prepared {
        for name in &record.databases {
            output::step(&output::printable(&format!("- {name}: add the database")));
            sql::in_database(name, group.add_database(&source.connect(name)?))?;
        }
        output::step("- copy the roles, and close the databases until the cut-over");
    }
    let was_prepared = std::mem::replace(&mut record.is_prepared, true);
    let differences = copy_access(group, &source, &mut record)?;
    if !was_prepared {
        Report::default().note(rehearsal::ROLE_DIFFERENCES, &differences, "");
    }
    let mut databases = Vec::new();
    for name in &record.databases {
        let advance = || {
            let database = Database::claim(group, &source, name, &programs, &record.choices)?;
            database.advance(group)?;
            database
                .here
                .execute("SELECT pg_advisory_unlock_all()", &[])
                .map(|()| database)
        };
        databases.push(sql::in_database(name, advance())?);
    }
    group.release()?;
    if record.choices.offline {
        say!(
            "The schema is here. To stop the source's writers, copy the rows and cut over, run: pg_ha import --finish"
        );
        return Ok(true);
    }
    output::step("- copy the rows; the group goes on with that if this command ends");
    for database in &databases {
        if let Some(error) = sql::failure(database.catch_up())? {
            if database.is_stale(group.history()?)? {
                return Ok(false);
            }
            return sql::in_database(&database.name, Err(error));
        }
    }
    status::print_progress(&databases)?;
    say!(
        "The group follows {}. To cut over, run: pg_ha import --finish",
        record.address
    );
    Ok(true)
}

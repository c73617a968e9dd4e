//! `pg_ha import` and its dry run: all that comes before the cut-over.

use std::sync::atomic::Ordering::SeqCst;

use pg_ha_model::text::count;

use super::database::Database;
use super::group::Group;
use super::passwords::Passwords;
use super::record::{Choices, Record, Stage};
use super::report::Report;
use super::source::Source;
use super::{ImportOptions, access, rehearsal, sql, survey};
use crate::cluster::roles;
use crate::host::programs::Programs;
use crate::terminal::error::{Error, Result};
use crate::terminal::{interrupt, output};

pub(super) fn programs(group: &Group<'_>, options: &ImportOptions) -> Result<Programs> {
    Programs::find(options.bindir.as_deref(), Some(group.first.major()))
}

pub(super) fn no_import() -> Error {
    Error::new("no import is under way").hint("Begin one with \"pg_ha import --from DSN\".")
}

/// Fails unless the import is still copying, and these options are those that it began with.
pub(super) fn require_copying(record: &Record, options: &ImportOptions) -> Result<()> {
    let fixed = |choices: &Choices| Choices {
        trusted_roles: Vec::new(),
        ..choices.clone()
    };
    match record.stage {
        Stage::Copying if [Choices::default(), fixed(&record.choices)].contains(&fixed(&options.choices)) => {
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

pub(super) fn report_left_out(report: &Report, left_out: &[String]) {
    let advice = "An import takes the databases that its role owns when it begins, or those of --database.";
    report.note("These databases are left out", left_out, advice);
}

/// Surveys and rehearses an import, and returns its record.
fn plan(group: &Group<'_>, source: &Source, options: &ImportOptions, report: &mut Report) -> Result<Record> {
    group.require_plain()?;
    let (programs, selection) = (
        programs(group, options)?,
        source.select(&options.choices.databases)?,
    );
    let mut record = Record {
        address: source.address(),
        source_dsn: Some(source.dsn()),
        choices: options.choices.clone(),
        databases: selection.imported,
        ..Record::default()
    };
    output::step(&output::printable(&format!(
        "- check {} at {}",
        record.databases.join(", "),
        record.address
    )));
    report_left_out(report, &selection.left_out);
    for name in &record.databases {
        if !roles::has_database(&group.first, name)? {
            record.created_databases.push(name.clone());
        }
    }
    survey::before_start(group, source, &record, &programs, report)?;
    rehearsal::run(group, source, &record, &programs, options.dry_run, report)?;
    let file = options.passwords.as_deref();
    let mut passwords = Passwords::collect(
        &source.connect_first()?,
        &group.first,
        file,
        &mut record.verifiers,
    )?;
    if file.is_none() && !options.dry_run && report.obstacles == 0 {
        passwords.ask()?;
    }
    passwords.report(report)?;
    Ok(record)
}

pub(super) fn dry_run(group: &Group<'_>, options: &ImportOptions) -> Result<bool> {
    if let Some(record) = Record::load(&group.first)?.filter(|record| record.stage != Stage::Finished) {
        return Err(
            Error::new(format!("an import from {} is under way", record.address))
                .hint("\"pg_ha import\" shows its progress."),
        );
    }
    let source = Source::log_in(options.from.as_deref().unwrap_or_default(), &options.choices)?;
    let mut report = Report::default();
    plan(group, &source, options, &mut report)?;
    match report.obstacles {
        0 => say!("Nothing is in the way. Without --dry-run, the command begins the import."),
        obstacles => say!(
            "Found {}, marked \"!!\".",
            count(obstacles, "obstacle", "obstacles")
        ),
    }
    Ok(report.obstacles == 0)
}

/// The import that is under way, or a new one. `None` if the one that is asked for is finished.
fn begin(group: &Group<'_>, options: &ImportOptions) -> Result<Option<(Record, Source)>> {
    let finished = match Record::load(&group.first)? {
        Some(mut record) if record.stage != Stage::Finished => {
            require_copying(&record, options)?;
            group.require_plain()?;
            let trusted = &mut record.choices.trusted_roles;
            trusted.retain(|role| !options.choices.trusted_roles.contains(role));
            trusted.extend(options.choices.trusted_roles.iter().cloned());
            let source = Source::of(&mut record, options.from.as_deref())?;
            Passwords::collect(
                &source.connect_first()?,
                &group.first,
                options.passwords.as_deref(),
                &mut record.verifiers,
            )?;
            record.save(&group.first)?;
            return Ok(Some((record, source)));
        }
        finished => finished,
    };
    let Some(from) = &options.from else {
        return finished.map(|_| None).ok_or_else(no_import);
    };
    let source = Source::log_in(from, &options.choices)?;
    let is_same = |old: Record| {
        old.address == source.address()
            && options
                .choices
                .databases
                .iter()
                .all(|name| old.databases.contains(name))
    };
    if finished.is_some_and(is_same) {
        return Ok(None);
    }
    let mut report = Report::default();
    let record = plan(group, &source, options, &mut report)?;
    report.require_none("import")?;
    group.begin(&record).map(|()| Some((record, source)))
}

/// Gives the group the source's roles and privileges as they are now, and saves the record. Returns the differences.
pub(super) fn copy_access(group: &Group<'_>, source: &Source, record: &mut Record) -> Result<Vec<String>> {
    let (first, there) = (&group.first, source.connect_first()?);
    let differences = sql::transaction(first, || {
        let differences = access::synchronize(&there, first, record)?;
        record.save(first).map(|()| differences)
    })?;
    access::end_sessions(first, &record.databases).map(|()| differences)
}

pub(super) fn run(group: &Group<'_>, options: &ImportOptions) -> Result<()> {
    let Some((mut record, source)) = begin(group, options)? else {
        say!("The import is finished.");
        return Ok(());
    };
    interrupt::RESUMABLE.store(true, SeqCst);
    let programs = programs(group, options)?;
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
            database.advance(group.history()?)?;
            database
                .here
                .execute("SELECT pg_advisory_unlock_all()", &[])
                .map(|()| database)
        };
        databases.push(sql::in_database(name, advance())?);
    }
    group.release()?;
    output::step("- copy the rows; the group goes on with that if this command ends");
    let mut lines = Vec::new();
    for database in &databases {
        let state = sql::in_database(&database.name, database.catch_up())?;
        lines.push(vec![
            database.name.clone(),
            format!("{} of {}", state.ready, state.tables),
            output::bytes(state.lag.max(0)),
        ]);
    }
    say!("{}", output::table(&["Database", "Tables copied", "Lag"], &lines));
    say!(
        "The group follows {}. To cut over, run: pg_ha import --finish",
        record.address
    );
    Ok(())
}

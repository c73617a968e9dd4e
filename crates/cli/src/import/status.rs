//! `pg_ha import --status`: the progress, and what is in the way of the cut-over. It takes no lock and changes nothing.

use super::checks::survey;
use super::copy::database::Database;
use super::copy::{deferred, keys, schema, server_log, stream};
use super::group::Group;
use super::options::ImportOptions;
use super::record::{CopyState, Record, Stage};
use super::source::{Source, lockout};
use super::sql;
use crate::terminal::error::Result;
use crate::terminal::output;
use crate::terminal::report::Report;

const HEADINGS: [&str; 5] = [
    "Database",
    "Tables copied",
    "Lag",
    "WAL retained by the source",
    "Indexes to build",
];
const CONTINUE: &str = "\"pg_ha import\" continues it.";

/// Returns false if something is in the way.
pub(crate) fn run(group: &Group<'_>, options: &ImportOptions) -> Result<bool> {
    let Some(record) = Record::load(&group.first)? else {
        say!("No import is under way.");
        return Ok(true);
    };
    match record.stage {
        Stage::Finished => say_finished_earlier(&record),
        Stage::Canceling => say!("The import is being canceled. Run \"pg_ha import --cancel\" again."),
        Stage::Decided | Stage::Opened => {
            say!("The cut-over is decided. \"pg_ha import --finish\" completes it.")
        }
        Stage::Copying if !record.is_prepared => {
            say!("The import has not added its databases yet. {CONTINUE}")
        }
        Stage::Copying => return show_copy(group, &record, options),
    }
    Ok(record.stage == Stage::Finished)
}

fn show_copy(group: &Group<'_>, record: &Record, options: &ImportOptions) -> Result<bool> {
    let source = Source::read(&group.first, record, options.from.as_deref())?;
    let programs = options.programs(group)?;
    let mut databases = Vec::new();
    for name in &record.databases {
        databases.push(Database::open(
            group.connect(name)?,
            group,
            &source,
            &programs,
            &record.choices,
        )?);
    }
    say!("Importing from {}.", record.address);
    let is_copied = print_progress(&databases)?;
    let mut report = Report::default();
    for database in &databases {
        report.subject = Some(database.name.clone());
        sql::in_database(&database.name, check(group, database, &mut report))?;
    }
    if report.obstacles == 0 && !is_copied {
        say!("The tables are still being copied. \"pg_ha import\" waits for them.");
    } else if report.obstacles == 0 {
        say!("Nothing is in the way. To cut over, run: pg_ha import --finish");
    }
    Ok(report.obstacles == 0)
}

/// The state of a subscription that still has its slot.
fn state(database: &Database<'_>) -> Result<Option<stream::State>> {
    let is_whole = stream::exists(&database.here)? && database.publication.has_slot()?;
    is_whole
        .then(|| stream::state(&database.here, &database.publication))
        .transpose()
}

/// Returns whether all tables of the subscriptions are copied.
pub(crate) fn print_progress(databases: &[Database<'_>]) -> Result<bool> {
    let mut is_copied = true;
    let mut lines = Vec::new();
    for database in databases {
        let mut line = vec![database.name.clone()];
        if let Some(state) = state(database)? {
            is_copied &= state.ready == state.tables;
            let copy = CopyState::load(&database.here)?.unwrap_or_default();
            let indexes = Some(deferred::count(&database.here, &copy)?).filter(|count| *count > 0);
            line.extend([
                format!("{} of {}", state.ready, state.tables),
                output::bytes(state.lag.max(0)),
                output::bytes(state.retained.max(0)),
                indexes.map(|count| count.to_string()).unwrap_or_default(),
            ]);
        } else {
            line.push("none".to_owned());
        }
        lines.push(line);
    }
    say!("{}", output::table(&HEADINGS, &lines));
    Ok(is_copied)
}

fn check(group: &Group<'_>, database: &Database<'_>, report: &mut Report) -> Result<()> {
    let there = database.there();
    if database
        .publication
        .changes()?
        .is_some_and(|changes| changes.lockout.is_some())
    {
        report.obstacle(
            "The source is closed to its writers",
            &["by a cut-over".to_owned()],
            "If none is at work, \"pg_ha import\" opens it.",
        );
    }
    let Some(copy) = CopyState::load(&database.here)?.filter(|copy| copy.is_subscribed) else {
        report.obstacle(
            "The copy is not complete",
            &["its schema is being made or changed".to_owned()],
            CONTINUE,
        );
        return Ok(());
    };
    let now = database.observe(&copy, group.history()?)?;
    if let Some(staleness) = &now.staleness {
        let mut items = vec![staleness.to_string()];
        items.extend(now.changed_objects(&copy.entries));
        report.obstacle("The copy is out of date", &items, staleness.cure());
    }
    report.obstacle(
        "The last cut-over has found other rows in these tables",
        &Vec::from_iter(copy.differing),
        "\"pg_ha import\" copies them again.",
    );
    let keyless = keys::abandoned(&database.here)?;
    report.obstacle(
        "These tables lack their primary key, and nothing builds it",
        &keyless,
        "The subscription stops at their first update. \"pg_ha import\" builds the keys.",
    );
    if let Some(state) = state(database)?.filter(|state| !state.has_worker || state.is_copy_failing()) {
        let reason = server_log::last_error(&database.here, state.oid)
            .unwrap_or_else(|| "The primary's log has the reason.".to_owned());
        let mut advice =
            "The source retains its WAL meanwhile. \"pg_ha import\" cures a changed schema and a TRUNCATE."
                .to_owned();
        if now.staleness.is_none() && keyless.is_empty() {
            advice = format!("{advice} {}", stream::cure(&database.publication));
        }
        report.obstacle("The subscription does not advance", &[reason], &advice);
    }
    survey::database(group, there, &database.choices, report)?;
    schema::check_reach(there, &database.here, &database.choices, report)?;
    lockout::check(there, report)
}

/// Without a login to the source, the command cannot see whether the application has gone back.
pub(crate) fn say_finished_earlier(record: &Record) {
    for (address, databases) in record.moved() {
        say_moved(&databases, &address);
    }
    say!("What was written on the source after that cut-over is not here. To import again, pass --from.");
}

pub(crate) fn say_finished(record: &Record) {
    say_moved(&record.databases, &record.address);
}

fn say_moved(databases: &[String], address: &str) {
    let names = output::printable(&databases.join(", "));
    say!("The import of {names} from {address} is finished.");
}

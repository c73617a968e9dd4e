//! `pg_ha import --cancel`: leaves the source and the group as they were found.

use std::sync::atomic::Ordering::SeqCst;

use pg_ha_model::sql::quote_identifier;

use super::copy::{discard, stream};
use super::group::Group;
use super::options::ImportOptions;
use super::record::{CopyState, Record, Stage};
use super::roles::access;
use super::source::publication::Publication;
use super::source::selection::Selection;
use super::source::{Source, lockout, login};
use super::sql;
use crate::cluster::roles;
use crate::terminal::error::{Error, Result};
use crate::terminal::{interrupt, output};

pub(crate) fn run(group: &Group<'_>, options: &ImportOptions) -> Result<()> {
    let Some(mut record) = Record::load(&group.first)? else {
        // A failover may have lost the record, and the source may have more than the group knows of.
        if let Some(from) = &options.from {
            let source = Source::log_in(from, &options.choices)?;
            restore_source(
                group,
                &source,
                &Selection::read(&source, &options.choices.databases, &[])?.imported,
            )?;
        }
        say!("No import is under way.");
        return login::forget(&group.first);
    };
    if record.stage >= Stage::Decided {
        return Err(Error::new("cannot cancel the import: the cut-over is decided")
            .detail("Clients may have written to this group since.")
            .hint("\"pg_ha import --finish\" does what is left to do."));
    }
    let source = match Source::of(&group.first, &mut record, options.from.as_deref()) {
        Err(error) if !options.force => return Err(error),
        source => source,
    };
    interrupt::RESUMABLE.store(true, SeqCst);
    record.stage = Stage::Canceling;
    record.save(&group.first)?;
    output::step("- stop the subscriptions");
    for name in subscribed(group, &record)? {
        let here = group.claim_database(&name)?;
        sql::transaction(&here, || stream::unsubscribe(&here))?;
    }
    output::step("- restore the source");
    match source.and_then(|source| restore_source(group, &source, &record.databases)) {
        Err(error) if options.force => output::warn(&leftovers(group, &error)),
        restored => restored
            .map_err(|error| error.hint("Run this command again. If the source is gone, add --force."))?,
    }
    restore_group(group, &mut record)?;
    say!("The import is canceled.");
    login::advise_change(&record);
    login::forget(&group.first)
}

fn subscribed(group: &Group<'_>, record: &Record) -> Result<Vec<String>> {
    let query = "SELECT DISTINCT datname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
                  WHERE datname IN (SELECT json_array_elements_text($1))";
    group.first.column(query, &[&sql::json(&record.databases)])
}

/// The warning when `--force` has left the source as it is.
pub(crate) fn leftovers(group: &Group<'_>, error: &Error) -> String {
    format!(
        "{}\n    If the source still exists, drop its publications and replication slots whose names contain {}. \
         Their comments list the import's other changes.",
        error.message, group.id
    )
}

fn restore_source(group: &Group<'_>, source: &Source, databases: &[String]) -> Result<()> {
    let (first, mut publications) = (source.connect_first()?, Vec::new());
    for name in databases {
        if roles::has_database(&first, name)? {
            let publication = Publication::new(source.connect(name)?, &group.id)?;
            lockout::release(&publication)?;
            publications.push(publication);
        }
    }
    publications.iter().try_for_each(Publication::remove)
}

fn restore_group(group: &Group<'_>, record: &mut Record) -> Result<()> {
    let first = &group.first;
    for name in &record.databases {
        output::step(&output::printable(&format!("- {name}: remove the copy")));
        if record.created_databases.contains(name) {
            group.drop_database(name)?;
        } else if roles::has_database(first, name)? {
            let here = group.claim_database(name)?;
            CopyState::load(&here)?.map_or(Ok(()), |_| discard::run(&here))?;
        }
    }
    output::step("- remove the roles");
    group.drop_role(&record.databases.clone(), || {
        access::undo(first, record)?;
        for role in &record.created_roles {
            let drop = format!("DROP ROLE IF EXISTS {}", quote_identifier(role));
            if let Some(error) = sql::attempt(first, || first.execute(&drop, &[]))? {
                output::warn(&output::printable(&error.message));
            }
        }
        record.cancel(first)
    })
}

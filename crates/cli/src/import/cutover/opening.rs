//! The opening: all that follows the decision of a cut-over. Each step can be repeated.

use std::time::Instant;

use pg_ha_model::sql::{quote_identifier, quote_literal};

use crate::import::copy::{schema, stream};
use crate::import::group::Group;
use crate::import::options::ImportOptions;
use crate::import::record::{CopyState, Record, Stage};
use crate::import::source::lockout::{self, Lockout};
use crate::import::source::publication::Publication;
use crate::import::source::{Source, login, seal};
use crate::import::{cancel, sql, status};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// The pause that this run has begun.
pub(crate) struct Pause {
    /// They hold the tables' locks.
    pub(crate) _lockouts: Vec<Lockout>,
    pub(crate) began: Instant,
}

pub(crate) fn complete(
    group: &Group<'_>,
    record: &mut Record,
    options: &ImportOptions,
    pause: &mut Option<Pause>,
) -> Result<()> {
    if record.stage == Stage::Decided {
        output::step("- open the databases");
        open(group, record)?;
        let length = pause.as_ref().map_or_else(String::new, |pause| {
            format!(
                ", after a pause of {}",
                output::duration(pause.began.elapsed().as_secs_f64())
            )
        });
        let names = output::printable(&record.databases.join(", "));
        say!("Open to clients here{length}: {names}. Connect the application to this group.");
    }
    if record.stage == Stage::Opened {
        output::step("- remove the import's objects");
        let source = Source::of(&group.first, record, options.from.as_deref());
        if let Err(error) = source.and_then(|source| tidy_source(group, &source, record, pause)) {
            if !options.force {
                let detail = "The databases are open here. The source may retain WAL for the import's slots, and admit superusers. If it is gone, add --force.";
                return Err(error.detail(detail));
            }
            output::warn(&cancel::leftovers(group, &error));
        }
        login::advise_change(record);
        *record = record.finished();
        group.drop_role(&record.databases, || record.save(&group.first))?;
    }
    status::say_finished(record);
    login::forget(&group.first)
}

/// Makes each schema whole, and then lets the clients into all databases at once. It needs nothing of the source.
fn open(group: &Group<'_>, record: &mut Record) -> Result<()> {
    for name in &record.databases {
        let here = group.claim_database(name)?;
        let Some(copy) = CopyState::load(&here)? else {
            continue;
        };
        let completed = sql::transaction(&here, || {
            stream::unsubscribe(&here)?;
            schema::run_late(&here, &copy.late)?;
            CopyState::remove(&here)
        });
        sql::in_database(name, completed)?;
    }
    let statements: Vec<String> = std::mem::take(&mut record.verifiers)
        .iter()
        .map(|(role, verifier)| {
            format!(
                "ALTER ROLE {} PASSWORD {}",
                quote_identifier(role),
                quote_literal(verifier)
            )
        })
        .chain(record.opening.clone())
        .collect();
    record.stage = Stage::Opened;
    sql::transaction(&group.first, || {
        sql::execute_all(&group.first, &statements)?;
        record.save(&group.first)
    })
}

/// Removes the slots and publications. The writers stay out.
fn tidy_source(
    group: &Group<'_>,
    source: &Source,
    record: &mut Record,
    pause: &mut Option<Pause>,
) -> Result<()> {
    let other = seal::other_database(source, &record.databases)?;
    let mut publications = Vec::new();
    let mut reopening = Vec::new();
    for name in record.databases.clone() {
        let sealer = other.as_ref().filter(|_| record.to_seal.contains(&name));
        reopening.extend(sealer.map(|_| seal::statement(&name, false)));
        let there = source.connect(&name);
        if there.is_err() && record.sealed.contains(&name) {
            continue;
        }
        let publication = Publication::new(there?, &group.id)?;
        publication.drop_slots()?;
        if let Some(other) = sealer {
            record.sealed.push(name.clone());
            record.save(&group.first)?;
            other.execute(&seal::statement(&name, true), &[])?;
            lockout::end_sessions(&publication.there)?;
        }
        let lockout = publication.changes()?.and_then(|changes| changes.lockout);
        let steps = lockout.into_iter().flat_map(|(_, steps)| steps);
        reopening.extend(steps.map(|step| step.statement(&name)));
        publications.push(publication);
    }
    if !reopening.is_empty() {
        let place = other
            .as_ref()
            .map(|other| format!(", in database \"{}\"", output::printable(&other.database())));
        say!(
            "The source stays closed, and gets no writes from here. These statements would open it{}:",
            place.unwrap_or_default()
        );
    }
    for statement in &reopening {
        // The source's sessions are read-only by default now.
        say!("  BEGIN READ WRITE; {}; COMMIT;", output::printable(statement));
    }
    // This releases the tables' locks.
    *pause = None;
    publications.iter().try_for_each(Publication::remove)?;
    match &other {
        Some(other) => seal::require_no_superusers(other, &record.to_seal),
        None if record.to_seal.is_empty() => Ok(()),
        None => Err(
            Error::new("could not close the source to superusers and to the import's role").hint(
                "Give that role CONNECT on a database that is not imported, and run this command again.",
            ),
        ),
    }
}

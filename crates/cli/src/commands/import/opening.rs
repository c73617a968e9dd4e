//! The opening: all that follows the decision of a cut-over. Each step can be repeated.

use std::time::Instant;

use pg_ha_model::sql::{quote_identifier, quote_literal};

use super::group::Group;
use super::lockout::{self, Lockout};
use super::publication::Publication;
use super::record::{CopyState, Record, Stage};
use super::source::Source;
use super::{ImportOptions, cancel, login, schema, sql, start, stream};
use crate::terminal::error::Result;
use crate::terminal::output;

/// The pause that this run has begun.
pub(super) struct Pause {
    /// They hold the tables' locks.
    pub(super) _lockouts: Vec<Lockout>,
    pub(super) began: Instant,
}

pub(super) fn complete(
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
                let detail = "The databases are open here. The source may retain WAL for the import's slots. If it is gone, add --force.";
                return Err(error.detail(detail));
            }
            output::warn(&cancel::leftovers(group, &error));
        }
        login::advise_change(record);
        *record = record.finished();
        group.drop_role(&record.databases, || record.save(&group.first))?;
    }
    start::say_finished(record);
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
    let mut publications = Vec::new();
    let mut reopening = Vec::new();
    for name in record.databases.clone() {
        let there = source.connect(&name);
        if there.is_err() && record.closed_for_all.contains(&name) {
            continue;
        }
        let publication = Publication::new(there?, &group.id)?;
        publication.drop_slots()?;
        if record.with_shared_role.contains(&name) {
            reopening.extend(close_for_all(group, &publication, record)?);
        }
        let lockout = publication.changes()?.and_then(|changes| changes.lockout);
        let steps = lockout.into_iter().flat_map(|(_, steps)| steps);
        reopening.extend(steps.map(|step| step.statement(&name)));
        publications.push(publication);
    }
    if !reopening.is_empty() {
        say!("The source stays closed, and gets no writes from here. These statements would open it:");
    }
    for statement in &reopening {
        // The source's sessions are read-only by default now.
        say!("  BEGIN READ WRITE; {}; COMMIT;", output::printable(statement));
    }
    // This releases the tables' locks.
    *pause = None;
    publications.iter().try_for_each(Publication::remove)
}

/// Keeps the import's own role out of a database, since the application uses it. Returns the statement that undoes that.
fn close_for_all(
    group: &Group<'_>,
    publication: &Publication,
    record: &mut Record,
) -> Result<Option<String>> {
    let there = &publication.there;
    let name = output::printable(&there.database());
    let other = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> 0 AND has_database_privilege(oid, 'CONNECT') \
                    AND datname NOT IN (SELECT json_array_elements_text($1)) ORDER BY datistemplate, oid";
    let Some(other) = there.value(other, &[&sql::json(&record.with_shared_role)])? else {
        // Nobody could open it again.
        output::warn(&format!(
            "clients have used the import's role, which can still connect to database \"{name}\" of the source\n    \
             Its sessions are read-only by default. Stop those clients, or change the role's password."
        ));
        return Ok(None);
    };
    record.closed_for_all.push(there.database());
    record.save(&group.first)?;
    say!(
        "Clients have used the import's role, so database \"{name}\" of the source now admits only superusers. To open it, \
         connect to database \"{}\".",
        output::printable(&other)
    );
    lockout::close_for_all(there).map(Some)
}

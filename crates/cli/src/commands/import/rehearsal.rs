//! The rehearsal: the roles and the schemas on a scratch server, with the steps of the import itself.

use std::collections::BTreeSet;

use pg_ha_model::sql::quote_identifier;

use super::group::{self, Group, ROLE};
use super::record::Record;
use super::report::Report;
use super::schema::{self, Schema};
use super::source::Source;
use super::{access, sql};
use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::host::machine;
use crate::host::programs::Programs;
use crate::host::settings::Settings;
use crate::setup::scratch::Scratch;
use crate::terminal::error::Result;
use crate::terminal::output;

pub(super) const ROLE_DIFFERENCES: &str = "The roles and the databases' settings differ from the source's";
pub(super) const SCHEMA_DIFFERENCES: &str = "The schema differs from the source's";

/// With `lists_differences` it also compares the result with the source.
pub(super) fn run(
    group: &Group<'_>,
    source: &Source,
    plan: &Record,
    programs: &Programs,
    lists_differences: bool,
    report: &mut Report,
) -> Result<()> {
    machine::refuse_root()?;
    output::step("- rehearse on a scratch server");
    let scratch = start(&group.first, programs)?;
    let first = group::connect(&scratch.connect("template1", &scratch.superuser)?, "template1")?;
    // The source may have a database of this name, with another locale.
    first.execute("DROP DATABASE postgres", &[])?;
    let mut record = Record {
        choices: plan.choices.clone(),
        ..Record::default()
    };
    for name in &plan.databases {
        report.database = Some(name.clone());
        match sql::failure(roles::create_database_like(&first, &source.connect(name)?))? {
            Some(error) => report.obstacle(
                "The database cannot be created here",
                &[error.message],
                "Install its locale on every member's host.",
            ),
            None => {
                group::connect(&first, name)?.execute("CREATE EXTENSION pg_ha", &[])?;
                record.databases.push(name.clone());
            }
        }
    }
    report.database = None;
    if record.databases.is_empty() {
        return Ok(());
    }
    copy_own_roles(&group.first, &first)?;
    let there = source.connect_first()?;
    let differences = sql::transaction(&first, || access::synchronize(&there, &first, &mut record))?;
    if lists_differences {
        report.note(ROLE_DIFFERENCES, &differences, "");
    }
    for name in &record.databases {
        report.database = Some(name.clone());
        let (there, here) = (source.connect(name)?, group::connect(&first, name)?);
        sql::in_database(
            name,
            try_schema(programs, &there, &here, &record, lists_differences, report),
        )?;
    }
    report.database = None;
    Ok(())
}

/// A scratch server with the group's libraries and their settings.
fn start(group: &Connection, programs: &Programs) -> Result<Scratch> {
    let scratch = Scratch::create(
        programs,
        group
            .value("SELECT pg_get_userbyid(10)", &[])?
            .unwrap_or_default(),
    )?;
    let query = "SELECT name, setting FROM pg_settings \
                  WHERE name IN ('shared_preload_libraries', 'max_locks_per_transaction') \
                     OR source = 'configuration file' AND name ~ '[.]' AND name !~ '^(pg_)?ha[.]'";
    let mut settings = Settings::default();
    for row in group.query(query, &[])?.iter() {
        settings.set(row.text("name"), row.text("setting"));
    }
    scratch.start(settings).map(|()| scratch)
}

/// Gives the scratch server the group's roles. The reserved ones are reserved there too.
fn copy_own_roles(group: &Connection, scratch: &Connection) -> Result<()> {
    let reserved = access::reserved_roles(group)?;
    let query = "SELECT rolname, rolsuper FROM pg_roles WHERE rolname !~ '^pg_' UNION SELECT $1, false";
    for row in group.query(query, &[&ROLE])?.iter() {
        let name = row.text("rolname").to_owned();
        let attributes = match row.text("rolsuper") {
            "t" => "SUPERUSER",
            _ if name != ROLE && reserved.contains(&name) => "IN ROLE ha_replication",
            _ => "",
        };
        if !roles::exists(scratch, &name)? {
            scratch.execute(
                &format!("CREATE ROLE {} {attributes}", quote_identifier(&name)),
                &[],
            )?;
        }
    }
    Ok(())
}

fn try_schema(
    programs: &Programs,
    there: &Connection,
    here: &Connection,
    record: &Record,
    lists_differences: bool,
    report: &mut Report,
) -> Result<()> {
    let schema = match Schema::read(programs, there, &record.choices, &[]) {
        Ok(schema) => schema,
        Err(error) => {
            let reason = error
                .detail
                .unwrap_or(error.message)
                .lines()
                .take(1)
                .map(str::to_owned)
                .collect::<Vec<_>>();
            report.obstacle(
                "pg_dump cannot read the schema",
                &reason,
                "Grant the import's role what it lacks, or pass --exclude-schema.",
            );
            return Ok(());
        }
    };
    let failures = sql::transaction(here, || schema.restore(there, here, &BTreeSet::new(), true))?;
    if record.choices.skip_failed {
        report.note("These statements fail here, and are left out", &failures, "");
    } else {
        let advice = "Install the missing extensions on every member's host, or change the objects on the source: a function that does \
                      not find something may need ALTER FUNCTION ... SET search_path. --skip-failed leaves them out.";
        report.obstacle("These statements fail here", &failures, advice);
    }
    if lists_differences && (failures.is_empty() || record.choices.skip_failed) {
        report.note(
            SCHEMA_DIFFERENCES,
            &schema.differences(programs, there, here)?,
            "",
        );
    }
    // The late statements run after the decision, when nothing may fail any more.
    let late = sql::transaction(here, || {
        let late = schema::relax(here)?;
        schema::check_reach(there, here, &record.choices, report)?;
        schema::run_late(here, &late)
    });
    let failure = sql::failure(late)?.map(|error| error.message);
    let advice = "Validate the checks that are NOT VALID on the source, or drop them.";
    report.obstacle(
        "The schema cannot be prepared for the copy",
        failure.as_slice(),
        advice,
    );
    Ok(())
}

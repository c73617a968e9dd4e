//! The rehearsal: the steps of an import on the [model](super::model), without rows.

use super::model::{Model, Restored};
use super::schema::{self, Schema};
use super::views;
use crate::cluster::connection::Connection;
use crate::host::programs::Programs;
use crate::import::group::Group;
use crate::import::record::{Choices, Record};
use crate::import::roles::rights;
use crate::import::source::{Source, tables};
use crate::import::sql;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::report::Report;

pub(crate) const ROLE_DIFFERENCES: &str = "The roles and the databases' settings differ from the source's";
pub(crate) const SCHEMA_DIFFERENCES: &str = "The schema differs from the source's";

/// With `lists_differences` it also names how the result differs from the source.
pub(crate) fn run(
    group: &Group<'_>,
    source: &Source,
    plan: &Record,
    programs: &Programs,
    lists_differences: bool,
    report: &mut Report,
) -> Result<()> {
    output::step("- rehearse on a scratch server");
    let mut model = Model::start(&group.first, programs, &plan.choices)?;
    for name in &plan.databases {
        report.subject = Some(name.clone());
        let failure = sql::failure(model.add_database(&source.connect(name)?))?;
        report.obstacle(
            "The database cannot be created here",
            failure.map(|error| error.message).as_slice(),
            "Install its locale on every member's host.",
        );
    }
    report.subject = None;
    if model.databases().is_empty() {
        return Ok(());
    }
    let differences = model.add_roles(&group.first, &source.connect_first()?)?;
    if lists_differences {
        report.note(ROLE_DIFFERENCES, &differences, "");
    }
    for name in model.databases() {
        report.subject = Some(name.clone());
        let there = source.connect(name)?;
        let restored = sql::in_database(
            name,
            try_restore(&model, programs, &there, &plan.choices, lists_differences, report),
        )?;
        let Some(restored) = restored else { continue };
        if lists_differences && (restored.failures.is_empty() || plan.choices.skip_failed) {
            report.note(SCHEMA_DIFFERENCES, &restored.differences, "");
        }
        sql::in_database(
            name,
            try_cut_over(&there, &restored.connection, &plan.choices, report),
        )?;
    }
    report.subject = None;
    Ok(())
}

/// `None` if the schema cannot even be tried.
fn try_restore(
    model: &Model<'_>,
    programs: &Programs,
    there: &Connection,
    choices: &Choices,
    lists_differences: bool,
    report: &mut Report,
) -> Result<Option<Restored>> {
    let schema = match Schema::read(programs, there, choices, &[]) {
        Ok(schema) => schema,
        Err(error) => {
            let reason = error.detail.unwrap_or(error.message);
            report.obstacle(
                "pg_dump cannot read the schema",
                reason.lines().next().map(str::to_owned).as_slice(),
                "Grant the import's role what it lacks, or pass --exclude-schema.",
            );
            return Ok(None);
        }
    };
    match model.restore(&schema, there, lists_differences) {
        Err(error) if error.sqlstate() == sql::OUT_OF_MEMORY => {
            report_locks(error, report);
            Ok(None)
        }
        Err(error) => Err(error),
        Ok(restored) => {
            report_failures(&restored.failures, choices, report);
            Ok(Some(restored))
        }
    }
}

fn report_locks(error: Error, report: &mut Report) {
    report.obstacle(
        "The schema has too many objects for the group's lock table",
        &[error.message],
        "Raise max_locks_per_transaction, for example with SELECT ha.parameter_set('max_locks_per_transaction', '1024'); \
         and \"pg_ha restart\".",
    );
}

pub(crate) fn report_failures(failures: &[String], choices: &Choices, report: &mut Report) {
    if choices.skip_failed {
        return report.note("These statements fail here, and are left out", failures, "");
    }
    let advice = "Install the missing extensions on every member's host, or change the objects on the source: a function that does \
                  not find something may need ALTER FUNCTION ... SET search_path. --skip-failed leaves them out.";
    report.obstacle("These statements fail here", failures, advice);
}

/// Tries what follows the restore. The late statements run after the decision, when nothing may fail any more.
fn try_cut_over(there: &Connection, here: &Connection, choices: &Choices, report: &mut Report) -> Result<()> {
    rights::check(there, here, choices, report)?;
    let outcome = sql::transaction(here, || schema::relax(here)).and_then(|late| {
        schema::check_reach(there, here, choices, report)?;
        try_views(there, here, choices, report)?;
        sql::transaction(here, || schema::run_late(here, &late))
    });
    match sql::failure(outcome)? {
        Some(error) if error.sqlstate() == sql::OUT_OF_MEMORY => report_locks(error, report),
        failure => report.obstacle(
            "The schema cannot be prepared for the copy",
            failure.map(|error| error.message).as_slice(),
            "Validate the checks that are NOT VALID on the source, or drop them.",
        ),
    }
    Ok(())
}

fn try_views(there: &Connection, here: &Connection, choices: &Choices, report: &mut Report) -> Result<()> {
    // A view over a foreign table reads real rows.
    here.execute("SET statement_timeout = '1min'", &[])?;
    let failures = views::refresh(there, here, &tables::read_common(there, here, choices)?, choices)?;
    here.execute("SET statement_timeout = 0", &[])?;
    // Empty tables can cause these errors: of cardinality, data and constraints, a function's own, and an empty view.
    let excused = ["21", "22", "23", "P0", "55000", "57014"];
    let failures: Vec<String> = failures
        .into_iter()
        .filter(|error| !excused.iter().any(|class| error.sqlstate().starts_with(class)))
        .map(|error| error.message)
        .collect();
    if choices.skip_failed {
        report.note(
            "These materialized views stay empty",
            &failures,
            "Refresh them after the cut-over.",
        );
    } else {
        let advice =
            "With --skip-failed they stay empty. Remove the cause after the cut-over, and refresh them then.";
        report.obstacle(
            "These materialized views cannot be refreshed here",
            &failures,
            advice,
        );
    }
    Ok(())
}

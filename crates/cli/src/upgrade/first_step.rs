//! The first step of an upgrade, before a new group exists: what must change, and what to do next.

use std::collections::BTreeSet;

use pg_ha_model::Release;
use pg_ha_model::text::shell_word;
use pg_ha_replication::dump_script::column_order;

use super::group::{self, Group};
use super::problem::{self, Check, Problem};
use super::rehearsal::Rehearsal;
use super::{UpgradeOptions, checks, privileges};
use crate::cluster::session::Session;
use crate::cluster::sites::SiteMode;
use crate::host::programs::Programs;
use crate::terminal::error::Result;
use crate::terminal::output;

pub(super) fn run(session: &Session, old: &Group, options: &UpgradeOptions) -> Result<bool> {
    let programs = options
        .bindir
        .as_deref()
        .map(|bindir| Programs::find(Some(bindir), None))
        .transpose()?;
    say!(
        "Group {} has no group of another version to move to yet.\n",
        old.label()
    );
    for node in old.list(
        "SELECT node_name FROM ha.status_join WHERE step IS NULL AND state IN ('waiting', 'joining')",
        &[],
    )? {
        say!(
            "Node \"{}\" has not finished joining. See ha.status_join there.\n",
            output::printable(&node)
        );
    }
    let (mut problems, mut extensions) = (Vec::new(), BTreeSet::new());
    let mut rehearsal = programs
        .as_ref()
        .map(|programs| Rehearsal::begin(old, programs, &mut problems))
        .transpose()?;
    if let Some(rehearsal) = &mut rehearsal {
        rehearsal.trials.of_join = true;
    }
    let mut examine = |session: &Session, old: &Group| -> Result<Vec<Problem>> {
        extensions.extend(old.list("SELECT extname FROM pg_extension WHERE extname <> 'plpgsql'", &[])?);
        let mut found = checks::report_left_behind(old)?;
        found.extend(checks::permission(session, old)?);
        found.extend(obstacles_to_joining(old)?);
        found.extend(locked_out_owners(old)?);
        found.extend(obstacles_on_previous_release(old)?);
        if let Some(rehearsal) = &rehearsal {
            found.extend(rehearsal.try_database(old)?);
        }
        Ok(found)
    };
    problems.extend(examine(session, old)?);
    for database in session.in_further_databases()? {
        let found = examine(&database, &Group::open(&database, &old.name)?)?;
        problems.extend(problem::in_database(database.connection.database(), found));
    }
    match &rehearsal {
        None => {
            say!("Nothing was tried on the new version. To rehearse the upgrade, add --bindir NEW_BINDIR.\n")
        }
        Some(rehearsal) => {
            for note in privileges::foresee(old, rehearsal.major)? {
                note.print_note();
            }
            if problems.is_empty() {
                say!("The rehearsal on PostgreSQL {} has passed.\n", rehearsal.major);
            }
        }
    }
    if !problems.is_empty() {
        say!("Put this right first:");
        options.print(&problems);
        say!("");
    }
    let region = old
        .primary
        .value("SELECT region FROM ha.status WHERE is_local", &[])?;
    let region = region.filter(|region| !region.is_empty());
    let region = region.map_or_else(String::new, |region| format!(" --region {}", shell_word(&region)));
    let bindir = programs.map_or_else(
        || "NEW_BINDIR".to_owned(),
        |it| shell_word(&it.bindir.to_string_lossy()),
    );
    say!(
        "Next steps:\n  \
         1. On the new hosts, install the new version of PostgreSQL with these extensions: {}\n  \
         2. On the first: pg_ha join -D DIR --name NAME{region} --bindir {bindir} --from {}\n  \
         3. On each other: pg_ha standby -D DIR --name NAME{region} --from FIRST_NEW_HOST\n  \
         4. Run \"pg_ha upgrade\" again. It compares the groups and moves the clients.\n\
         If the new group has joined already, in another region or with the same version, name it with --to.",
        output::printable(&Vec::from_iter(extensions).join(", ")),
        group::dsn_of(old)
    );
    if let Some((name, value)) = SiteMode::of(&old.primary).setting() {
        say!(
            "The group has several sites. After step 2, run SELECT ha.config_set('{name}', '{value}') on the new \
             primary, and in step 3 give each member the --region of its site."
        );
    }
    Ok(options.failed(&problems).is_empty())
}

fn obstacles_to_joining(old: &Group) -> Result<Vec<Problem>> {
    let sql = "SELECT string_agg(object, ', ') AS objects, description FROM ha.explain_join() \
                WHERE effect = 'blocks' GROUP BY 2 ORDER BY 2";
    let rows = old.primary.query(sql, &[])?;
    let problems = rows.iter().map(|row| {
        let what = format!("The join would be refused for {}", row.text("objects"));
        Check::Join.problem(what, row.text("description"))
    });
    Ok(problems.collect())
}

/// A later release has these among the obstacles to joining.
fn obstacles_on_previous_release(old: &Group) -> Result<Vec<Problem>> {
    let sql = "SELECT extension_version FROM ha.status WHERE is_local";
    if old.primary.value(sql, &[])?.as_deref().and_then(Release::of) != Some(Release::PREVIOUS) {
        return Ok(Vec::new());
    }
    Ok(lost_column_orders(old)?
        .into_iter()
        .chain(repeated_triggers(old)?)
        .collect())
}

fn lost_column_orders(old: &Group) -> Result<Option<Problem>> {
    Ok(Check::Schema.problem_with(
        "These inheriting tables have a generated column, and would get another order of columns",
        &old.list(&column_order::lost_query(), &[])?,
        "Drop the generated columns until the join has ended. Or name the columns in each SELECT, INSERT and COPY, \
         and pass --force=schema.",
    ))
}

/// A table is filled and compared as its owner, and so is it searched for a sequence's highest value.
pub(super) fn locked_out_owners(old: &Group) -> Result<Option<Problem>> {
    let sql = "WITH tables AS (SELECT * FROM pg_class WHERE oid IN (SELECT relation FROM ha.tables WHERE replicated)) \
               SELECT format('GRANT USAGE ON SCHEMA %s TO %s', relnamespace::regnamespace, relowner::regrole) \
                 FROM tables WHERE NOT has_schema_privilege(relowner, relnamespace, 'USAGE') \
               UNION SELECT format('GRANT EXECUTE ON FUNCTION %s TO %s', refobjid::regprocedure, relowner::regrole) \
                 FROM tables JOIN pg_index ON indrelid = oid \
                 JOIN pg_depend ON (classid, objid, refclassid) = ('pg_class'::regclass, indexrelid, 'pg_proc'::regclass) \
                WHERE NOT has_function_privilege(relowner, refobjid, 'EXECUTE') \
               UNION SELECT format('GRANT SELECT ON %s TO %s', oid::regclass, relowner::regrole) \
                 FROM tables JOIN pg_depend ON (refclassid, refobjid) = ('pg_class'::regclass, oid) AND classid = refclassid \
                 JOIN pg_sequence ON seqrelid = objid \
                WHERE NOT has_column_privilege(relowner, oid, refobjsubid::smallint, 'SELECT') ORDER BY 1";
    Ok(Check::Join.problem_with(
        "Tables are copied and read as their owners, who lack these privileges",
        &old.list(sql, &[])?,
        "Run these statements. You can revoke the privileges when only one group is left.",
    ))
}

fn repeated_triggers(old: &Group) -> Result<Option<Problem>> {
    let sql = "SELECT format('%I on %s', tgname, tgrelid::regclass) FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid \
                WHERE tgenabled IN ('A', 'R') AND tgparentid = 0 AND pronamespace <> 'ha'::regnamespace \
                  AND tgrelid IN (SELECT relation FROM ha.tables WHERE replicated) \
               UNION SELECT format('%I on %s', rulename, ev_class::regclass) FROM pg_rewrite \
                WHERE ev_enabled IN ('A', 'R') ORDER BY 1";
    Ok(Check::Rows.problem_with(
        "These triggers and rules also fire for the other group's changes",
        &old.list(sql, &[])?,
        "Rows that they write would be doubled. Enable them without ALWAYS or REPLICA until the upgrade is finished. \
         If they write none, pass --force=rows.",
    ))
}

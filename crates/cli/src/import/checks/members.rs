//! What each member's host must have for an imported database. The rehearsal shows only what this host has, and a standby
//! that lacks a locale or an extension replays the database without an error.

use crate::cluster::connection::Connection;
use crate::import::group::Group;
use crate::import::record::Choices;
use crate::import::sql;
use crate::terminal::error::Result;
use crate::terminal::report::Report;

/// The operating system's locales that the database and its own collations use.
const LOCALES: &str = "SELECT unnest(ARRAY[datcollate, datctype]::text[]) FROM pg_database WHERE datname = current_database() \
                       UNION SELECT unnest(ARRAY[collcollate, collctype]::text[]) FROM pg_collation c WHERE collprovider = 'c' \
                          AND (oid >= 16384 OR EXISTS (SELECT FROM pg_depend WHERE (refclassid, refobjid) = (c.tableoid, c.oid) AND objid >= 16384))";

pub(crate) fn check(
    group: &Group<'_>,
    there: &Connection,
    choices: &Choices,
    report: &mut Report,
) -> Result<()> {
    let locales = there.column(LOCALES, &[])?;
    let extensions = sql::json(&there.column("SELECT extname FROM pg_extension", &[])?);
    let on_primary = missing_extensions(&group.first, &extensions)?;
    let mut missing = Vec::new();
    let mut unreachable = Vec::new();
    for node in group.session.nodes.iter().filter(|node| !node.is_witness) {
        let own = node.name == group.session.name;
        let member = if own {
            group.connect(&group.first.database())
        } else {
            group.session.login.connect(node)
        };
        let Ok(member) = member else {
            unreachable.push(node.name.clone());
            continue;
        };
        for locale in &locales {
            // A standby can check a setting, though it can create nothing.
            if sql::failure(member.execute("SELECT set_config('lc_time', $1, true)", &[locale]))?.is_some() {
                missing.push(format!("{} lacks locale {locale}", node.name));
            }
        }
        for extension in missing_extensions(&member, &extensions)? {
            if !(choices.skip_failed && on_primary.contains(&extension)) {
                missing.push(format!("{} lacks extension {extension}", node.name));
            }
        }
    }
    report.obstacle(
        "These members could not serve the database",
        &missing,
        "Install that on their hosts, and restart a server for a new locale. --skip-failed leaves out an extension that the primary lacks.",
    );
    report.note(
        "These members could not be asked for their locales and extensions",
        &unreachable,
        "",
    );
    Ok(())
}

fn missing_extensions(member: &Connection, wanted: &String) -> Result<Vec<String>> {
    member.column(
        "SELECT json_array_elements_text($1) EXCEPT SELECT name FROM pg_available_extensions ORDER BY 1",
        &[wanted],
    )
}

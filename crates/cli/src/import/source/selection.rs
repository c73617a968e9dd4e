//! The selection: which of the source's databases an import takes, and what it says about the others.

use super::Source;
use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::import::group::Group;
use crate::import::record::{Choices, Record};
use crate::import::sql;
use crate::terminal::error::{Error, Result};
use crate::terminal::report::Report;

/// Has a row if the database has an object that belongs to no extension.
const OBJECTS: &str = "\
    SELECT FROM (SELECT tableoid, oid FROM pg_class WHERE relkind NOT IN ('i', 'I', 't') AND relpersistence <> 't' \
                 UNION ALL SELECT tableoid, oid FROM pg_type WHERE typtype IN ('d', 'e', 'r') \
                 UNION ALL SELECT tableoid, oid FROM pg_proc \
                 UNION ALL SELECT tableoid, oid FROM pg_foreign_server) object \
     WHERE oid >= 16384 AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (object.tableoid, object.oid, 'e')) \
    UNION ALL SELECT FROM pg_largeobject_metadata LIMIT 1";

/// Has a row if the database has anything else that a new one lacks.
const ADDITIONS: &str = "SELECT FROM pg_extension WHERE extname <> 'plpgsql' \
                         UNION ALL SELECT FROM pg_namespace WHERE oid >= 16384 AND nspname !~ '^pg_'";

/// The extensions that may have users' rows. Row security can hide those, but not a table's size.
const EXTENSION_ROWS: &str = "\
    SELECT format('%s: extension %s, in %s', current_database(), extname, string_agg(relation::regclass::text, ', ')) \
      FROM pg_extension, unnest(extconfig) relation JOIN pg_class c ON c.oid = relation \
     WHERE relkind = 'r' AND pg_relation_size(relation) > 0 GROUP BY extname";

/// Has a row if database `$1` is as a cut-over leaves it: read-only, and closed to all but the import's role.
const CLOSED: &str = "\
    SELECT FROM pg_database d JOIN pg_db_role_setting ON (setdatabase, setrole) = (d.oid, 0) \
     WHERE datname = $1 AND 'default_transaction_read_only=on' = ANY (setconfig) \
       AND (SELECT count(*) <= 1 AND bool_and(grantee <> 0) FROM aclexplode(datacl) WHERE privilege_type = 'CONNECT')";

#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) imported: Vec<String>,
    left_out: Vec<String>,
}

impl Selection {
    /// The `named` databases. Without any: those that the role owns, and that of the login. Those that
    /// earlier imports have `moved` count although they are sealed.
    pub(crate) fn read(source: &Source, named: &[String], moved: &[String]) -> Result<Selection> {
        let query = "SELECT datname, datallowconn AND has_database_privilege(oid, 'CONNECT') AS is_open, \
                            NOT datistemplate AND (pg_has_role(datdba, 'USAGE') OR datname = $1 AND $1 <> 'postgres') AS is_own \
                       FROM pg_database WHERE datname <> 'template0' ORDER BY datname";
        let mut selection = Selection::default();
        for row in source
            .connect_first()?
            .query(query, &[&source.first_database()])?
            .iter()
        {
            let name = row.text("datname").to_owned();
            // Every server has these two.
            let is_standard = name == "postgres" || name == "template1";
            let is_open = row.text("is_open") == "t" || moved.contains(&name);
            let is_default = named.is_empty() && is_open && row.text("is_own") == "t";
            let is_used = !is_standard || may_have(source, &name, OBJECTS);
            if named.contains(&name) || is_default && is_used {
                selection.imported.push(name);
            } else if is_used || may_have(source, &name, ADDITIONS) {
                selection.left_out.push(name);
            }
        }
        if let Some(name) = named.iter().find(|name| !selection.imported.contains(name)) {
            return Err(Error::new(format!(
                "database \"{name}\" does not exist on the source"
            )));
        }
        if selection.imported.is_empty() {
            return Err(Error::new("the source has no database to import")
                .detail("Its role owns none, neither itself nor as a member of the owner.")
                .hint("Log in as the owner, or grant the owner's role to this one."));
        }
        Ok(selection)
    }

    /// Names what stays behind.
    pub(crate) fn report(&self, source: &Source, report: &Report) {
        let advice =
            "An import takes the databases that its role owns when it begins, or those of --database.";
        report.note("These databases are left out", &self.left_out, advice);
        // One that cannot be read is named above.
        let readable = self.left_out.iter().filter_map(|name| source.connect(name).ok());
        let rows: Vec<String> = readable
            .flat_map(|there| there.column(EXTENSION_ROWS, &[]).unwrap_or_default())
            .collect();
        report.note(
            "These extensions keep data in databases that are left out",
            &rows,
            "It does not arrive, even if it is about an imported database, as pg_cron's jobs are. Create it again after the cut-over.",
        );
    }
}

/// Whether the query has a row in a database of the source, or that cannot be found out.
fn may_have(source: &Source, database: &str, query: &str) -> bool {
    let found = source
        .connect(database)
        .and_then(|there| there.exists(query, &[]));
    found.unwrap_or(true)
}

pub(crate) fn is_closed(there: &Connection, database: &str) -> Result<bool> {
    there.exists(CLOSED, &[&database])
}

/// Whether a database that an earlier import has moved is still here, and still closed on the source. The record cannot
/// tell: the application may have gone back.
pub(crate) fn is_still_moved(group: &Group<'_>, source: &Source, database: &str) -> Result<bool> {
    Ok(is_closed(&source.connect_first()?, database)?
        && roles::has_database(&group.first, database)?
        && sql::in_database(database, group.connect(database)?.exists(OBJECTS, &[]))?)
}

/// Whether a `finished` import is the one that `--from` and `--database` ask for, if they are given.
pub(crate) fn is_covered(
    group: &Group<'_>,
    finished: &Record,
    from: Option<&str>,
    choices: &Choices,
) -> Result<bool> {
    let mut asked = choices.databases.clone();
    let Some(from) = from else {
        let moved = finished.moved_from(&finished.address);
        return Ok(asked.iter().all(|name| moved.contains(name)));
    };
    let source = Source::log_in(from, choices)?;
    if asked.is_empty() {
        asked.clone_from(&finished.databases);
        asked.extend(Some(source.first_database().to_owned()).filter(|name| name != "postgres"));
    }
    let moved = finished.moved_from(&source.address());
    for name in &asked {
        if !moved.contains(name) || !is_still_moved(group, &source, name)? {
            return Ok(false);
        }
    }
    Ok(true)
}

//! The refresh of materialized views, in the pause and in the rehearsal.

use pg_ha_model::sql::quote_literal;

use crate::cluster::connection::{Connection, Rows};
use crate::import::record::Choices;
use crate::import::roles::access;
use crate::import::source::tables::{self, Kind, Relation};
use crate::import::{group, sql};
use crate::terminal::error::{Cause, Error, Result};

/// The SQLSTATE of a query on an empty materialized view.
const NOT_POPULATED: &str = "55000";

/// The statements that give role `$1` the rights of this database's other owners, and those that take them back. `$2` lists
/// the reserved roles.
const LOAN: &str = "\
    SELECT format('GRANT %I TO %s', rolname, $1::regrole) AS lend, format('REVOKE %I FROM %s', rolname, $1::regrole) AS take_back \
      FROM pg_roles r \
     WHERE rolname NOT IN (SELECT json_array_elements_text($2)) \
       AND NOT pg_has_role($1::regrole, oid, 'MEMBER') AND NOT pg_has_role(oid, $1::regrole, 'MEMBER') \
       AND EXISTS (SELECT FROM pg_shdepend JOIN pg_database d ON d.oid = dbid \
                    WHERE (refobjid, deptype) = (r.oid, 'o') AND datname = current_database()) \
    UNION ALL \
    SELECT format('ALTER ROLE %I BYPASSRLS', rolname), format('ALTER ROLE %I NOBYPASSRLS', rolname) \
      FROM pg_roles WHERE oid = $1::regrole AND NOT rolbypassrls";

struct Refresher<'a> {
    here: &'a Connection,
    /// A restore has a time zone of its own.
    zone: String,
    reserved: Vec<String>,
    /// The source's superusers that are ordinary roles here.
    demoted: Vec<String>,
}

/// Refreshes the materialized views that are populated on the source, and returns the errors of those that stay empty.
/// `here` has the database's own settings.
pub(crate) fn refresh(
    there: &Connection,
    here: &Connection,
    relations: &[Relation],
    choices: &Choices,
) -> Result<Vec<Error>> {
    let reserved = access::reserved_roles(here)?;
    let mut demoted = access::source_superusers(there, choices)?;
    demoted.retain(|role| !reserved.contains(role));
    let refresher = Refresher {
        here,
        zone: here.value("SHOW TimeZone", &[])?.unwrap_or_default(),
        reserved,
        demoted,
    };
    let mut waiting = Vec::new();
    for view in tables::of_kind(relations, Kind::MaterializedView) {
        refresher.run(
            view,
            &format!("REFRESH MATERIALIZED VIEW {} WITH NO DATA", view.name),
        )?;
        waiting.extend(view.is_populated.then_some(view));
    }
    // One that reads an empty one fails at once, also through a function, which the catalogs would not show.
    let mut failures = Vec::new();
    loop {
        let mut blocked = Vec::new();
        for view in &waiting {
            let statements = format!("REFRESH MATERIALIZED VIEW {0}; ANALYZE {0}", view.name);
            let Err(error) = refresher.run(view, &statements) else {
                continue;
            };
            // The error of a foreign server looks like an outage of this one.
            here.execute("SELECT", &[])?;
            let mut error = error.within(&format!("could not refresh materialized view {}", view.name));
            error.cause = Cause::Other;
            if error.sqlstate() == NOT_POPULATED {
                blocked.push((*view, error));
            } else {
                failures.push(error);
            }
        }
        if blocked.len() == waiting.len() {
            failures.extend(blocked.into_iter().map(|(_, error)| error));
            return Ok(failures);
        }
        waiting = blocked.into_iter().map(|(view, _)| view).collect();
    }
}

impl Refresher<'_> {
    /// Runs statements on a view as its owner. A superuser of the source could read everything, so it borrows the other
    /// owners' rights within the transaction.
    fn run(&self, view: &Relation, statements: &str) -> Result<()> {
        let here = self.here;
        let query = "SELECT relowner::regrole FROM pg_class WHERE oid = $1::regclass";
        let owner = here.value(query, &[&view.name])?;
        let query = "SELECT WHERE pg_get_userbyid($1::regrole) IN (SELECT json_array_elements_text($2))";
        let mut loan = Rows::default();
        if here.exists(query, &[&owner, &sql::json(&self.demoted)])? {
            loan = here.query(LOAN, &[&owner, &sql::json(&self.reserved)])?;
        }
        let block = format!(
            "BEGIN SET LOCAL TimeZone = {}; {statements}; END",
            quote_literal(&self.zone)
        );
        sql::transaction(here, || {
            sql::execute_all(here, loan.iter().map(|row| row.text("lend")))?;
            group::as_restore(here, &format!("DO {}", quote_literal(&block)), owner.as_deref())?;
            sql::execute_all(here, loan.iter().map(|row| row.text("take_back")))
        })
    }
}

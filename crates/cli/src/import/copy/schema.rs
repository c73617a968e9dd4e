//! The schema: its dump, its restore, and what must wait until the rows are complete.

use std::collections::BTreeSet;
use std::slice;

use pg_ha_model::sql::{quote_identifier, quote_literal};
use pg_ha_replication::dump_script::{self, Extension, Part, Subscriber};
use serde::Deserialize;

use crate::cluster::connection::Connection;
use crate::cluster::dump;
use crate::host::programs::Programs;
use crate::import::entries::{self, Dump};
use crate::import::group::{self, ROLE};
use crate::import::record::{Choices, LateStatement};
use crate::import::roles::access;
use crate::import::{jobs, sql};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::report::Report;

const EXTENSIONS: &str = "SELECT extname, extversion, pg_get_userbyid(extowner) AS owner FROM pg_extension";

/// How many statements one call runs. Each call is a subtransaction, whose end takes longer the more relations the
/// transaction has created. After a failure, the statements of a call run again one by one.
const BATCH: usize = 250;

/// One statement of a dump.
struct Statement<'a> {
    part: &'a Part,
    text: &'a str,
    /// Whether it needs nothing but [`group::as_restore`], with its owner as the session user.
    is_plain: bool,
}

impl<'a> Statement<'a> {
    fn all_of(part: &'a Part) -> impl Iterator<Item = Statement<'a>> {
        part.commands().into_iter().map(move |text| Statement {
            part,
            text,
            is_plain: !part.is_setting && part.role.is_none() && !dump_script::sets_user(text),
        })
    }

    fn goes_with(&self, next: &Self) -> bool {
        self.is_plain && next.is_plain && self.part.owner == next.part.owner
    }
}

/// The schema of a database of the source.
pub(crate) struct Schema {
    pub(crate) dump: Dump,
    /// The digests of its entries, and of the versions of its extensions.
    pub(crate) digests: BTreeSet<u64>,
}

impl Schema {
    /// `ignored` are the statements for what the import itself has changed.
    pub(crate) fn read(
        programs: &Programs,
        there: &Connection,
        choices: &Choices,
        ignored: &[String],
    ) -> Result<Schema> {
        let dump = Dump::parse(dump::schema(programs, there, &choices.excluded_schemas)?, ignored);
        let versions = there.column("SELECT extname || ' ' || extversion FROM pg_extension", &[])?;
        let mut digests = dump.digests();
        digests.extend(versions.iter().map(|version| entries::digest([version])));
        Ok(Schema { dump, digests })
    }

    /// Creates the objects whose entries are not `known`, in a transaction. With `tolerant` it goes on after a failure,
    /// and returns them all.
    pub(crate) fn restore(
        &self,
        there: &Connection,
        here: &Connection,
        known: &BTreeSet<u64>,
        tolerant: bool,
    ) -> Result<Vec<String>> {
        let script = dump::with_column_order(self.dump.script_beyond(known), there)?;
        let subscriber = dump::subscriber(here, extensions(there, here)?)?;
        let mut failures = Vec::new();
        let parts = dump_script::adapt(&script, &subscriber);
        let statements: Vec<Statement<'_>> = parts.iter().flat_map(Statement::all_of).collect();
        for batch in statements
            .chunk_by(Statement::goes_with)
            .flat_map(|alike| alike.chunks(BATCH))
        {
            if batch.len() > 1 && sql::attempt(here, || run_together(here, batch))?.is_none() {
                continue;
            }
            for Statement { part, text, .. } in batch {
                let failure = if tolerant {
                    sql::attempt(here, || run(here, part, text))?
                } else {
                    sql::failure(run(here, part, text))?
                };
                let Some(error) = failure else { continue };
                let failure = format!("{}: {}", dump::heading(text), error.message);
                if !tolerant || error.sqlstate() == sql::OUT_OF_MEMORY {
                    return Err(Error {
                        message: failure,
                        ..error
                    });
                }
                failures.push(failure);
            }
        }
        Ok(failures)
    }

    /// How the schema here, which has this dump, differs.
    pub(crate) fn differences(
        &self,
        dump: &Dump,
        there: &Connection,
        here: &Connection,
    ) -> Result<Vec<String>> {
        let mut differences = self.dump.differences(dump);
        let present = here.query(EXTENSIONS, &[])?;
        for wanted in there.query(EXTENSIONS, &[])?.iter() {
            let (name, version) = (wanted.text("extname"), wanted.text("extversion"));
            let other = present
                .iter()
                .find(|row| row.text("extname") == name && row.text("extversion") != version);
            differences.extend(other.map(|row| {
                format!(
                    "EXTENSION {name} has version {} instead of {version}",
                    row.text("extversion")
                )
            }));
        }
        Ok(differences)
    }
}

/// A verbose dump of a copy or a model.
pub(crate) fn read_here(programs: &Programs, here: &Connection) -> Result<Dump> {
    Ok(Dump::parse(dump::verbose_schema(programs, here)?, &[]))
}

/// Each extension keeps its version if this server has that.
fn extensions(there: &Connection, here: &Connection) -> Result<Vec<Extension>> {
    let query = "SELECT FROM pg_available_extension_versions WHERE (name, version) = ($1, $2)";
    let mut extensions = Vec::new();
    for row in there
        .query(&format!("{EXTENSIONS} WHERE extname <> 'plpgsql'"), &[])?
        .iter()
    {
        let (name, version) = (row.text("extname"), row.text("extversion"));
        extensions.push(Extension {
            name: quote_identifier(name),
            owner: quote_identifier(row.text("owner")),
            version: here
                .exists(query, &[&name, &version])?
                .then(|| quote_literal(version)),
        });
    }
    Ok(extensions)
}

fn run_together(here: &Connection, batch: &[Statement<'_>]) -> Result<()> {
    let texts: Vec<&str> = batch.iter().map(|statement| statement.text).collect();
    let owner = batch
        .first()
        .and_then(|statement| statement.part.owner.as_deref());
    group::as_restore(here, &texts.join("\n"), owner)
}

fn run(here: &Connection, part: &Part, statement: &str) -> Result<()> {
    if statement.starts_with("SET LOCAL client_min_messages") {
        return Ok(());
    }
    if part.is_setting {
        return here.execute(statement, &[]);
    }
    // A grant, or the creation of an extension, evaluates no expression. If its role cannot do it, the superuser does.
    if let Some(role) = &part.role {
        let as_role = || {
            sql::execute_all(
                here,
                [
                    &*format!("SET LOCAL ROLE {role}"),
                    statement,
                    "SET LOCAL ROLE NONE",
                ],
            )
        };
        if sql::attempt(here, as_role)?.is_none() {
            return Ok(());
        }
    }
    group::as_restore(here, statement, part.owner.as_deref())
}

/// Lets a query read `harmless.sql` as a table.
fn with_harmless(query: &str) -> String {
    format!(
        "WITH harmless AS MATERIALIZED ({}) SELECT * FROM ({query}) result",
        include_str!("harmless.sql")
    )
}

/// A row of `relax.sql`.
#[derive(Deserialize)]
struct Relaxation {
    now: String,
    later: Vec<String>,
    owner: Option<String>,
}

/// Lets [`ROLE`] write every row that the source has, with no effect beyond that row. Returns the statements that make
/// the schema whole again. In a transaction.
pub(crate) fn relax(here: &Connection) -> Result<Vec<LateStatement>> {
    let mut late = Vec::new();
    let query = with_harmless(include_str!("relax.sql"));
    for Relaxation { now, later, owner } in sql::rows(here, &query, &[&ROLE])? {
        group::as_restore(here, &now, owner.as_deref())?;
        late.extend(later.iter().map(|text| LateStatement {
            text: adapt(&format!("{text};")),
            owner: owner.clone(),
        }));
    }
    Ok(late)
}

/// Statements that the server has written, changed so that their objects are dumped with the same text as before.
pub(crate) fn adapt(statements: &str) -> String {
    let parts = dump_script::adapt(statements, &Subscriber::default());
    parts.into_iter().map(|part| part.text).collect()
}

/// Reports the roles whose code would gain a right by running as [`ROLE`]. In the transaction of [`relax`].
pub(crate) fn check_reach(
    there: &Connection,
    here: &Connection,
    choices: &Choices,
    report: &mut Report,
) -> Result<()> {
    let trusted = sql::json(&choices.roles_here(&choices.trusted_roles));
    let superusers = sql::json(&access::source_superusers(there, choices)?);
    let operators =
        "SELECT rolname FROM pg_roles WHERE rolname = current_user OR NOT pg_has_role(oid, 'MEMBER')";
    let operators = sql::json(&choices.roles_here(&there.column(operators, &[])?));
    let query = with_harmless(include_str!("reach.sql"));
    report.obstacle(
        "The code of these roles could use what belongs to others in this database",
        &here.column(&query, &[&ROLE, &trusted, &superusers, &operators])?,
        "One role writes all rows during the copy, and runs the code that their checks and indexes lead to. Pass \
         --trust-role for each role whose code you trust, or drop that code on the source until after the cut-over.",
    );
    Ok(())
}

/// In a transaction.
pub(crate) fn run_late(here: &Connection, late: &[LateStatement]) -> Result<()> {
    late.iter()
        .try_for_each(|statement| group::as_restore(here, &statement.text, statement.owner.as_deref()))
}

#[derive(Deserialize)]
struct Unanalyzed {
    name: String,
    owner: String,
}

/// Computes the statistics that the application's first queries need.
pub(crate) fn analyze(here: &Connection) -> Result<()> {
    /// The tables of one transaction. A commit can take longer than a small table.
    const TABLES: usize = 20;
    let query = "SELECT oid::regclass AS name, relowner::regrole AS owner FROM pg_class \
                  WHERE oid >= 16384 AND relkind IN ('r', 'p') AND NOT relispartition AND relpersistence = 'p' \
                    AND relnamespace <> 'ha'::regnamespace ORDER BY relowner, oid";
    let tables: Vec<Unanalyzed> = sql::rows(here, query, &[])?;
    let owned = tables.chunk_by(|one, next| one.owner == next.owner);
    let batches: Vec<&[Unanalyzed]> = owned.flat_map(|tables| tables.chunks(TABLES)).collect();
    let mut workers = Vec::new();
    for _ in 0..jobs::workers(batches.len()) {
        workers.push(group::connect(here, &here.database())?);
    }
    jobs::run("statistics", &mut workers, &batches, |worker, batch| {
        if try_analyze(worker, batch)?.is_none() {
            return Ok(());
        }
        for table in *batch {
            if let Some(error) = try_analyze(worker, slice::from_ref(table))? {
                output::warn(&format!("could not analyze {}: {}", table.name, error.message));
            }
        }
        Ok(())
    })
}

/// The tables have one owner.
fn try_analyze(here: &Connection, tables: &[Unanalyzed]) -> Result<Option<Error>> {
    let statements: Vec<String> = tables
        .iter()
        .map(|table| format!("ANALYZE {};", table.name))
        .collect();
    let owner = tables.first().map(|table| table.owner.as_str());
    sql::failure(group::as_restore(here, &statements.join("\n"), owner))
}

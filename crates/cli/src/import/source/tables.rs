//! The source's relations that have contents, and the way by which each table's rows arrive.

use std::collections::BTreeSet;

use serde::Deserialize;

use crate::cluster::connection::Connection;
use crate::import::record::{Choices, Files};
use crate::import::roles::renames;
use crate::import::sql;
use crate::terminal::error::Result;

/// The start of a query for relations' names, quoted as in a dump.
pub(crate) const NAMES: &str = "SELECT format('\"%s\".\"%s\"', replace(nspname, '\"', '\"\"'), replace(relname, '\"', '\"\"')) \
                                  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace";

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) enum Kind {
    #[default]
    #[serde(rename = "r")]
    Table,
    #[serde(rename = "S")]
    Sequence,
    #[serde(rename = "m")]
    MaterializedView,
}

/// A row of `tables.sql`. Names are quoted as in a dump.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Relation {
    pub(crate) name: String,
    pub(crate) oid: u32,
    pub(crate) kind: Kind,
    /// `relreplident`.
    identity: char,
    pub(crate) is_populated: bool,
    is_unlogged: bool,
    pub(crate) size: Option<i64>,
    is_owned: bool,
    pub(crate) is_readable: bool,
    pub(crate) is_lockable: bool,
    pub(crate) has_hidden_rows: bool,
    /// Whether the planner may call a user's function for its indexes or statistics.
    pub(crate) has_planned_code: bool,
    /// For an extension's table, the WHERE clause of the rows that are the user's. It may be empty.
    pub(crate) condition: Option<String>,
    pub(crate) has_key: bool,
    /// Such a primary key cannot be a replica identity.
    has_deferrable_key: bool,
    pub(crate) columns: String,
    /// Without the generated ones.
    pub(crate) stored_columns: String,
    types: Vec<String>,
    has_generated_identity: bool,
    pub(crate) signature: String,
    pub(crate) files: Files,
    /// Whether it has no key, and a column whose type has no equality.
    #[serde(skip)]
    is_incomparable: bool,
    /// The expression that gives its [role column](Relation::role_column) the names that the roles have here.
    #[serde(skip)]
    renamed_role: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Stream,
    /// The stream, once the table has REPLICA IDENTITY FULL.
    StreamWholeRows,
    /// A copy while nobody can write, for this reason.
    CutOver(&'static str),
}

/// The reasons for [`Route::CutOver`] that `--replica-identity-full` removes.
pub(crate) const NO_KEY: &str = "no key";
pub(crate) const DEFERRABLE_KEY: &str = "a deferrable key";

impl Relation {
    /// A table is published only if no statement on the source can fail for that, and each change finds its row here.
    pub(crate) fn route(&self, choices: &Choices) -> Route {
        let reason = match self.identity {
            _ if choices.offline => "offline",
            _ if self.condition.is_some() => "of an extension",
            _ if self.is_unlogged => "unlogged",
            _ if !self.is_owned => "of another owner",
            _ if self.stored_columns.is_empty() => "no stored column",
            _ if self.has_key && self.has_generated_identity => "a generated key",
            _ if self.has_key => return Route::Stream,
            _ if self.has_deferrable_key && (self.has_generated_identity || self.is_incomparable) => {
                "a deferrable key, and a column that cannot be compared"
            }
            _ if self.has_generated_identity => "no key, and a generated column",
            _ if self.is_incomparable => "no key, and a type without equality",
            'f' => return Route::Stream,
            'd' if choices.replica_identity_full => return Route::StreamWholeRows,
            'd' if self.has_deferrable_key => DEFERRABLE_KEY,
            'd' => NO_KEY,
            _ => "no replica identity",
        };
        Route::CutOver(reason)
    }

    /// The table with its stored columns, as COPY names them. Such a COPY is not planned.
    pub(crate) fn copy_target(&self) -> String {
        match self.stored_columns.as_str() {
            "" => self.name.clone(),
            columns => format!("{} ({columns})", self.name),
        }
    }

    /// The column in which an extension keeps the role that it runs a job as.
    pub(crate) fn role_column(&self) -> Option<&'static str> {
        let is_of_cron = [r#""cron"."job""#, r#""cron"."job_run_details""#].contains(&&*self.name);
        (is_of_cron && self.condition.is_some()).then_some("\"username\"")
    }

    /// Whether reading its rows on the source takes a query, which is planned.
    pub(crate) fn is_read_by_query(&self) -> bool {
        self.renamed_role.is_some() || self.condition.as_ref().is_some_and(|text| !text.is_empty())
    }

    /// A list of its columns, as the source must give them.
    pub(crate) fn on_source(&self, columns: &str) -> String {
        match self.role_column().zip(self.renamed_role.as_ref()) {
            Some((column, value)) => columns.replace(column, value),
            None => columns.to_owned(),
        }
    }

    /// The COPY that reads its rows.
    pub(crate) fn copy_out(&self, options: &str) -> String {
        if !self.is_read_by_query() {
            return format!("COPY {} TO STDOUT {options}", self.copy_target());
        }
        let columns = self.on_source(&self.stored_columns);
        format!("COPY (SELECT {columns} {}) TO STDOUT {options}", self.rows())
    }

    /// The rows that are copied, as the end of a query.
    pub(crate) fn rows(&self) -> String {
        format!(
            "FROM ONLY {} {}",
            self.name,
            self.condition.as_deref().unwrap_or_default()
        )
    }
}

/// Outside a transaction.
pub(crate) fn read(there: &Connection, choices: &Choices) -> Result<Vec<Relation>> {
    let excluded = sql::json(&choices.excluded_schemas);
    let mut all: Vec<Relation> = sql::rows(there, include_str!("tables.sql"), &[&excluded])?;
    for table in all.iter_mut().filter(|_| !choices.renames.is_empty()) {
        table.renamed_role = table
            .role_column()
            .map(|column| renames::renamed_value(column, choices));
    }
    let mut keyless: Vec<&mut Relation> = all
        .iter_mut()
        .filter(|it| it.kind == Kind::Table && !it.has_key)
        .collect();
    let types: BTreeSet<String> = keyless.iter().flat_map(|table| table.types.clone()).collect();
    for name in types {
        // Only the parser runs.
        let prepare = format!("PREPARE comparison ({name}) AS SELECT DISTINCT $1");
        if sql::failure(sql::execute_all(there, [&*prepare, "DEALLOCATE comparison"]))?.is_some() {
            for table in keyless.iter_mut().filter(|table| table.types.contains(&name)) {
                table.is_incomparable = true;
            }
        }
    }
    Ok(all)
}

/// The source's relations that exist here too. `--skip-failed` may have left some out.
pub(crate) fn read_common(there: &Connection, here: &Connection, choices: &Choices) -> Result<Vec<Relation>> {
    let mut all = read(there, choices)?;
    let names = sql::json(&all.iter().map(|relation| &relation.name).collect::<Vec<_>>());
    let missing = here.column(
        "SELECT name FROM json_array_elements_text($1) name WHERE to_regclass(name) IS NULL",
        &[&names],
    )?;
    all.retain(|relation| !missing.contains(&relation.name));
    Ok(all)
}

/// The extensions' tables whose rows must be here before all others, since a check or an index may read them, as it
/// does the projections of PostGIS. A preloaded extension could act on its rows, as pg_cron runs its jobs. So they wait for
/// the cut-over, unless a table uses one of its functions.
pub(crate) fn needed_early<'a>(all: &'a [Relation], here: &Connection) -> Result<Vec<&'a Relation>> {
    let query = format!(
        "{NAMES} JOIN pg_extension e ON c.oid = ANY (extconfig) \
          WHERE strpos(current_setting('shared_preload_libraries'), extname) = 0 \
             OR EXISTS (SELECT FROM pg_depend member JOIN pg_depend use ON (use.refclassid, use.refobjid) = (member.classid, member.objid) \
                         WHERE (member.classid, member.refobjid, member.deptype) = ('pg_proc'::regclass, e.oid, 'e') \
                           AND use.classid = ANY ('{{pg_class, pg_constraint, pg_attrdef}}'::regclass[]))"
    );
    let names = here.column(&query, &[])?;
    // The survey refuses a table that cannot be read without running an owner's code.
    let is_safe = |table: &&Relation| !(table.has_planned_code && table.is_read_by_query());
    Ok(of_kind(all, Kind::Table)
        .filter(is_safe)
        .filter(|table| names.contains(&table.name))
        .collect())
}

pub(crate) fn of_kind(all: &[Relation], kind: Kind) -> impl Iterator<Item = &Relation> {
    all.iter().filter(move |relation| relation.kind == kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_table_is_published_without_an_identity_that_both_servers_can_use() {
        for flags in 0..128_u32 {
            let is = |bit: u32| (flags >> bit) & 1 == 1;
            for identity in ['d', 'f', 'n', 'i'] {
                let table = Relation {
                    identity,
                    has_key: is(0) && "dfi".contains(identity),
                    is_owned: is(1),
                    is_unlogged: is(2),
                    has_generated_identity: is(3),
                    is_incomparable: is(4),
                    condition: is(5).then(String::new),
                    stored_columns: "a".to_owned(),
                    ..Relation::default()
                };
                let is_plain = is(1) && !is(2) && !is(3) && !is(5);
                let choices = Choices {
                    replica_identity_full: is(6),
                    ..Choices::default()
                };
                let route = table.route(&choices);
                let (streams, is_altered) = (route == Route::Stream, route == Route::StreamWholeRows);
                assert_eq!(
                    streams,
                    is_plain && (table.has_key || identity == 'f' && !is(4)),
                    "{table:?}"
                );
                assert_eq!(
                    is_altered,
                    is_plain && is(6) && !is(4) && !table.has_key && identity == 'd',
                    "{table:?}"
                );
            }
        }
    }
}

//! The search for the orphans of one foreign key.
//!
//! Planning a query runs functions of each of its tables. So if the two tables have different owners, each is read by a
//! query of its own, as its owner, and the keys pass between them as text.

use std::collections::HashSet;

use pg_ha_model::sql::{quote_identifier, quote_literal};
use pgrx::pg_sys::Oid;

use crate::pg::error::SqlResult;
use crate::pg::run_as::{self, Operation};
use crate::pg::{relation, server, spi};

/// The keys of so many blocks are looked up at once.
const BATCH_BLOCKS: usize = 256;

/// The rows to look at.
#[derive(Clone, Copy)]
pub(super) enum Rows<'a> {
    FromBlock(u32),
    /// An array of `tid`, as text.
    At(&'a str),
}

/// A column of the key, as parts of SQL.
struct Column {
    child: String,
    parent: String,
    /// To the operator's types. Each may be empty, like the collation.
    child_cast: String,
    parent_cast: String,
    operator: String,
    collation: String,
    /// The type as which a value is passed.
    passed: String,
    /// That type has parts, which may be of a domain.
    is_container: bool,
}

/// A foreign key of one table or partition.
pub(super) struct Search {
    pub(super) leaf: Oid,
    pub(super) parent: Oid,
    /// As items of FROM.
    child_rows: String,
    parent_rows: String,
    /// With MATCH FULL, a key that is partly NULL has no parent either.
    is_full: bool,
    columns: Vec<Column>,
    /// The names of the child's columns that identify an orphan: those of the key, and of its primary key.
    pub(super) shown: Vec<String>,
    /// The names of the parent's columns.
    pub(super) referenced: Vec<String>,
}

impl Search {
    /// None unless `leaf` is a table that has this foreign key, by itself or as a partition.
    pub(super) fn of(constraint: Oid, leaf: Oid) -> SqlResult<Option<Search>> {
        const KEY: &str = "\
            SELECT k.confrelid, 'ONLY ' || c.oid::regclass, \
                   concat(CASE WHEN p.relkind <> 'p' THEN 'ONLY ' END, p.oid::regclass), k.confmatchtype = 'f', \
                   ARRAY(SELECT attname::text FROM pg_attribute \
                          WHERE attrelid = k.conrelid \
                            AND attnum = ANY (k.conkey || (SELECT conkey FROM pg_constraint \
                                                            WHERE conrelid = k.conrelid AND contype = 'p'))), \
                   ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = p.oid AND attnum = ANY (k.confkey)) \
              FROM pg_constraint k JOIN pg_class p ON p.oid = k.confrelid, pg_class c \
             WHERE k.oid = $1 AND c.oid = $2 AND c.relkind = 'r' AND c.relpersistence <> 't' \
               AND (c.oid = k.conrelid OR k.conrelid IN (SELECT relid FROM pg_partition_ancestors(c.oid)))";
        let found = spi::look_up(KEY, &[constraint.into(), leaf.into()], |row| {
            Ok(Search {
                leaf,
                parent: row.get(1)?,
                child_rows: row.get(2)?,
                parent_rows: row.get(3)?,
                is_full: row.get(4)?,
                columns: Vec::new(),
                shown: row.get(5)?,
                referenced: row.get(6)?,
            })
        })?;
        let columns = spi::look_up(
            include_str!("columns.sql"),
            &[constraint.into()],
            columns!(Column: child, parent, child_cast, parent_cast, operator, collation, passed, is_container),
        )?;
        Ok(found
            .into_iter()
            .next()
            .map(|search| Search { columns, ..search }))
    }

    /// The places of up to `limit` orphans among these rows.
    pub(super) fn places(&self, rows: Rows<'_>, limit: usize) -> SqlResult<Vec<String>> {
        self.find(rows, "c.ctid::text", limit)
    }

    /// The keys of all orphans, as JSON.
    pub(super) fn keys(&self) -> SqlResult<Vec<String>> {
        let field = |name: &String| format!("{}, c.{}", quote_literal(name), quote_identifier(name));
        let fields: Vec<String> = self.shown.iter().map(field).collect();
        let key = format!("jsonb_build_object({})::text", fields.join(", "));
        self.find(Rows::FromBlock(0), &key, usize::MAX >> 1)
    }

    /// A text of each orphan `c`.
    fn find(&self, rows: Rows<'_>, text: &str, limit: usize) -> SqlResult<Vec<String>> {
        let condition = match rows {
            Rows::FromBlock(0) => "true".to_owned(),
            Rows::FromBlock(block) => format!("c.ctid >= '({block},0)'"),
            Rows::At(places) => format!("c.ctid = ANY ({}::tid[])", quote_literal(places)),
        };
        if relation::owner(self.leaf) == relation::owner(self.parent) {
            let has_no_parent =
                self.has_no_parent(|_, column| format!("c.{}{}", column.child, column.child_cast));
            // With LIMIT in the same query, the planner would expect to find orphans soon.
            let query = format!(
                "WITH found AS MATERIALIZED (SELECT {text} {} AND {has_no_parent}) SELECT * FROM found LIMIT {limit}",
                self.children(&condition)
            );
            return Ok(self.read_child(&query, |row| row.get(1))?);
        }
        let batches: Vec<String> = match rows {
            Rows::At(_) => vec![condition],
            Rows::FromBlock(first) => (first..server::blocks_of(self.leaf))
                .step_by(BATCH_BLOCKS)
                .map(|block| {
                    let end = block.saturating_add(BATCH_BLOCKS as u32);
                    format!("c.ctid >= '({block},0)' AND c.ctid < '({end},0)'")
                })
                .collect(),
        };
        let mut found = Vec::new();
        for batch in batches {
            found.extend(self.find_in_parts(&batch, text)?);
            if found.len() >= limit {
                break;
            }
        }
        found.truncate(limit);
        Ok(found)
    }

    /// The queries may have different snapshots. A row is an orphan if it was there before and after its parent was missed.
    fn find_in_parts(&self, condition: &str, text: &str) -> SqlResult<Vec<String>> {
        const VERSION: &str = "concat(c.ctid, c.xmin)";
        let value = |column: &Column| {
            let Column {
                child, child_cast, ..
            } = column;
            format!("CASE WHEN num_nulls(c.{child}) = 0 THEN format('%s', c.{child}{child_cast}) END")
        };
        let values: Vec<String> = self.columns.iter().map(value).collect();
        let query = format!(
            "SELECT {VERSION}, {} {}",
            values.join(", "),
            self.children(condition)
        );
        let missed: HashSet<String> = server::with_canonical(|| {
            let rows = self.read_child(&query, |row| {
                let texts = (1..=values.len() + 1).map(|column| row.maybe::<String>(column));
                texts.collect::<Result<Vec<_>, _>>()
            })?;
            self.without_parent(&rows)
        })?
        .into_iter()
        .collect();
        if missed.is_empty() {
            return Ok(Vec::new());
        }
        let query = format!(
            "SELECT {text} {} AND {VERSION} = ANY ($1)",
            self.children(condition)
        );
        let arguments = [Vec::from_iter(missed).into()];
        let read = || spi::read(&query, &arguments, |row| row.get(1));
        Ok(run_as::reading_all_rows(self.leaf, read)?)
    }

    /// Of rows that have a name and then a key, the names of those that have no parent.
    fn without_parent(&self, rows: &[Vec<Option<String>>]) -> SqlResult<Vec<String>> {
        let numbers = 0..=self.columns.len();
        let arrays = numbers
            .clone()
            .map(|number| Vec::from_iter(rows.iter().map(|row| row[number].clone())));
        let arguments: Vec<_> = arrays.map(Into::into).collect();
        let (parameters, names): (Vec<_>, Vec<_>) = numbers
            .map(|number| (format!("${}", number + 1), format!("v{number}")))
            .unzip();
        let query = format!(
            "SELECT v0 FROM unnest({}) passed ({}) WHERE {}",
            parameters.join(", "),
            names.join(", "),
            self.has_no_parent(|index, column| format!("passed.v{}::{}", index + 1, column.passed))
        );
        let read = || spi::read(&query, &arguments, |row| row.get(1));
        Ok(if self.columns.iter().any(|column| column.is_container) {
            run_as::as_owner_of(self.parent, &relation::label(self.parent), Operation::Read, read)
                .map_err(|error| report!(ERRCODE_INSUFFICIENT_PRIVILEGE, error.to_string()))??
        } else {
            run_as::reading_all_rows(self.parent, read)?
        })
    }

    fn read_child<T>(
        &self,
        query: &str,
        each: impl Fn(&spi::Row<'_>) -> Result<T, spi::Error>,
    ) -> Result<Vec<T>, spi::Error> {
        run_as::reading_all_rows(self.leaf, || spi::read(query, &[], each))
    }

    /// FROM and WHERE for the rows `c` that meet a condition, and need a parent.
    fn children(&self, condition: &str) -> String {
        let columns: Vec<String> = self
            .columns
            .iter()
            .map(|column| format!("c.{}", column.child))
            .collect();
        let (count, test) = if self.is_full {
            ("num_nonnulls", "> 0")
        } else {
            ("num_nulls", "= 0")
        };
        format!(
            "FROM {} c WHERE {condition} AND {count}({}) {test}",
            self.child_rows,
            columns.join(", ")
        )
    }

    /// The condition that no parent has the key whose columns `value` gives.
    fn has_no_parent(&self, value: impl Fn(usize, &Column) -> String) -> String {
        let equal = |(index, column): (usize, &Column)| {
            let Column {
                parent,
                parent_cast,
                operator,
                collation,
                ..
            } = column;
            format!(
                "p.{parent}{parent_cast} {operator} {}{collation}",
                value(index, column)
            )
        };
        let conditions: Vec<String> = self.columns.iter().enumerate().map(equal).collect();
        format!(
            "NOT EXISTS (SELECT FROM {} p WHERE {})",
            self.parent_rows,
            conditions.join(" AND ")
        )
    }
}

//! A copy that replaces only a part of a table: the rows and columns that the provider sends, and that are not private here.
//!
//! The rows arrive in a temporary table. They replace the local ones by DELETE and INSERT, so that unique values can move
//! between rows, and take over the private columns of the rows with their keys.

use pg_ha_replication::residency::both;
use pgrx::pg_sys::Oid;
use pgrx::spi::quote_identifier;

use super::copy::{self as copy_in, Format};
use super::provider::ProviderTable;
use super::worker::Failure;
use crate::logical::apply::exec::target::Target;
use crate::logical::catalog::residency::{self, Part, Share};
use crate::logical::catalog::row_filter;
use crate::pg::error::SqlResult;
use crate::pg::run_as::Operation;
use crate::pg::walreceiver::Connection;
use crate::pg::{bgworker, relation, server, spi, subxact};

/// The part of a local table that a copy replaces.
pub(super) struct SharedPart {
    /// The SQL condition of the rows that go.
    rows: String,
    /// The condition for the rows which go if one with their key arrives.
    replaceable: String,
    /// The columns that keep their local values.
    kept: Vec<String>,
}

/// The provider's filter for a local table. None if it needs a column that is not sent, or does not fit the table.
fn local_filter(target: &Target, filter: &str) -> Option<String> {
    let is_sent = |name: &String| target.columns.iter().any(|column| column.name == *name);
    // Parsed and printed again, so that nothing but a filter reaches the statement.
    let examine = || {
        SqlResult::Ok((
            row_filter::check(target.oid, filter)?,
            row_filter::canonical_text(target.oid, filter)?,
        ))
    };
    let (columns, text) = subxact::run(examine).ok()?.ok()?;
    columns.iter().all(is_sent).then_some(text)
}

fn list(names: &[&String], prefix: &str) -> String {
    Vec::from_iter(
        names
            .iter()
            .map(|name| format!("{prefix}{}", quote_identifier(name))),
    )
    .join(", ")
}

impl SharedPart {
    /// None if the copy replaces everything.
    pub(super) fn of(
        described: &ProviderTable,
        target: &Target,
        provider: u16,
    ) -> Result<Option<SharedPart>, Failure> {
        let root = server::relation_name(target.oid);
        let mut sent = residency::parts(target.oid, |_| Share::default());
        for part in &mut sent {
            if let Some(theirs) = described
                .parts
                .iter()
                .find(|it| it.name == part.name || it.name == root)
            {
                part.share.row_filter = theirs
                    .share
                    .rows()
                    .and_then(|filter| local_filter(target, filter));
            }
        }
        let by_sets = described
            .set_filter
            .as_deref()
            .and_then(|filter| local_filter(target, filter))
            .map(|filter| row_filter::sql::condition(target.oid, &filter));
        let mut own: Vec<Part> = residency::parts(target.oid, residency::effective);
        own.retain(|_| !residency::is_partner(provider));

        // With a filter on both sides, each node may be meant to send its own rows to the other.
        let by_sets = by_sets.or(residency::condition(&own));
        let replaceable = residency::rows_shared_with(provider, target.oid);
        let rows = both(both(residency::condition(&sent), by_sets), replaceable.clone());
        let mut kept = relation::columns(target.oid)?;
        kept.retain(|name| {
            let is_sent = target.columns.iter().any(|column| column.name == *name);
            described.has_column_list && !is_sent || !residency::lists_column(&own, name)
        });
        let or_all = |condition: Option<String>| condition.unwrap_or_else(|| "true".to_owned());
        Ok((rows.is_some() || !kept.is_empty()).then(|| SharedPart {
            rows: or_all(rows),
            replaceable: or_all(replaceable),
            kept,
        }))
    }

    /// Replaces it by the rows of the connection's started COPY, and returns their number.
    pub(super) fn replace(
        &self,
        target: &Target,
        format: Format,
        connection: &mut Connection,
        on_chunk: &mut dyn FnMut(usize),
    ) -> SqlResult<u64> {
        let sent: Vec<&String> = target.columns.iter().map(|column| &column.name).collect();
        let (staged, statements) = bgworker::with_latest_snapshot(|| {
            let create = format!(
                "CREATE TEMP TABLE ha_copied AS SELECT {0} FROM {1} WITH NO DATA; \
                 CREATE TEMP TABLE ha_replaced AS SELECT * FROM {1} WITH NO DATA; \
                 GRANT ALL ON pg_temp.ha_copied, pg_temp.ha_replaced TO PUBLIC",
                list(&sent, ""),
                target.name
            );
            spi::execute(&create, &[])?;
            let staged: Vec<Oid> =
                spi::write("SELECT 'pg_temp.ha_copied'::regclass::oid", &[], |row| row.get(1))?;
            SqlResult::Ok((staged[0], self.statements(target, &sent)?))
        })?;
        let scope = target.apply_user.enter();
        let rows = copy_in::into_columns(
            staged,
            &Vec::from_iter(0..sent.len()),
            format,
            connection,
            on_chunk,
        );
        scope.leave();
        bgworker::with_latest_snapshot(|| {
            for (operation, sql) in statements {
                residency::as_owner(target.oid, operation, || spi::execute(&sql, &[]))?;
            }
            spi::execute("DROP TABLE pg_temp.ha_copied, pg_temp.ha_replaced", &[])?;
            Ok(rows)
        })
    }

    fn statements(&self, target: &Target, sent: &[&String]) -> SqlResult<Vec<(Operation, String)>> {
        let SharedPart {
            rows,
            replaceable,
            kept,
        } = self;
        let shared: Vec<&String> = sent.iter().copied().filter(|name| !kept.contains(name)).collect();
        let key: Vec<String> = spi::read(
            "SELECT attname::text FROM pg_attribute, \
                    (SELECT * FROM pg_index WHERE indrelid = $1 AND (indisprimary OR indisreplident) ORDER BY indisreplident DESC LIMIT 1) i \
              WHERE attrelid = $1 AND attnum = ANY ((indkey::int2[])[:indnkeyatts - 1])",
            &[target.oid.into()],
            |row| row.get(1),
        )?;
        let has_key = !key.is_empty() && key.iter().all(|name| shared.contains(&name));
        let key_of = |prefix: &str| {
            if has_key {
                list(&Vec::from_iter(&key), prefix)
            } else {
                format!("ROW({})::text", list(&shared, prefix))
            }
        };
        let table = format!(
            "{}{} t",
            if target.partitioned { "" } else { "ONLY " },
            target.name
        );
        let arrives = format!(
            "({replaceable}) AND ({}) IN (SELECT {} FROM pg_temp.ha_copied n)",
            key_of("t."),
            key_of("n.")
        );
        let insert = |columns: String, query: String| {
            let columns = if columns.is_empty() {
                columns
            } else {
                format!("({columns})")
            };
            (
                Operation::Insert,
                format!(
                    "INSERT INTO {} {columns} OVERRIDING SYSTEM VALUE SELECT {query}",
                    target.name
                ),
            )
        };
        let mut statements = Vec::from([rows, &arrives].map(|condition| {
            (
                Operation::Delete,
                format!("DELETE FROM {table} WHERE {condition}"),
            )
        }));
        if kept.is_empty() {
            statements.push(insert(list(sent, ""), "* FROM pg_temp.ha_copied".to_owned()));
            return Ok(statements);
        }
        // Equal rows of a table without a key are paired by their numbers.
        let numbered = |name: &str| {
            format!(
                "(SELECT *, row_number() OVER (PARTITION BY {}) AS ha_number FROM pg_temp.{name})",
                key_of("")
            )
        };
        let pairs = format!(
            "FROM {} n LEFT JOIN {} o ON ({}, n.ha_number) = ({}, o.ha_number) WHERE o.ha_number IS",
            numbered("ha_copied"),
            numbered("ha_replaced"),
            key_of("n."),
            key_of("o.")
        );
        let kept = Vec::from_iter(kept);
        statements.insert(
            0,
            (
                Operation::Read,
                format!("INSERT INTO pg_temp.ha_replaced SELECT * FROM {table} WHERE {arrives}"),
            ),
        );
        statements.extend([
            insert(
                list(&[&shared[..], &kept[..]].concat(), ""),
                format!("{}, {} {pairs} NOT NULL", list(&shared, "n."), list(&kept, "o.")),
            ),
            insert(list(sent, ""), format!("{} {pairs} NULL", list(sent, "n."))),
        ]);
        Ok(statements)
    }
}

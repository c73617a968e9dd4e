//! The remainder: what the stream does not bring, and is copied while nobody can write. Each step replaces what an earlier
//! attempt has left. The comparison comes last.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;
use std::time::Instant;

use pg_ha_model::sql::quote_literal;

use crate::cluster::connection::Connection;
use crate::import::record::Choices;
use crate::import::source::tables::{self, Kind, Relation};
use crate::import::{group, jobs, sql};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

/// How many sequences one statement reads.
const BATCH: usize = 200;

/// The large objects in pieces of 1 MB. An empty object has one. 262144 is INV_READ, and 2 is SEEK_END.
///
/// It has no join: every object gets the same descriptor, and the planner would cache the first size for that.
const PIECES: &str = "\
    SELECT oid, start, lo_get(oid, start, 1048576) AS data \
      FROM (SELECT oid, generate_series(0, greatest(size - 1, 0), 1048576) AS start \
              FROM (SELECT oid, (ARRAY[lo_lseek64(descriptor, 0, 2), lo_close(descriptor)])[1] AS size \
                      FROM (SELECT oid, lo_open(oid, 262144) AS descriptor FROM pg_largeobject_metadata OFFSET 0) opened \
                    OFFSET 0) sized) starts";

/// The options of a COPY. Without a conversion, the bytes of an `SQL_ASCII` database arrive as they are.
pub(crate) fn unconverted(there: &Connection) -> Result<String> {
    let encoding = there.value("SELECT getdatabaseencoding()", &[])?;
    Ok(format!("(ENCODING '{}')", encoding.unwrap_or_default()))
}

/// The sessions of one job.
pub(crate) struct Copier {
    /// On the source.
    pub(crate) reader: Connection,
    /// Of the import's role here.
    pub(crate) writer: Connection,
}

pub(crate) fn copy_tables(copiers: &mut [Copier], mut tables: Vec<&Relation>) -> Result<()> {
    tables.sort_by_key(|table| Reverse(table.size));
    let began = Instant::now();
    let bytes = AtomicUsize::new(0);
    jobs::run_with_detail(
        "copying",
        copiers,
        &tables,
        |copier, table| {
            copy_table(copier, table, &bytes).map_err(|error| error.within(&format!("table {}", table.name)))
        },
        || {
            let bytes = bytes.load(Relaxed) as f64;
            let rate = bytes / began.elapsed().as_secs_f64();
            format!(
                " tables, {}, {}/s",
                output::bytes(bytes as i64),
                output::bytes(rate as i64)
            )
        },
    )
}

fn copy_table(Copier { reader, writer }: &Copier, table: &Relation, bytes: &AtomicUsize) -> Result<()> {
    let options = unconverted(reader)?;
    let into = format!("COPY {} FROM STDIN {options}", table.copy_target());
    sql::transaction(writer, || {
        writer.execute(&format!("DELETE {}", table.rows()), &[])?;
        reader.copy_to(&table.copy_out(&options), writer, &into, |length| {
            bytes.fetch_add(length, Relaxed);
        })
    })
}

pub(crate) fn copy_sequences(there: &Connection, here: &Connection, relations: &[Relation]) -> Result<()> {
    let sequences: Vec<&Relation> = tables::of_kind(relations, Kind::Sequence).collect();
    let set = "SELECT setval(name::regclass, last_value, is_called) \
                 FROM json_to_recordset($1) AS s (name text, last_value bigint, is_called boolean)";
    sql::transaction(here, || {
        for batch in sequences.chunks(BATCH) {
            let read = |sequence: &&Relation| {
                format!(
                    "SELECT {} AS name, last_value, is_called FROM {}",
                    quote_literal(&sequence.name),
                    sequence.name
                )
            };
            let all = batch.iter().map(read).collect::<Vec<_>>().join(" UNION ALL ");
            here.execute(
                set,
                &[&there.value(&format!("SELECT json_agg(s) FROM ({all}) s"), &[])?],
            )?;
        }
        Ok(())
    })
}

pub(crate) fn copy_large_objects(there: &Connection, here: &Connection, choices: &Choices) -> Result<()> {
    group::remove_large_objects(here)?;
    if !there.exists("SELECT FROM pg_largeobject_metadata LIMIT 1", &[])? {
        return Ok(());
    }
    let create = [
        "CREATE TEMPORARY TABLE pieces (oid oid, start bigint, data bytea)",
        "CREATE TEMPORARY TABLE statements (text text)",
    ];
    sql::execute_all(here, create)?;
    there.copy_to(
        &format!("COPY ({PIECES}) TO STDOUT (FORMAT binary)"),
        here,
        "COPY pg_temp.pieces FROM STDIN (FORMAT binary)",
        drop,
    )?;
    // COPY takes no parameter.
    let query = include_str!("large_objects.sql").replace("$1", &quote_literal(&sql::json(&choices.renames)));
    there.copy_to(
        &format!("COPY ({query}) TO STDOUT"),
        here,
        "COPY pg_temp.statements FROM STDIN",
        drop,
    )?;
    // Each object's statements take a lock, so they are committed in batches.
    let statements = [
        "SELECT count(lo_from_bytea(oid, data)) FROM pg_temp.pieces WHERE start = 0",
        "SELECT count(lo_put(oid, start, data)::text) FROM pg_temp.pieces WHERE start > 0",
        "DO $$ DECLARE item record; BEGIN \
             FOR item IN SELECT text, row_number() OVER () AS number FROM pg_temp.statements LOOP \
                 EXECUTE item.text; \
                 IF item.number % 1000 = 0 THEN COMMIT; END IF; \
             END LOOP; END $$",
        "DROP TABLE pg_temp.pieces, pg_temp.statements",
    ];
    sql::execute_all(here, statements)
}

/// The query for the number of these rows, and the sum of their hashes.
fn digest(columns: &str, rows: &str) -> String {
    format!(
        "SELECT concat(count(*), ' ', sum(hashtextextended(ROW({columns})::text COLLATE \"C\", 0))) {rows}"
    )
}

/// The names of what has other contents here, each with how it differs.
pub(crate) type Differences = BTreeMap<String, String>;

/// Compares tables, in whatever transactions the sessions have.
pub(crate) fn compare_tables(copiers: &mut [Copier], tables: &[&Relation]) -> Result<Differences> {
    let (sender, found) = mpsc::channel();
    jobs::run(
        "comparing",
        copiers,
        tables,
        |Copier { reader, writer }, table| {
            // On the source, an owner's function would run as the import's role.
            let digests = if table.has_planned_code {
                unplanned_digests([reader, writer], table)
            } else if table.role_column().is_some() {
                renamed_digests([reader, writer], table)
            } else {
                reader.value_beside(writer, &digest(&table.columns, &table.rows()))
            };
            let digests = digests.map_err(|error| error.within(&format!("table {}", table.name)))?;
            sender
                .send(difference(&digests).map(|how| (table.name.clone(), how)))
                .context(|| "could not compare".to_owned())
        },
    )?;
    Ok(found.try_iter().flatten().collect())
}

/// Compares these tables, and the large objects.
pub(crate) fn compare(
    there: &Connection,
    here: &Connection,
    copiers: &mut [Copier],
    tables: &[&Relation],
) -> Result<Differences> {
    let mut differing = compare_tables(copiers, tables)?;
    let digests = there.value_beside(
        here,
        &digest("oid, start, data", &format!("FROM ({PIECES}) pieces")),
    )?;
    if digests[0] != digests[1] {
        differing.insert("the large objects".to_owned(), "have other bytes".to_owned());
    }
    Ok(differing)
}

/// The digests of a table whose roles have other names here.
fn renamed_digests([there, here]: [&Connection; 2], table: &Relation) -> Result<[Option<String>; 2]> {
    Ok([
        there.value(&digest(&table.on_source(&table.columns), &table.rows()), &[])?,
        here.value(&digest(&table.columns, &table.rows()), &[])?,
    ])
}

/// The number of a table's rows and the sum of their hashes on each server, computed here.
fn unplanned_digests(servers: [&Connection; 2], table: &Relation) -> Result<[Option<String>; 2]> {
    let [there, here] = servers.map(|server| {
        let (mut count, mut sum) = (0_u64, 0_u64);
        server.read_copy(&table.copy_out(&unconverted(server)?), |row| {
            let mut hasher = DefaultHasher::new();
            hasher.write(row);
            (count, sum) = (count + 1, sum.wrapping_add(hasher.finish()));
        })?;
        Ok::<_, Error>(Some(format!("{count} {sum}")))
    });
    Ok([there?, here?])
}

fn difference(digests: &[Option<String>; 2]) -> Option<String> {
    let [there, here] = digests.each_ref().map(|digest| {
        digest
            .as_deref()
            .unwrap_or_default()
            .split(' ')
            .next()
            .unwrap_or_default()
    });
    (digests[0] != digests[1]).then(|| {
        if there == here {
            format!("has other values in its {there} rows")
        } else {
            format!("has {here} rows instead of {there}")
        }
    })
}

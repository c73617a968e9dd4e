//! SPI wrappers for queries on the `ha.*` tables and PostgreSQL's catalogs.
//!
//! Statements, arguments and results are converted to and from the database's encoding here, so pass and read plain
//! `String`, `Vec<String>` and `JsonB`. pgrx's own `Spi` does not do that.
//!
//! Reading never assigns a transaction id, so that it works on standbys and that a session which waits for another
//! node holds nothing that the other one could wait for. In a user's session each statement has its
//! [`own_snapshot`]. A statement that is repeated keeps its plan, see [`plans`].

mod columns;
mod plans;

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{CString, c_char, c_int};

use pgrx::datum::DatumWithOid;
use pgrx::spi::{self, OwnedPreparedStatement, Spi, SpiHeapTupleData, SpiTupleTable};
use pgrx::{JsonB, pg_sys};

use super::error::Report;
use super::pinned_settings::with_standard_syntax;
use super::text::{self, Json, Text, TextArray};
use super::{encoding, own_snapshot, scope, search_path, server};

/// A failed catalog query. Most failures raise inside SPI instead.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("catalog query failed: {0}")]
    Spi(#[from] spi::Error),
    #[error("column {column} of a catalog query is null")]
    Null { column: usize },
    #[error("statement contains a zero byte")]
    ZeroByte,
    #[error("unexpected content in \"{table}\": {reason}")]
    Content { table: &'static str, reason: String },
}

impl From<Error> for Report {
    fn from(error: Error) -> Report {
        report!(ERRCODE_INTERNAL_ERROR, error.to_string())
    }
}

/// One row of a result.
pub(crate) struct Row<'r>(SpiHeapTupleData<'r>);

impl Row<'_> {
    /// A value that cannot be null. Columns count from 1.
    pub(crate) fn get<T: pgrx::FromDatum + pgrx::IntoDatum + 'static>(
        &self,
        column: usize,
    ) -> Result<T, Error> {
        self.maybe(column)?.ok_or(Error::Null { column })
    }

    #[inline(never)]
    pub(crate) fn maybe<T: pgrx::FromDatum + pgrx::IntoDatum + 'static>(
        &self,
        column: usize,
    ) -> Result<Option<T>, Error> {
        let wanted = TypeId::of::<T>();
        let converted: Box<dyn Any> = if wanted == TypeId::of::<String>() {
            Box::new(self.0.get::<Text>(column)?.map(String::from))
        } else if wanted == TypeId::of::<Vec<String>>() {
            Box::new(self.0.get::<TextArray>(column)?.map(TextArray::present))
        } else if wanted == TypeId::of::<Vec<Option<String>>>() {
            Box::new(self.0.get::<TextArray>(column)?.map(|array| array.0))
        } else if wanted == TypeId::of::<JsonB>() {
            Box::new(self.0.get::<Json>(column)?.map(|json| JsonB(json.0)))
        } else {
            return Ok(self.0.get(column)?);
        };
        Ok(converted.downcast::<Option<T>>().ok().and_then(|value| *value))
    }
}

/// Arguments that were made of Rust's strings or of `JsonB`, in the database's encoding.
pub(crate) fn encoded<'a>(arguments: &[DatumWithOid<'a>]) -> Vec<DatumWithOid<'a>> {
    let encode = |argument: &DatumWithOid<'a>| {
        let type_oid = argument.oid();
        // SAFETY: the datum is of its stated type and was made in memory; so is what it becomes.
        unsafe {
            let datum = argument.datum().map(|datum| {
                if encoding::is_utf8() {
                    datum.sans_lifetime()
                } else {
                    text::from_utf8_datum(datum.sans_lifetime(), type_oid)
                }
            });
            DatumWithOid::new(datum, type_oid)
        }
    };
    arguments.iter().map(encode).collect()
}

fn statement(sql: &str) -> Result<CString, Error> {
    let text = encoding::c_string(sql).map_err(|_| Error::ZeroByte)?;
    scope::note_statement(&text);
    Ok(text)
}

/// Runs one of pg_ha's own statements. A session's path may have schemas of other roles, whose functions and operators
/// must not stand in for the server's.
fn as_own_statement<R>(work: impl FnOnce() -> R) -> R {
    let _running = scope::begin_statement();
    let level = (!search_path::is_own()).then(|| search_path::Path::of("").open());
    let result = with_standard_syntax(work);
    if let Some(level) = level {
        level.close(true);
    }
    result
}

/// Whether the caller runs within one of pg_ha's own statements.
pub(crate) fn is_in_own_statement() -> bool {
    scope::is_in_own_statement()
}

/// Whether the caller runs within one of pg_ha's own statements that change something.
pub(crate) fn is_running() -> bool {
    scope::is_in_own_change()
}

/// Is called with each row of a result.
type Visitor<'v> = &'v mut dyn FnMut(&Row<'_>) -> Result<(), Error>;

/// Collects what `each` makes of the rows that `query` visits. Only this much is compiled for each caller.
fn collect<T>(
    each: impl Fn(&Row<'_>) -> Result<T, Error>,
    query: impl FnOnce(Visitor<'_>) -> Result<(), Error>,
) -> Result<Vec<T>, Error> {
    let mut values = Vec::new();
    query(&mut |row| {
        values.push(each(row)?);
        Ok(())
    })?;
    Ok(values)
}

fn visit_all(mut rows: SpiTupleTable<'_>, visit: Visitor<'_>) -> Result<(), Error> {
    rows.try_for_each(|row| visit(&Row(row)))
}

/// Runs `select`, unless it would get a user's snapshot. pgrx runs a query with the active snapshot until the
/// transaction has an id, and then lets the server take one.
fn select_with_own_snapshot(
    sql: &str,
    arguments: &[DatumWithOid<'_>],
    visit: Visitor<'_>,
    select: impl FnOnce(Visitor<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    // SAFETY: reads this process's transaction state.
    let has_id = unsafe { pg_sys::GetCurrentTransactionIdIfAny() } != pg_sys::InvalidTransactionId;
    if has_id && own_snapshot::is_next_users() {
        run_with_latest_snapshot(sql, arguments, visit).map(drop)
    } else if !has_id && own_snapshot::is_active_users() {
        own_snapshot::with_latest_snapshot(|| select(visit))
    } else {
        select(visit)
    }
}

/// Arguments in the form that SPI takes.
struct Arguments {
    types: Vec<pg_sys::Oid>,
    values: Vec<pg_sys::Datum>,
    nulls: Vec<c_char>,
}

impl Arguments {
    fn new(arguments: &[DatumWithOid<'_>]) -> Arguments {
        let (values, nulls) = arguments
            .iter()
            .map(|argument| match argument.datum() {
                Some(datum) => (datum.sans_lifetime(), b' ' as c_char),
                None => (pg_sys::Datum::from(0), b'n' as c_char),
            })
            .unzip();
        Arguments {
            types: arguments.iter().map(DatumWithOid::oid).collect(),
            values,
            nulls,
        }
    }
}

/// Visits the rows of a statement, and returns how many it has returned or touched.
///
/// # Safety
/// It has just ended with this status, and SPI is still connected.
unsafe fn visit_result(status: c_int, visit: Visitor<'_>) -> Result<usize, Error> {
    Spi::check_status(status)?;
    // SAFETY: the rows belong to the connection, and the pointer to them is read before another statement runs.
    unsafe {
        let Some(rows) = pg_sys::SPI_tuptable.as_ref() else {
            return Ok(pg_sys::SPI_processed as usize);
        };
        for index in 0..rows.numvals as usize {
            if let Some(row) = SpiHeapTupleData::new(rows.tupdesc, *rows.vals.add(index))? {
                visit(&Row(row))?;
            }
        }
        Ok(rows.numvals as usize)
    }
}

/// Runs a statement as the server runs the checks of a foreign key, and returns how many rows it touched. It has no kept
/// plan, whose tables would be locked only after the snapshot was taken.
fn run_with_latest_snapshot(
    sql: &str,
    arguments: &[DatumWithOid<'_>],
    visit: Visitor<'_>,
) -> Result<usize, Error> {
    let sql = statement(sql)?;
    let Arguments {
        mut types,
        mut values,
        nulls,
    } = Arguments::new(&encoded(arguments));
    // SAFETY: the three arrays have an element for each argument. The plan belongs to the connection.
    Spi::connect(|_| unsafe {
        // As pgrx does for a statement that writes, so that later queries of the transaction see its rows.
        pg_sys::GetCurrentTransactionId();
        let status = pg_sys::SPI_execute_snapshot(
            pg_sys::SPI_prepare(sql.as_ptr(), types.len() as c_int, types.as_mut_ptr()),
            values.as_mut_ptr(),
            nulls.as_ptr(),
            pg_sys::GetLatestSnapshot(),
            std::ptr::null_mut(),
            false,
            true,
            0,
        );
        visit_result(status, visit)
    })
}

/// Runs a statement within [`as_own_statement`], and returns how many rows it touched. As in pgrx, it has the active
/// snapshot until the transaction has an id.
fn run(sql: &str, arguments: &[DatumWithOid<'_>], visit: Visitor<'_>) -> Result<usize, Error> {
    let sql = statement(sql)?;
    let arguments = encoded(arguments);
    let Arguments {
        mut types,
        mut values,
        nulls,
    } = Arguments::new(&arguments);
    // SAFETY: the three arrays have an element for each argument. A kept plan is not freed while `plan` refers to it.
    Spi::connect(|_| unsafe {
        let read_only = pg_sys::GetCurrentTransactionIdIfAny() == pg_sys::InvalidTransactionId;
        let plan = plans::find(&sql, &arguments);
        let status = match &plan {
            Some(plan) => {
                pg_sys::SPI_execute_plan(plan.prepared, values.as_mut_ptr(), nulls.as_ptr(), read_only, 0)
            }
            None => pg_sys::SPI_execute_with_args(
                sql.as_ptr(),
                types.len() as c_int,
                types.as_mut_ptr(),
                values.as_mut_ptr(),
                nulls.as_ptr(),
                read_only,
                0,
            ),
        };
        visit_result(status, visit)
    })
}

/// Runs a query that changes nothing.
pub(crate) fn read<T>(
    sql: &str,
    arguments: &[DatumWithOid<'_>],
    each: impl Fn(&Row<'_>) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    collect(each, |visit| visit_selected(sql, arguments, visit))
}

#[inline(never)]
fn visit_selected(sql: &str, arguments: &[DatumWithOid<'_>], visit: Visitor<'_>) -> Result<(), Error> {
    let select = |visit: Visitor<'_>| run(sql, arguments, visit).map(drop);
    as_own_statement(|| select_with_own_snapshot(sql, arguments, visit, select))
}

thread_local! {
    /// The plans of [`look_up`]. They are never freed, since the process may end within one.
    static PLANS: RefCell<BTreeMap<String, &'static OwnedPreparedStatement>> = const { RefCell::new(BTreeMap::new()) };
}

/// Like [`read`], for a fixed query that runs once per object, and reaches each table through an index. Its plan is kept.
/// That plan uses the indexes even if the tables were small when it was made.
pub(crate) fn look_up<T>(
    sql: &str,
    arguments: &[DatumWithOid<'_>],
    each: impl Fn(&Row<'_>) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    collect(each, |visit| visit_looked_up(sql, arguments, visit))
}

#[inline(never)]
fn visit_looked_up(sql: &str, arguments: &[DatumWithOid<'_>], visit: Visitor<'_>) -> Result<(), Error> {
    let settings = [
        (c"plan_cache_mode", c"force_generic_plan"),
        (c"enable_seqscan", c"off"),
        (c"enable_mergejoin", c"off"),
        (c"enable_hashjoin", c"off"),
        (c"enable_material", c"off"),
        (c"jit", c"off"),
    ];
    let select = |visit: Visitor<'_>| {
        Spi::connect(|client| {
            let plan = match PLANS.with_borrow(|plans| plans.get(sql).copied()) {
                Some(plan) => plan,
                None => {
                    let types: Vec<pgrx::PgOid> =
                        arguments.iter().map(|argument| argument.oid().into()).collect();
                    let plan = &*Box::leak(Box::new(
                        client.prepare(statement(sql)?.as_c_str(), &types)?.keep(),
                    ));
                    PLANS.with_borrow_mut(|plans| plans.insert(sql.to_owned(), plan));
                    plan
                }
            };
            visit_all(client.select(plan, None, &encoded(arguments))?, visit)
        })
    };
    let run = || select_with_own_snapshot(sql, arguments, visit, select);
    as_own_statement(|| server::with_settings(&settings, run))
}

/// Runs a query of which at most the first row matters.
pub(crate) fn read_one<T>(
    sql: &str,
    arguments: &[DatumWithOid<'_>],
    each: impl Fn(&Row<'_>) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    Ok(read(sql, arguments, each)?.into_iter().next())
}

/// A cursor that can be read across calls of a function. It is closed with the transaction.
pub(crate) struct Cursor(String);

impl Cursor {
    /// Opens it for a query that changes nothing.
    pub(crate) fn open(sql: &str) -> Result<Cursor, Error> {
        as_own_statement(|| {
            Spi::connect(|client| {
                Ok(Cursor(
                    client
                        .try_open_cursor(statement(sql)?.as_c_str(), &[])?
                        .detach_into_name(),
                ))
            })
        })
    }

    /// The next rows; none at the end.
    pub(crate) fn fetch<T>(
        &self,
        count: i64,
        each: impl Fn(&Row<'_>) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        Spi::connect(|client| {
            let mut cursor = client.find_cursor(&self.0)?;
            let rows = cursor.fetch(count)?.map(|row| each(&Row(row))).collect();
            cursor.detach_into_name();
            rows
        })
    }
}

/// Runs a statement that changes something; returns what it returns.
pub(crate) fn write<T>(
    sql: &str,
    arguments: &[DatumWithOid<'_>],
    each: impl Fn(&Row<'_>) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    collect(each, |visit| visit_returned(sql, arguments, visit).map(drop))
}

#[inline(never)]
fn visit_returned(sql: &str, arguments: &[DatumWithOid<'_>], visit: Visitor<'_>) -> Result<usize, Error> {
    let _running = scope::begin_change();
    as_own_statement(|| {
        if own_snapshot::is_next_users() {
            return run_with_latest_snapshot(sql, arguments, visit);
        }
        // SAFETY: in a transaction; raises during recovery.
        unsafe { pg_sys::GetCurrentTransactionId() };
        run(sql, arguments, visit)
    })
}

/// Runs a statement for its effect; returns how many rows it touched.
pub(crate) fn execute(sql: &str, arguments: &[DatumWithOid<'_>]) -> Result<usize, Error> {
    visit_returned(sql, arguments, &mut |_| Ok(()))
}

/// Like [`execute`], under the current path and with the current author and snapshot, for a statement that evaluates
/// users' expressions.
pub(crate) fn execute_for_user(sql: &str, arguments: &[DatumWithOid<'_>]) -> Result<usize, Error> {
    let _running = scope::begin_change();
    with_standard_syntax(|| {
        Spi::connect_mut(|client| {
            Ok(client
                .update(statement(sql)?.as_c_str(), None, &encoded(arguments))?
                .len())
        })
    })
}

/// Runs statements that pg_dump wrote, one after the other, in the current transaction; settings that they change are as
/// before in the end.
pub(crate) fn run_script(script: &str) -> Result<(), Error> {
    // pg_dump wrote the script's constants under the canonical settings.
    server::with_canonical(|| server::with_settings_restored(|| execute(script, &[]).map(drop)))
}

/// A random UUID.
pub(crate) fn new_uid() -> Result<String, Error> {
    read_one("SELECT pg_catalog.gen_random_uuid()::text", &[], |row| row.get(1))?
        .ok_or(Error::Null { column: 1 })
}

/// The xids of the running and prepared transactions of this database, except the current one. `among` restricts the
/// result.
pub(crate) fn running_transactions(among: Option<&[String]>) -> Result<Vec<String>, Error> {
    read(
        "SELECT transactionid::text FROM pg_catalog.pg_locks \
          WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted \
            AND pid IS DISTINCT FROM pg_catalog.pg_backend_pid() \
            AND (pid IN (SELECT a.pid FROM pg_catalog.pg_stat_activity a WHERE a.datname = pg_catalog.current_database()) \
                 OR transactionid IN (SELECT p.transaction FROM pg_catalog.pg_prepared_xacts p \
                                       WHERE p.database = pg_catalog.current_database())) AND ($1 IS NULL OR transactionid::text = ANY ($1))",
        &[among.map(<[String]>::to_vec).into()],
        |row| row.get(1),
    )
}

/// An unpredictable number.
pub(crate) fn random_key() -> Result<i64, Error> {
    let uid = new_uid()?.replace('-', "");
    let number = uid.get(..16).and_then(|hex| u64::from_str_radix(hex, 16).ok());
    number.map(u64::cast_signed).ok_or(Error::Content {
        table: "gen_random_uuid()",
        reason: uid,
    })
}

/// The current time in ISO 8601, which every session reads alike.
pub(crate) fn now_text() -> Result<String, Error> {
    read_one(
        "SELECT pg_catalog.to_jsonb(pg_catalog.now()) #>> '{}'",
        &[],
        |row| row.get(1),
    )?
    .ok_or(Error::Null { column: 1 })
}

/// The prefix of the logical message that marks a position in the stream. A subscriber that receives it records and
/// reports its progress at once.
pub(crate) const SYNC_MESSAGE: &str = "pg_ha.sync";

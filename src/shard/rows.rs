//! Query results as Rust values, by way of JSON. No query here assigns a transaction id.

use pgrx::JsonB;
use pgrx::datum::DatumWithOid;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::pg::error::SqlResult;
use crate::pg::{bgworker, spi};

/// The rows of a query, each as a struct with its columns' names.
pub(super) fn rows<T: DeserializeOwned>(query: &str, arguments: &[DatumWithOid<'_>]) -> SqlResult<Vec<T>> {
    let query = format!("SELECT coalesce(jsonb_agg(result), '[]') FROM ({query}) AS result");
    one(&query, arguments)
}

/// The only value of a query. It sees all that is committed, and this transaction's own changes.
pub(super) fn one<T: DeserializeOwned>(query: &str, arguments: &[DatumWithOid<'_>]) -> SqlResult<T> {
    let query = format!("SELECT to_jsonb(({query}))");
    let value =
        bgworker::with_latest_snapshot(|| spi::read_one(&query, arguments, |row| row.maybe::<JsonB>(1)))?;
    serde_json::from_value(value.flatten().map_or(Value::Null, |json| json.0)).map_err(|error| {
        report!(ERRCODE_INTERNAL_ERROR, "unexpected result of a catalog query")
            .detail(format!("The result could not be read: {error}."))
    })
}

/// Runs `work` in a transaction of a worker, which an error rolls back.
pub(super) fn in_transaction<T>(work: impl FnOnce() -> SqlResult<T>) -> SqlResult<T> {
    Ok(bgworker::in_transaction(|| crate::pg::error::or_raise(work()))?)
}

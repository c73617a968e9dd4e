//! What the sessions on both servers have in common: their settings, transactions, and rows as values.

use pg_ha_model::session;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::connection::{Connection, Parameter};
use crate::terminal::error::{Context, Error, Result};

/// The SQLSTATE of a full lock table.
pub(crate) const OUT_OF_MEMORY: &str = "53200";
pub(crate) const DEADLOCK: &str = "40P01";
/// The SQLSTATEs of the command's own errors: a change cannot be carried over; the subscription cannot apply a transaction.
pub(crate) const UNSUPPORTED: &str = "0A000";
pub(crate) const APPLY_FAILS: &str = "55000";

pub(crate) const APPLICATION: &str = "pg_ha import";

/// With these, both servers write a value as the same text and read it back, and no long step is cut short. A row that a
/// policy would hide is an error, and the planner evaluates no check.
pub(crate) const SETTINGS: [(&str, &str); 14] = [
    ("row_security", "off"),
    ("constraint_exclusion", "off"),
    ("TimeZone", "UTC"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("lc_monetary", "C"),
    ("xmloption", "content"),
    ("array_nulls", "on"),
    ("standard_conforming_strings", "on"),
    ("quote_all_identifiers", "off"),
    ("default_transaction_read_only", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
];

/// libpq's `options`: the user's own, and then [`SETTINGS`].
pub(crate) fn options(own: Option<&str>) -> String {
    let ours: String = SETTINGS
        .iter()
        .map(|(name, value)| session::option(name, value))
        .collect();
    format!("{}{ours}", own.unwrap_or_default())
        .trim_start()
        .to_owned()
}

/// The user's own part of [`options`].
pub(crate) fn own_options(all: &str) -> &str {
    let (name, value) = SETTINGS[0];
    let first = session::option(name, value);
    all.split_once(first.trim_start()).map_or(all, |(own, _)| own)
}

pub(crate) fn execute_all<S: AsRef<str>>(
    connection: &Connection,
    statements: impl IntoIterator<Item = S>,
) -> Result<()> {
    statements
        .into_iter()
        .try_for_each(|statement| connection.execute(statement.as_ref(), &[]))
}

pub(crate) fn transaction<T>(connection: &Connection, work: impl FnOnce() -> Result<T>) -> Result<T> {
    connection.execute("BEGIN", &[])?;
    let value = work().inspect_err(|_| _ = connection.execute("ROLLBACK", &[]))?;
    connection.execute("COMMIT", &[]).map(|()| value)
}

/// Runs `work` within a transaction that outlives its failure. Returns the error, unless the server has gone away.
pub(crate) fn attempt(connection: &Connection, work: impl FnOnce() -> Result<()>) -> Result<Option<Error>> {
    connection.execute("SAVEPOINT attempt", &[])?;
    let error = failure(work())?;
    if error.is_some() {
        connection.execute("ROLLBACK TO attempt", &[])?;
    }
    connection.execute("RELEASE attempt", &[]).map(|()| error)
}

/// The error of a statement, unless the server has gone away.
pub(crate) fn failure(outcome: Result<()>) -> Result<Option<Error>> {
    match outcome {
        Err(error) if error.is_transient() => Err(error),
        outcome => Ok(outcome.err()),
    }
}

/// An error of the command's own, by whose SQLSTATE a caller decides.
pub(crate) fn error(sqlstate: &str, message: String) -> Error {
    Error {
        of_server: Some(Box::new([sqlstate.to_owned(), String::new()])),
        ..Error::new(message)
    }
}

/// The rows of a query, with a field for each column.
pub(crate) fn rows<T: DeserializeOwned>(
    connection: &Connection,
    sql: &str,
    parameters: &[&dyn Parameter],
) -> Result<Vec<T>> {
    let texts = connection.column(&format!("SELECT to_json(q) FROM ({sql}\n) q"), parameters)?;
    texts.iter().map(|text| parse(text)).collect()
}

/// The only row of a query.
pub(crate) fn row<T: DeserializeOwned>(
    connection: &Connection,
    sql: &str,
    parameters: &[&dyn Parameter],
) -> Result<T> {
    let found = rows(connection, sql, parameters)?.pop();
    found.ok_or_else(|| Error::new("could not read the server's answer: it has no row"))
}

pub(crate) fn parse<T: DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json).context(|| "could not read the server's answer".to_owned())
}

/// A value as JSON. A list becomes a parameter for `json_array_elements_text()`.
pub(crate) fn json<T: Serialize + ?Sized>(value: &T) -> String {
    // Only a map whose keys are no strings could fail.
    serde_json::to_string(value).unwrap_or_default()
}

/// Says in which database an error has happened.
pub(crate) fn in_database<T>(name: &str, outcome: Result<T>) -> Result<T> {
    outcome.map_err(|error| error.within(&format!("database \"{name}\"")))
}

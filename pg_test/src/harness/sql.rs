//! SQL sessions for scenarios: text statements, text results, and errors with all their fields.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use openssl::ssl::{SslConnector, SslMethod, SslVerifyMode};
use postgres::error::DbError;
use postgres::{Client, Config, NoTls, SimpleQueryMessage};
use postgres_openssl::MakeTlsConnector;
pub(crate) use testkit::group::literal;

pub(crate) type Row = Vec<Option<String>>;

/// TLS that accepts any certificate, as libpq does by default.
pub(crate) fn any_certificate() -> Result<MakeTlsConnector> {
    let mut builder = SslConnector::builder(SslMethod::tls_client())?;
    builder.set_verify(SslVerifyMode::NONE);
    Ok(MakeTlsConnector::new(builder.build()))
}

/// One connection. Rows come as text, as psql would show them.
pub(crate) struct Session {
    client: Client,
    label: String,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Session({})", self.label)
    }
}

impl Session {
    pub(crate) fn connect(socket_directory: &Path, port: u16, database: &str, label: &str) -> Result<Self> {
        Self::connect_with(socket_directory, port, database, label, "")
    }

    /// Connects with further startup options.
    pub(crate) fn connect_with(
        socket_directory: &Path,
        port: u16,
        database: &str,
        label: &str,
        options: &str,
    ) -> Result<Self> {
        let client = Config::new()
            .host_path(socket_directory)
            .port(port)
            .user("postgres")
            .dbname(database)
            .application_name("pg_ha_test")
            .connect_timeout(testkit::slowed(Duration::from_secs(10)))
            // No statement of a scenario is meant to run longer; a hang becomes an error that names it.
            .options(&format!(
                "-c statement_timeout=120s -c client_min_messages=warning {options}"
            ))
            .connect(NoTls)
            .with_context(|| format!("connecting to {label}, database {database}"))?;
        Ok(Self {
            client,
            label: format!("{label}/{database}"),
        })
    }

    pub(crate) fn of(client: Client, label: &str) -> Self {
        Self {
            client,
            label: label.to_owned(),
        }
    }

    /// The rows of the last statement that returned any.
    pub(crate) fn rows(&mut self, sql: &str) -> Result<Vec<Row>> {
        let messages = self
            .client
            .simple_query(sql)
            .with_context(|| format!("{}: {sql}", self.label))?;
        let mut rows = Vec::new();
        for message in messages {
            match message {
                SimpleQueryMessage::RowDescription(_) => rows.clear(),
                SimpleQueryMessage::Row(row) => {
                    rows.push(
                        (0..row.len())
                            .map(|column| row.get(column).map(str::to_owned))
                            .collect(),
                    );
                }
                _ => {}
            }
        }
        Ok(rows)
    }

    pub(crate) fn exec(&mut self, sql: &str) -> Result<()> {
        self.rows(sql).map(drop)
    }

    /// The single value of a single row; NULL is None.
    pub(crate) fn value(&mut self, sql: &str) -> Result<Option<String>> {
        let rows = self.rows(sql)?;
        match rows.as_slice() {
            [row] if row.len() == 1 => Ok(row[0].clone()),
            _ => bail!(
                "{}: expected one row of one column, got {rows:?} from: {sql}",
                self.label
            ),
        }
    }

    /// The single value, which must be there.
    pub(crate) fn text(&mut self, sql: &str) -> Result<String> {
        self.value(sql)?
            .ok_or_else(|| anyhow!("{}: NULL from: {sql}", self.label))
    }

    pub(crate) fn number(&mut self, sql: &str) -> Result<i64> {
        let text = self.text(sql)?;
        text.parse()
            .with_context(|| format!("{}: not a number: {text:?} from: {sql}", self.label))
    }
}

thread_local! {
    /// None outside of all waiting.
    static SESSION_CACHE: RefCell<Option<BTreeMap<(PathBuf, String), Session>>> = const { RefCell::new(None) };
}

/// While this guard exists, queries on this thread reuse their sessions. A new session for every poll would cost a
/// server more than the query.
#[derive(Debug)]
pub(crate) struct SessionCacheGuard {
    /// Not within another one.
    outermost: bool,
}

impl SessionCacheGuard {
    pub(crate) fn new() -> Self {
        SESSION_CACHE.with_borrow_mut(|kept| {
            let outermost = kept.is_none();
            kept.get_or_insert_default();
            Self { outermost }
        })
    }

    /// Takes an idle session from the cache.
    pub(crate) fn take(directory: &Path, database: &str) -> Option<Session> {
        SESSION_CACHE.with_borrow_mut(|kept| {
            kept.as_mut()?
                .remove(&(directory.to_owned(), database.to_owned()))
        })
    }

    /// Keeps one that has answered well.
    pub(crate) fn put(directory: &Path, database: &str, session: Session) {
        SESSION_CACHE.with_borrow_mut(|kept| {
            if let Some(kept) = kept {
                kept.insert((directory.to_owned(), database.to_owned()), session);
            }
        });
    }
}

impl Drop for SessionCacheGuard {
    fn drop(&mut self) {
        if self.outermost {
            SESSION_CACHE.take();
        }
    }
}

/// The error that a server returned for a statement.
#[derive(Debug, Clone)]
pub(crate) struct ServerError {
    pub(crate) sqlstate: String,
    pub(crate) message: String,
    pub(crate) detail: String,
    pub(crate) hint: String,
}

impl std::fmt::Display for ServerError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "[{}] {}\n      DETAIL: {}\n      HINT: {}",
            self.sqlstate, self.message, self.detail, self.hint
        )
    }
}

impl ServerError {
    pub(crate) fn full_text(&self) -> String {
        format!("{} {} {}", self.message, self.detail, self.hint)
    }
}

/// The server's error inside a chain of context, if it is one.
pub(crate) fn server_error(error: &anyhow::Error) -> Option<ServerError> {
    let server: &DbError = error
        .chain()
        .find_map(|cause| cause.downcast_ref::<postgres::Error>()?.as_db_error())?;
    Some(ServerError {
        sqlstate: server.code().code().to_owned(),
        message: server.message().to_owned(),
        detail: server.detail().unwrap_or_default().to_owned(),
        hint: server.hint().unwrap_or_default().to_owned(),
    })
}

/// A password that a scenario uses in connection strings: it must never come back, not in an answer, not in a
/// view, not in the server's log.
pub(crate) const SECRET: &str = "s3cret-Pa55word";

/// Rows as a small table for messages.
pub(crate) fn show(rows: &[Row]) -> String {
    if rows.is_empty() {
        return "(no rows)".to_owned();
    }
    let line = |row: &Row| {
        row.iter()
            .map(|cell| cell.as_deref().unwrap_or("NULL"))
            .collect::<Vec<_>>()
            .join(" | ")
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

//! The application: clients that add rows to a table without a unique key for them, and never repeat a write.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use postgres_openssl::MakeTlsConnector;

use crate::faults::in_namespace;
use crate::harness::sql::any_certificate;
use crate::harness::wait::{self, Probe};
use crate::workload::list_append::errors::{self, BROKEN, Outcome};

pub(super) const TABLE: &str =
    "CREATE TABLE ledger (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, token bigint, item every.pair)";
const PAUSE: Duration = Duration::from_millis(100);

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The writes of all clients. A write's token is its index.
#[derive(Debug, Clone, Default)]
pub(super) struct Writes(Vec<(&'static str, Outcome)>);

impl Writes {
    /// The tokens that this database has acknowledged.
    pub(super) fn acknowledged(&self, database: &str) -> impl Iterator<Item = usize> {
        let writes = self.0.iter().enumerate();
        let acknowledged =
            writes.filter(move |(_, write)| write.0 == database && write.1 == Outcome::Committed);
        acknowledged.map(|(token, _)| token)
    }

    /// What is wrong with a database that has these tokens, which were read after this copy was taken.
    pub(super) fn judge(&self, database: &str, tokens: &[usize]) -> Option<String> {
        let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
        for token in tokens {
            *counts.entry(*token).or_default() += 1;
        }
        let lost = Vec::from_iter(self.acknowledged(database).filter(|it| !counts.contains_key(it)));
        let doubled = Vec::from_iter(counts.keys().filter(|token| counts[*token] > 1));
        let has_failed = |token: &&usize| self.0.get(**token) == Some(&(database, Outcome::NotCommitted));
        let failed = Vec::from_iter(counts.keys().filter(has_failed));
        if lost.is_empty() && doubled.is_empty() && failed.is_empty() {
            return None;
        }
        Some(format!(
            "{database} lacks {} acknowledged rows, from {:?} to {:?}; has {doubled:?} twice; has {failed:?}, which failed",
            lost.len(),
            lost.first(),
            lost.last()
        ))
    }
}

/// An error that a client has got.
pub(super) struct Failure {
    pub(super) code: String,
    pub(super) text: String,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    commits: AtomicUsize,
    failures: Mutex<Vec<Failure>>,
}

/// It writes until it is dropped. Nothing waits for its thread, since a router may hold that for minutes.
pub(super) struct Client {
    label: String,
    shared: Arc<Shared>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.stop.store(true, SeqCst);
    }
}

impl Client {
    /// The number of commits at which writes of both kinds have begun after now, and succeeded.
    pub(super) fn goal(&self) -> usize {
        self.shared.commits.load(SeqCst) + 3
    }

    pub(super) fn await_progress(&self, limit: Duration) -> Result<()> {
        self.await_commits(self.goal(), limit)
    }

    pub(super) fn await_commits(&self, wanted: usize, limit: Duration) -> Result<()> {
        wait::until(&format!("the client of {} writes", self.label), limit, || {
            let failures = locked(&self.shared.failures);
            let last = failures.last().map_or("no answer", |failure| &failure.text);
            Ok(Probe::when(self.shared.commits.load(SeqCst) >= wanted, last))
        })
    }

    /// Its errors since the last call.
    pub(super) fn take_failures(&self) -> Vec<Failure> {
        std::mem::take(&mut locked(&self.shared.failures))
    }
}

pub(super) struct Application {
    /// The network namespace of its host.
    namespace: String,
    writes: Arc<Mutex<Writes>>,
}

impl Application {
    pub(super) fn new(namespace: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            writes: Arc::default(),
        }
    }

    /// Starts a client as the database's owner. `place` has the host and the port of a connection string.
    pub(super) fn client(&self, place: &str, database: &'static str, password: &str) -> Client {
        let shared = Arc::new(Shared::default());
        let label = format!("{database} at {place}");
        let writer = Writer {
            label: label.clone(),
            login: format!("{place} dbname={database} user={database} password={password}"),
            database,
            writes: Arc::clone(&self.writes),
            shared: Arc::clone(&shared),
        };
        let namespace = self.namespace.clone();
        std::thread::spawn(move || {
            in_namespace(&namespace, || {
                writer.run(&any_certificate()?);
                Ok(())
            })
        });
        Client { label, shared }
    }

    pub(super) fn writes(&self) -> Writes {
        locked(&self.writes).clone()
    }

    pub(super) fn next_token(&self) -> usize {
        locked(&self.writes).0.len()
    }

    /// Allows the loss of the writes that have been acknowledged since `kept` was taken.
    pub(super) fn allow_loss(&self, kept: &Writes) {
        for (token, (_, outcome)) in locked(&self.writes).0.iter_mut().enumerate() {
            let is_kept = kept
                .0
                .get(token)
                .is_some_and(|write| write.1 == Outcome::Committed);
            if *outcome == Outcome::Committed && !is_kept {
                *outcome = Outcome::Unknown;
            }
        }
    }
}

struct Writer {
    label: String,
    login: String,
    database: &'static str,
    writes: Arc<Mutex<Writes>>,
    shared: Arc<Shared>,
}

impl Writer {
    fn run(&self, tls: &MakeTlsConnector) {
        while let Err(error) = self.session(tls) {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            locked(&self.shared.failures).push(Failure {
                code: code_of(&error).to_owned(),
                text: format!("{}: {error}: {}", self.label, cause.unwrap_or_default()),
            });
            wait::pause(2 * PAUSE);
            if self.shared.stop.load(SeqCst) {
                break;
            }
        }
    }

    fn session(&self, tls: &MakeTlsConnector) -> Result<(), postgres::Error> {
        let mut client = postgres::Client::connect(&self.login, tls.clone())?;
        while !self.shared.stop.load(SeqCst) {
            self.write(&mut client)?;
            self.shared.commits.fetch_add(1, SeqCst);
            wait::pause(PAUSE);
        }
        Ok(())
    }

    /// Every second write is in a block.
    fn write(&self, client: &mut postgres::Client) -> Result<(), postgres::Error> {
        let mut writes = locked(&self.writes);
        let token = writes.0.len();
        writes.0.push((self.database, Outcome::Unknown));
        drop(writes);
        let insert = format!("INSERT INTO ledger (token, item) VALUES ({token}, '({token},tea)')");
        let statements = match self.shared.commits.load(SeqCst) % 2 {
            0 => vec![insert.as_str()],
            _ => vec!["BEGIN", &insert, "COMMIT"],
        };
        for (number, statement) in (1..).zip(&statements) {
            if let Err(error) = client.batch_execute(statement) {
                if let Some((outcome, _)) = errors::meaning(code_of(&error), number == statements.len()) {
                    locked(&self.writes).0[token].1 = outcome;
                }
                return Err(error);
            }
        }
        locked(&self.writes).0[token].1 = Outcome::Committed;
        Ok(())
    }
}

fn code_of(error: &postgres::Error) -> &str {
    error.code().map_or(BROKEN, |state| state.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_doubled_and_failed_rows_are_found() {
        let writes = Writes(vec![
            ("shop", Outcome::Committed),
            ("wiki", Outcome::Committed),
            ("shop", Outcome::NotCommitted),
            ("shop", Outcome::Unknown),
        ]);
        for tokens in [&[0][..], &[0, 3], &[0, 4]] {
            assert_eq!(writes.judge("shop", tokens), None, "{tokens:?}");
        }
        for tokens in [&[3][..], &[0, 0], &[0, 3, 3], &[0, 2]] {
            assert!(writes.judge("shop", tokens).is_some(), "{tokens:?}");
        }
    }
}

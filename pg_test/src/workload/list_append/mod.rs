//! The list-append test: clients read lists and append to them in serializable transactions, and never repeat one. Their
//! [`history`] must have a serial order, and each of its [`errors`] must be true.
//!
//! They speak the protocol themselves, because the driver reports a fatal error such as 08007 as a closed connection.

pub(crate) mod errors;
mod history;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use self::errors::{Next, Outcome};
pub(crate) use self::history::{Anomalies, Anomaly};
use self::history::{Lists, Transaction};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{self, Answer, SYNC, Wire};
use crate::runner::scenario::Stage;

/// To be run by [`ROLE`]. Its setting makes single statements serializable too.
pub(crate) const SCHEMA: &str = "CREATE TABLE lists (key bigint PRIMARY KEY, items bigint[] NOT NULL);
     INSERT INTO lists SELECT generate_series(0, 399), '{}';
     ALTER ROLE CURRENT_USER SET default_transaction_isolation = 'serializable'";
const KEYS: i64 = 400;
/// So many lists are in use at a time. The next ones follow after so many transactions, which keeps the lists short.
const ACTIVE_KEYS: i64 = 4;
const TRANSACTIONS_PER_KEYS: i64 = 200;

/// The role that the clients log in as.
const ROLE: &str = "app";
/// Prepared once for each connection, so a router must carry it to other backends. Its parameter is the key and the item.
const APPEND: &str = "UPDATE lists SET items = items || ($1::bigint[])[2] WHERE key = ($1::bigint[])[1]";

const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);
const CONNECT_PAUSE: Duration = Duration::from_millis(200);
/// A failover that follows several others waits for up to a minute.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(100);

/// The requests that make up a transaction. A router treats each form differently when it loses the primary.
#[derive(Debug, Clone, Copy)]
enum Form {
    /// `BEGIN`, a read, two appends and `COMMIT`.
    Block,
    /// Single statements outside a block.
    Append,
    AppendReturning,
    Read,
}

const FORMS: [Form; 6] = [
    Form::Block,
    Form::Block,
    Form::Block,
    Form::Append,
    Form::AppendReturning,
    Form::Read,
];

#[derive(Debug, Default)]
struct Record {
    history: Vec<Transaction>,
    /// By client: when its last write began that was acknowledged.
    written: BTreeMap<usize, Instant>,
    /// Answers that no client should get.
    unexpected: Vec<String>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    next_id: AtomicI64,
    record: Mutex<Record>,
}

impl Shared {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The clients. They stop when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct ListAppend {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl ListAppend {
    /// Starts a client, in the network of the calling thread. It uses the first of these servers that takes its login.
    pub(crate) fn add_client(&mut self, seed: u64, servers: &[&Node], port: fn(&Node) -> u16) -> Result<()> {
        let (shared, index) = (Arc::clone(&self.shared), self.clients.len());
        let mut random = fastrand::Rng::with_seed(seed ^ index as u64);
        let mut hosts = Vec::new();
        for &node in servers {
            hosts.push((
                SocketAddr::new(node.address.parse()?, port(node)),
                node.database.clone(),
            ));
        }
        self.clients.push(thread::spawn(move || {
            let mut session = None;
            while !shared.stop.load(Relaxed) {
                session = session.or_else(|| {
                    hosts
                        .iter()
                        .find_map(|(address, database)| connect(*address, database))
                });
                session.take_if(|client| !run_one(&shared, index, client, &mut random));
                wait::pause(if session.is_some() { PAUSE } else { CONNECT_PAUSE });
            }
        }));
        Ok(())
    }

    /// How many clients have committed a write that began after this time.
    pub(crate) fn writers_since(&self, time: Instant) -> usize {
        let record = self.shared.record();
        record.written.values().filter(|began| **began > time).count()
    }

    /// Waits until each client has committed another write.
    pub(crate) fn wait_writing(&self) -> Result<()> {
        let since = Instant::now();
        wait::until("all clients append", PROGRESS_TIMEOUT, || {
            let count = self.writers_since(since);
            let last = self.shared.record().history.last().map(|one| one.message.clone());
            Ok(Probe::when(
                count == self.clients.len(),
                format!("{count} do; the last error: {last:?}"),
            ))
        })
    }

    /// Stops the clients, waits until these servers have the same lists, and judges the history.
    pub(crate) fn anomalies(self, stage: &Stage, servers: &[&Node]) -> Result<Anomalies> {
        self.shared.stop.store(true, Relaxed);
        wait::until("each client has its last answer", TIMEOUT, || {
            Ok(Probe::when(
                self.clients.iter().all(JoinHandle::is_finished),
                "one waits",
            ))
        })?;
        let lists = wait::until("all servers have the same lists", TIMEOUT, || {
            let mut all = servers
                .iter()
                .map(|node| final_lists(node))
                .collect::<Result<Vec<_>>>()?;
            all.dedup();
            Ok(match (all.pop(), all.is_empty()) {
                (Some(lists), true) => Probe::Ready(lists),
                _ => Probe::NotYet(format!("{}they differ", crate::harness::wrong_rows::MARK)),
            })
        })?;
        let record = self.shared.record();
        stage.measured(summary(&record.history, &lists));
        let anomalies = history::check(&record.history, &lists);
        let unexpected: Vec<_> = record.unexpected.iter().take(5).collect();
        ensure!(
            unexpected.is_empty() || !anomalies.is_empty(),
            "clients got answers that the manual does not list: {unexpected:?}"
        );
        Ok(anomalies)
    }

    /// As [`Self::anomalies`], and fails if there is one.
    pub(crate) fn check(self, stage: &Stage, servers: &[&Node]) -> Result<()> {
        let anomalies = self.anomalies(stage, servers)?;
        let line = |(anomaly, examples): (&Anomaly, &Vec<String>)| {
            format!(
                "{anomaly:?}, {} times: {:?}",
                examples.len(),
                &examples[..examples.len().min(3)]
            )
        };
        let lines: Vec<String> = anomalies.iter().map(line).collect();
        ensure_rows!(lines.is_empty(), "{}", lines.join("\n"));
        Ok(())
    }

    /// As [`Self::check`], for a run in which serialization failures are the only errors to expect.
    pub(crate) fn check_without_faults(self, stage: &Stage, servers: &[&Node]) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        self.check(stage, servers)?;
        let record = shared.record();
        let other = record
            .history
            .iter()
            .find(|one| !["", "40001"].contains(&one.code.as_str()));
        ensure!(other.is_none(), "a transaction has failed: {other:?}");
        Ok(())
    }
}

impl Drop for ListAppend {
    fn drop(&mut self) {
        self.shared.stop.store(true, Relaxed);
    }
}

fn connect(address: SocketAddr, database: &str) -> Option<Wire> {
    let mut client = Wire::connect_to(address, ROLE, database, LOGIN_TIMEOUT).ok()?;
    let answer = client.ask(&[&wire::parse("append", APPEND), SYNC]).ok()?;
    (answer.status.is_some() && answer.lines.is_empty()).then_some(client)
}

/// Runs and records one transaction. Returns whether the connection can be used again.
fn run_one(shared: &Shared, index: usize, client: &mut Wire, random: &mut fastrand::Rng) -> bool {
    let id = shared.next_id.fetch_add(1, Relaxed);
    let first_key = id / TRANSACTIONS_PER_KEYS * ACTIVE_KEYS % KEYS;
    let keys = [(); 3].map(|()| first_key + random.i64(0..ACTIVE_KEYS));
    let mut attempt = Attempt {
        transaction: Transaction {
            id,
            reads: Lists::new(),
            appends: [].into(),
            outcome: Outcome::Committed,
            code: String::new(),
            message: String::new(),
            began: Instant::now(),
            ended: Instant::now(),
        },
        client,
        may_commit: true,
    };
    let result = attempt.run(FORMS[random.usize(..FORMS.len())], keys);
    let (mut one, may_commit) = (attempt.transaction, attempt.may_commit);
    one.ended = Instant::now();
    let mut next = None;
    if let Err(error) = result {
        one.message = format!("{error:#}");
        let (outcome, then) = errors::meaning(&one.code, may_commit).unwrap_or_else(|| {
            shared
                .record()
                .unexpected
                .push(format!("{} {}", one.code, one.message));
            (Outcome::Unknown, Next::Reconnect)
        });
        (one.outcome, next) = (outcome, Some(then));
    } else if !one.appends.is_empty() {
        shared.record().written.insert(index, one.began);
    }
    shared.record().history.push(one);
    next.is_none_or(|next| next == Next::RollBack && client.run("ROLLBACK").is_ok())
}

/// A transaction that is under way.
struct Attempt<'a> {
    transaction: Transaction,
    client: &'a mut Wire,
    /// Whether the last request can commit.
    may_commit: bool,
}

impl Attempt<'_> {
    fn run(&mut self, form: Form, keys: [i64; 3]) -> Result<()> {
        match form {
            Form::Read => self.read(keys[0]),
            Form::Append => self.append(keys[0]),
            Form::AppendReturning => {
                let (key, id) = (keys[0], self.transaction.id);
                self.transaction.appends.insert(key);
                let sql = format!(
                    "UPDATE lists SET items = items || {id}::bigint WHERE key = {key} RETURNING items"
                );
                let mut items = items(&self.request(&[&wire::query(&sql)], "UPDATE 1")?)?;
                ensure!(
                    items.pop() == Some(id),
                    "the append of {id} has returned another item"
                );
                self.transaction.reads.insert(key, items);
                Ok(())
            }
            Form::Block => {
                self.may_commit = false;
                self.request(&[&wire::query("BEGIN ISOLATION LEVEL SERIALIZABLE")], "BEGIN")?;
                self.read(keys[0])?;
                // In the order of the keys, since a deadlock takes a second.
                self.append(keys[1].min(keys[2]))?;
                if keys[1] != keys[2] {
                    self.append(keys[1].max(keys[2]))?;
                }
                self.may_commit = true;
                self.request(&[&wire::query("COMMIT")], "COMMIT").map(drop)
            }
        }
    }

    /// After an error or the connection's end, the transaction has its code. Any other failure leaves that empty.
    fn request(&mut self, messages: &[&[u8]], completion: &str) -> Result<Answer> {
        let answer = self.client.ask(messages).unwrap_or_default();
        let error = answer.lines.iter().find_map(|line| line.strip_prefix("ERROR "));
        if let Some(code) = error.or(answer.status.is_none().then_some(errors::BROKEN)) {
            code.clone_into(&mut self.transaction.code);
            bail!("{}", answer.message);
        }
        ensure!(
            answer.completion == completion,
            "expected {completion}, got {answer:?}"
        );
        Ok(answer)
    }

    fn read(&mut self, key: i64) -> Result<()> {
        let parse = wire::parse("", &format!("SELECT items FROM lists WHERE key = {key}"));
        let items = items(&self.request(&[&parse, &wire::execute(""), SYNC], "SELECT 1")?)?;
        self.transaction.reads.insert(key, items);
        Ok(())
    }

    fn append(&mut self, key: i64) -> Result<()> {
        self.transaction.appends.insert(key);
        let parameter = format!("{{{key},{}}}", self.transaction.id);
        let bind = wire::bind("append", Some((false, parameter.as_bytes())), false);
        let execute = wire::message(b'E', &[&[0; 5]]);
        self.request(&[&bind, &execute, SYNC], "UPDATE 1").map(drop)
    }
}

/// The array that is an answer's only value.
fn items(answer: &Answer) -> Result<Vec<i64>> {
    let array = answer.lines.first().context("an answer has no row")?;
    let items = array.split(['{', ',', '}']).filter(|item| !item.is_empty());
    Ok(items.map(str::parse).collect::<Result<_, _>>()?)
}

fn final_lists(node: &Node) -> Result<Lists> {
    let mut lists = Lists::new();
    let sql =
        "SELECT key, item FROM lists, unnest(items) WITH ORDINALITY i (item, place) ORDER BY key, place";
    for row in node.rows(sql)? {
        let numbers = row.iter().flatten().map(|text| text.parse());
        let numbers = numbers.collect::<Result<Vec<i64>, _>>()?;
        lists.entry(numbers[0]).or_default().push(numbers[1]);
    }
    Ok(lists)
}

/// How often each answer came, and how many writes of unknown outcome had committed.
fn summary(history: &[Transaction], lists: &Lists) -> String {
    let mut counts: BTreeMap<(Outcome, &str), usize> = BTreeMap::new();
    for one in history {
        *counts.entry((one.outcome, &one.code)).or_default() += 1;
    }
    let is_stored = |one: &&Transaction| lists.values().any(|list| list.contains(&one.id));
    let unknown = history.iter().filter(|one| one.outcome == Outcome::Unknown);
    let counts = counts
        .iter()
        .map(|((outcome, code), count)| format!("{count} {outcome:?} {code}").trim_end().to_owned());
    format!(
        "{}; {} of the unknown had committed",
        counts.collect::<Vec<_>>().join(", "),
        unknown.filter(is_stored).count()
    )
}

//! TPC-B through a Service, by clients that reconnect and know which of their transactions were acknowledged.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use postgres::Client;

use super::cluster::Endpoint;
use super::release::{Pod, Release, TIMEOUT, eventually};
use crate::harness::wait::{self, Probe};
use crate::runner::scenario::Stage;
use crate::workload::tpcb::{self, Schema};

/// Enough that each router is likely to have one.
const CLIENTS: usize = 6;
/// Between a client's transactions, and between its attempts to connect.
const PAUSE: Duration = Duration::from_millis(100);
/// How many commits show that the load has got over an event.
const PROGRESS: usize = 60;

/// The acknowledged transactions that are missing, and whether the balances add up.
const CHECK: &str = "SELECT (SELECT count(*) FROM (SELECT unnest($1::bigint[]) EXCEPT SELECT id FROM pgbench_history) m), \
    sum(delta) = ALL (ARRAY[(SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(tbalance) FROM pgbench_tellers), \
    (SELECT sum(bbalance) FROM pgbench_branches)]) FROM pgbench_history";

/// What the clients have seen since the last report.
#[derive(Default)]
struct Period {
    /// The longest time in which no client was acknowledged anything.
    gap: Duration,
    /// The errors of transactions that had begun.
    failures: Vec<String>,
    /// Connections that ended between transactions.
    closed: usize,
    /// Attempts to connect that failed.
    refused: usize,
}

#[derive(Default)]
struct Record {
    acknowledged: Vec<i64>,
    last: Option<Instant>,
    period: Period,
}

#[derive(Default)]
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

/// Whether an event may fail a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Planned,
    Unplanned,
}

/// The clients. They end when this is dropped.
pub(super) struct Load<'a> {
    stage: &'a Stage,
    release: &'a Release<'a>,
    shared: Arc<Shared>,
    /// Transactions that planned events have failed. They do not keep later events from being tested.
    complaints: RefCell<Vec<String>>,
}

impl<'a> Load<'a> {
    pub(super) fn start(stage: &'a Stage, release: &'a Release<'a>) -> Result<Self> {
        let service = release.service("rw")?;
        service.exec(&tpcb::initial_sql(Schema::small(1)).replace("ANALYZE;", ""))?;
        service.exec("ALTER TABLE pgbench_history ADD id bigint PRIMARY KEY")?;
        let shared = Arc::<Shared>::default();
        for _ in 0..CLIENTS {
            let (shared, service) = (Arc::clone(&shared), service.clone());
            thread::spawn(move || run_client(&shared, &service));
        }
        let load = Self {
            stage,
            release,
            shared,
            complaints: RefCell::default(),
        };
        load.await_progress()?;
        load.shared.record().period = Period::default();
        Ok(load)
    }

    pub(super) fn await_progress(&self) -> Result<()> {
        let before = self.shared.record().acknowledged.len();
        wait::until("the clients commit", TIMEOUT, || {
            let record = self.shared.record();
            let seen = format!(
                "{} refused; {:?}",
                record.period.refused,
                record.period.failures.last()
            );
            Ok(Probe::when(record.acknowledged.len() >= before + PROGRESS, seen))
        })
    }

    /// Waits for a whole group after an event, checks every member's rows, and records what the clients have seen.
    pub(super) fn check(&self, what: &str, event: Event, members: usize) -> Result<Vec<Pod>> {
        let check = || -> Result<Vec<Pod>> {
            let pods = self.release.await_members(members)?;
            self.await_progress()?;
            let acknowledged = self.shared.record().acknowledged.clone();
            for pod in pods.iter().filter(|pod| !pod.name.contains("witness")) {
                check_rows(&self.release.server(pod)?, &acknowledged)
                    .with_context(|| format!("on {}", pod.name))?;
            }
            let period = std::mem::take(&mut self.shared.record().period);
            let report = format!(
                "write gap {:.1} s, {} failed transactions, {} connections closed, {} refused",
                period.gap.as_secs_f64(),
                period.failures.len(),
                period.closed,
                period.refused
            );
            if event == Event::Planned && !period.failures.is_empty() {
                let complaint = format!("{what}: {:?}", period.failures);
                self.complaints.borrow_mut().push(complaint);
            }
            self.stage.measured(format!("{what}: {report}"));
            Ok(pods)
        };
        check().with_context(|| what.to_owned())
    }

    pub(super) fn finish(self) -> Result<()> {
        let complaints = self.complaints.take();
        ensure!(
            complaints.is_empty(),
            "transactions have failed:\n{}",
            complaints.join("\n")
        );
        Ok(())
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// A standby may need a moment for the last rows. One that was lost never arrives, since no id is sent twice.
fn check_rows(server: &Endpoint, acknowledged: &[i64]) -> Result<()> {
    let is_balanced: bool = eventually("all acknowledged rows are there", || {
        let row = server.connect()?.query_one(CHECK, &[&acknowledged])?;
        Ok(match row.get::<_, i64>(0) {
            0 => Probe::Ready(row.get(1)),
            missing => Probe::NotYet(format!("{missing} of {} are missing", acknowledged.len())),
        })
    })?;
    ensure_rows!(is_balanced, "an update was lost");
    Ok(())
}

fn run_client(shared: &Shared, service: &Endpoint) {
    let mut session = None;
    while !shared.stop.load(Ordering::Relaxed) {
        wait::pause(PAUSE);
        let Some(mut client) = session.take().or_else(|| service.connect().ok()) else {
            shared.record().period.refused += 1;
            continue;
        };
        let id = shared.next_id.fetch_add(1, Ordering::Relaxed);
        let result = client
            .batch_execute("BEGIN")
            .map(|()| transaction(&mut client, id));
        let mut record = shared.record();
        match result {
            Ok(Ok(())) => {
                let now = Instant::now();
                let previous = record.last.replace(now).unwrap_or(now);
                record.period.gap = record.period.gap.max(now - previous);
                record.acknowledged.push(id);
                session = Some(client);
            }
            Err(error) if has_closed(&error) => record.period.closed += 1,
            Err(error) | Ok(Err(error)) => record
                .period
                .failures
                .push(format!("{:#}", anyhow::Error::new(error))),
        }
    }
}

/// Whether the connection has ended, as opposed to an error within it.
fn has_closed(error: &postgres::Error) -> bool {
    error
        .as_db_error()
        .is_none_or(|error| error.severity() == "FATAL")
}

/// The rest of a transaction that has begun, with a round trip per statement.
fn transaction(client: &mut Client, id: i64) -> Result<(), postgres::Error> {
    let (account, teller, delta) = (
        fastrand::u32(1..=1000),
        fastrand::u32(1..=10),
        fastrand::i32(-5000..=5000),
    );
    let statements = [
        format!("UPDATE pgbench_accounts SET abalance = abalance + {delta} WHERE aid = {account}"),
        format!("SELECT abalance FROM pgbench_accounts WHERE aid = {account}"),
        format!("UPDATE pgbench_tellers SET tbalance = tbalance + {delta} WHERE tid = {teller}"),
        format!("UPDATE pgbench_branches SET bbalance = bbalance + {delta} WHERE bid = 1"),
        format!("INSERT INTO pgbench_history VALUES ({teller}, 1, {account}, {delta}, now(), NULL, {id})"),
        "COMMIT".to_owned(),
    ];
    statements
        .iter()
        .try_for_each(|statement| client.batch_execute(statement))
}

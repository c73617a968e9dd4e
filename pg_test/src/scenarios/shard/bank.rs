//! A bank: accounts on several shards, and clients that transfer money between them through the coordinator's routers.
//!
//! Each transfer leaves a row in `legs` beside either account, so half a transfer shows in the total and in those rows.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::site::{LONG_TIMEOUT, Login, Site};
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe};

const ACCOUNTS: i64 = 400;
const CLIENTS: usize = 3;
const PAUSE: Duration = Duration::from_millis(20);

/// Every account starts with 1000.
pub(super) fn create(session: &mut Session, shards: u32) -> Result<()> {
    for statement in [
        "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint NOT NULL)",
        "CREATE TABLE legs (account int, transfer bigint, amount bigint NOT NULL, PRIMARY KEY (account, transfer))",
        &format!("SELECT create_distributed_table('accounts', 'id', shard_count => {shards})"),
        "SELECT create_distributed_table('legs', 'account', colocate_with => 'accounts')",
        &format!("INSERT INTO accounts SELECT generate_series(1, {ACCOUNTS}), 1000"),
    ] {
        session.exec(statement)?;
    }
    Ok(())
}

/// The accounts of each group, or of each shard if one group has them all.
pub(super) fn accounts_by_place(session: &mut Session) -> Result<Vec<Vec<i32>>> {
    let mut places = Vec::new();
    for place in ["groupid", "shardid"] {
        let rows = session.rows(&format!(
            "SELECT string_agg(id::text, ' ' ORDER BY id) FROM generate_series(1, {ACCOUNTS}) AS id \
             JOIN pg_dist_placement ON shardid = get_shard_id_for_distribution_column('accounts', id) \
             GROUP BY {place} ORDER BY {place}"
        ))?;
        places.clear();
        for ids in rows.into_iter().flatten().flatten() {
            places.push(ids.split(' ').map(str::parse).collect::<Result<_, _>>()?);
        }
        if places.len() > 1 {
            break;
        }
    }
    Ok(places)
}

/// Checks the total, and that every transfer is whole. Returns the transfers. Nothing may write meanwhile.
pub(super) fn audit(session: &mut Session) -> Result<BTreeSet<i64>> {
    let halves = session.rows(
        "SELECT transfer, count(*), sum(amount) FROM legs GROUP BY 1 HAVING count(*) <> 2 OR sum(amount) <> 0",
    )?;
    ensure!(halves.is_empty(), "half transfers: {}", sql::show(&halves));
    let total = sql::show(&session.rows("SELECT count(*), sum(balance) FROM accounts")?);
    ensure!(
        total == format!("{ACCOUNTS} | {}", ACCOUNTS * 1000),
        "accounts and their total are {total}"
    );
    let wrong = session.rows(
        "SELECT id, balance, sum(amount) FROM accounts LEFT JOIN legs ON account = id GROUP BY id, balance \
         HAVING balance <> 1000 + coalesce(sum(amount), 0)",
    )?;
    ensure_rows!(wrong.is_empty(), "lost updates: {}", sql::show(&wrong));
    let ids = session.rows("SELECT DISTINCT transfer FROM legs")?;
    ids.into_iter()
        .flatten()
        .flatten()
        .map(|id| Ok(id.parse()?))
        .collect()
}

#[derive(Debug, Default)]
struct Ledger {
    acknowledged: BTreeSet<i64>,
    by_client: [usize; CLIENTS],
    errors: Vec<String>,
    last: Option<Instant>,
    longest_gap: Duration,
}

#[derive(Debug)]
struct Shared {
    places: Vec<Vec<i32>>,
    stop: AtomicBool,
    next: AtomicI64,
    ledger: Mutex<Ledger>,
}

impl Shared {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The clients. Each keeps to one router and has no timeout, so one that the cluster leaves waiting is noticed.
#[derive(Debug)]
pub(super) struct Transfers {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl Transfers {
    /// Creates the tables with this many shards, and starts the clients.
    pub(super) fn start(site: &Site<'_>, shards: u32) -> Result<Self> {
        let logins = site.data_members('c').map(|host| site.owner(host));
        let logins = logins.collect::<Result<Vec<_>>>()?;
        let mut session = logins.first().context("no router")?.session()?;
        create(&mut session, shards)?;
        let shared = Arc::new(Shared {
            places: accounts_by_place(&mut session)?,
            stop: AtomicBool::new(false),
            next: AtomicI64::new(1),
            ledger: Mutex::default(),
        });
        let clients = (0..CLIENTS)
            .zip(logins.into_iter().cycle())
            .map(|(number, login)| {
                let shared = Arc::clone(&shared);
                thread::spawn(move || {
                    while !shared.stop.load(Ordering::Relaxed) {
                        if let Err(error) = transfer(&shared, number, &login) {
                            shared.ledger().errors.push(format!("{error:#}"));
                            wait::pause(2 * PAUSE);
                        }
                    }
                })
            });
        let transfers = Self {
            clients: clients.collect(),
            shared,
        };
        transfers.await_all()?;
        Ok(transfers)
    }

    /// Waits until every client has made some more transfers.
    pub(super) fn await_all(&self) -> Result<()> {
        self.await_clients(CLIENTS)
    }

    /// Waits for more transfers by all clients but one, whose router may be down.
    pub(super) fn await_most(&self) -> Result<()> {
        self.await_clients(CLIENTS - 1)
    }

    fn await_clients(&self, count: usize) -> Result<()> {
        let before = self.shared.ledger().by_client;
        wait::until(&format!("{count} clients make transfers"), LONG_TIMEOUT, || {
            let ledger = self.shared.ledger();
            let more: Vec<usize> = ledger
                .by_client
                .iter()
                .zip(before)
                .map(|(now, then)| now - then)
                .collect();
            Ok(Probe::when(
                more.iter().filter(|more| **more >= 5).count() >= count,
                format!("{more:?} more; the last error: {:?}", ledger.errors.last()),
            ))
        })
    }

    pub(super) fn acknowledged(&self) -> BTreeSet<i64> {
        self.shared.ledger().acknowledged.clone()
    }

    /// The number of the next transfer to begin.
    pub(super) fn next(&self) -> i64 {
        self.shared.next.load(Ordering::Relaxed)
    }

    /// The longest time between two acknowledged transfers since the last call, in milliseconds.
    pub(super) fn take_longest_gap(&self) -> u128 {
        std::mem::take(&mut self.shared.ledger().longest_gap).as_millis()
    }

    /// Every client goes on, and none has seen an error so far.
    pub(super) fn undisturbed_by(&self, what: &str) -> Result<()> {
        self.await_all()?;
        let errors = &self.shared.ledger().errors;
        ensure!(
            errors.is_empty(),
            "{what} gave clients {} errors, first: {:#?}",
            errors.len(),
            &errors[..errors.len().min(3)]
        );
        Ok(())
    }

    /// Ends the clients. Checks that nothing stays prepared in these groups, that the books are right, and that every
    /// acknowledged transfer is in them. Returns a summary.
    pub(super) fn finish(self, site: &Site<'_>, groups: &str) -> Result<String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        wait::until("the clients have ended", LONG_TIMEOUT, || {
            let ended = self.clients.iter().all(JoinHandle::is_finished);
            Ok(Probe::when(ended, "one waits for an answer"))
        })?;
        site.await_nothing_prepared(groups)?;
        let booked = audit(&mut site.owner(site.primary('c')?)?.session()?)?;
        let ledger = self.shared.ledger();
        let lost: Vec<&i64> = ledger.acknowledged.difference(&booked).collect();
        ensure_rows!(lost.is_empty(), "acknowledged transfers are lost: {lost:?}");
        let (acknowledged, errors) = (ledger.acknowledged.len(), ledger.errors.len());
        ensure_rows!(
            booked.len() <= acknowledged + errors,
            "{} transfers are booked, of {acknowledged} acknowledged and {errors} failed ones",
            booked.len()
        );
        Ok(format!(
            "{acknowledged} transfers acknowledged, {errors} client errors"
        ))
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

/// Makes transfers and reads with prepared statements, until the first error.
fn transfer(shared: &Shared, client: usize, login: &Login) -> Result<()> {
    let mut connection = login.connect()?;
    let update = connection.prepare("UPDATE accounts SET balance = balance + $2 WHERE id = $1")?;
    let insert = connection.prepare("INSERT INTO legs (account, transfer, amount) VALUES ($1, $2, $3)")?;
    let count = connection.prepare("SELECT count(*) FROM accounts")?;
    while !shared.stop.load(Ordering::Relaxed) {
        let id = shared.next.fetch_add(1, Ordering::Relaxed);
        let mut random = fastrand::Rng::with_seed(id.cast_unsigned());
        let places = random.choose_multiple(shared.places.iter(), 2);
        let mut accounts: Vec<i32> = places
            .into_iter()
            .filter_map(|ids| random.choice(ids).copied())
            .collect();
        // In one order, so that no two transfers deadlock.
        accounts.sort_unstable();
        let amount = random.i64(1..100);
        let mut transaction = connection.transaction()?;
        for (account, amount) in accounts.iter().zip([-amount, amount]) {
            let updated = transaction.execute(&update, &[account, &amount])?;
            ensure_rows!(updated == 1, "account {account} has {updated} rows");
            transaction.execute(&insert, &[account, &id, &amount])?;
        }
        transaction.commit()?;
        {
            let (mut ledger, now) = (shared.ledger(), Instant::now());
            let gap = ledger.last.replace(now).map_or(Duration::ZERO, |last| now - last);
            ledger.longest_gap = ledger.longest_gap.max(gap);
            ledger.acknowledged.insert(id);
            ledger.by_client[client] += 1;
        }
        if id % 4 == 0 {
            let found: i64 = connection.query_one(&count, &[])?.get(0);
            ensure!(found == ACCOUNTS, "a read found {found} accounts");
        }
        wait::pause(PAUSE);
    }
    Ok(())
}

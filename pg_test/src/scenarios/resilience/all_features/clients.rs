//! The application: one client on each host, which writes through that host's router.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};
use postgres::{Client, Config, NoTls, SimpleQueryMessage};

use super::LONG_TIMEOUT;
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe};

/// The tables that `Region::check` reads, with ids from a sequence and a column for migrations to work on.
pub(super) const SCHEMA: &str = "
    CREATE TABLE written (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, region text NOT NULL, extra int);
    CREATE TABLE noted (id bigint NOT NULL, region text NOT NULL);
    CREATE TABLE counted (id int PRIMARY KEY, total bigint NOT NULL);
    CREATE TABLE migrations (round int PRIMARY KEY);
    INSERT INTO counted VALUES (1, 0);
    SELECT ha.column_set_merge('counted', 'total', 'delta')";

const WRITE: &str = "
    WITH w AS (INSERT INTO written (region, extra) VALUES (current_setting('ha.node_name'), 1) RETURNING id, region),
         n AS (INSERT INTO noted SELECT id, region FROM w),
         c AS (UPDATE counted SET total = total + 1)
    SELECT id FROM w";

/// A host's router.
#[derive(Clone)]
pub(super) struct Router {
    namespace: String,
    port: u16,
    database: String,
}

impl Router {
    pub(super) fn of(cluster: &Cluster, node: &Node) -> Result<Router> {
        Ok(Router {
            namespace: cluster.network()?.namespace(node.number)?.to_owned(),
            port: node.router_port(),
            database: cluster.database.clone(),
        })
    }

    /// Moves the calling thread to the host's network for good.
    pub(super) fn connect(&self) -> Result<Client> {
        setns(
            File::open(format!("/run/netns/{}", self.namespace))?,
            CloneFlags::CLONE_NEWNET,
        )?;
        let mut config = Config::new();
        config
            .host("127.0.0.1")
            .port(self.port)
            .user("postgres")
            .dbname(&self.database);
        Ok(config.connect(NoTls)?)
    }
}

#[derive(Default)]
struct Log {
    /// The ids that were acknowledged to each client.
    acknowledged: Vec<Vec<i64>>,
    last_errors: Vec<String>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    log: Mutex<Log>,
}

impl Shared {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_until_error(&self, router: &Router, index: usize) -> Result<()> {
        let mut client = router.connect()?;
        while !self.stop.load(Ordering::Relaxed) {
            for message in client.simple_query(WRITE)? {
                if let SimpleQueryMessage::Row(row) = message {
                    self.log().acknowledged[index].push(row.get(0).context("no id")?.parse()?);
                }
            }
            // All clients update one row, which a busy machine cannot apply much faster.
            wait::pause(Duration::from_millis(150));
        }
        Ok(())
    }
}

pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    pub(super) fn start(cluster: &Cluster) -> Result<Clients> {
        let shared = Arc::new(Shared::default());
        *shared.log() = Log {
            acknowledged: vec![Vec::new(); cluster.nodes.len()],
            last_errors: vec![String::new(); cluster.nodes.len()],
        };
        let mut threads = Vec::new();
        for (index, node) in cluster.nodes.iter().enumerate() {
            let (shared, router) = (Arc::clone(&shared), Router::of(cluster, node)?);
            threads.push(thread::spawn(move || {
                while let Err(error) = shared.write_until_error(&router, index) {
                    shared.log().last_errors[index] = format!("{error:#}");
                    if shared.stop.load(Ordering::Relaxed) {
                        break;
                    }
                    wait::pause(Duration::from_millis(300));
                }
            }));
        }
        Ok(Clients { shared, threads })
    }

    /// Waits until the client of each of these hosts has written more rows.
    pub(super) fn wait_for_more(&self, numbers: &[usize]) -> Result<()> {
        let count = |number: usize| self.shared.log().acknowledged[number - 1].len();
        let wanted: Vec<(usize, usize)> = numbers
            .iter()
            .map(|number| (*number, count(*number) + 5))
            .collect();
        wait::until("every client writes", LONG_TIMEOUT, || {
            let stuck = wanted.iter().find(|(number, wanted)| count(*number) < *wanted);
            Ok(stuck.map_or(Probe::Ready(()), |(number, _)| {
                let error = &self.shared.log().last_errors[number - 1];
                Probe::NotYet(format!("that on n{number} does not; its last error was: {error}"))
            }))
        })
    }

    /// Ends them, and returns the acknowledged ids.
    pub(super) fn finish(mut self) -> Result<BTreeSet<i64>> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("a client panicked"))?;
        }
        let all = self.shared.log().acknowledged.concat();
        let distinct: BTreeSet<i64> = all.iter().copied().collect();
        ensure_rows!(
            distinct.len() == all.len(),
            "{} ids were given out twice",
            all.len() - distinct.len()
        );
        Ok(distinct)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

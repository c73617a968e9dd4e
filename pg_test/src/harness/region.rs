//! Regions: several groups in one cluster that subscribe to one another, and clients that write to each region's
//! primary and record the acknowledged rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use postgres::{Client, Config, NoTls};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// The clients' tables. `noted` has no key, so a row that was applied twice is there twice.
const TABLES: &str = "CREATE TABLE written (id bigint PRIMARY KEY, region text NOT NULL);
     CREATE TABLE noted (id bigint NOT NULL, region text NOT NULL);
     CREATE TABLE counted (id int PRIMARY KEY, total bigint NOT NULL);
     INSERT INTO counted VALUES (1, 0)";

/// After several changes of primary in a few minutes the next one waits, for a minute at most.
const CHANGE: Duration = Duration::from_secs(100);

/// One group. Its first member bootstraps it.
#[derive(Debug, Clone)]
pub(crate) struct Region {
    cluster: Arc<Cluster>,
    members: Vec<usize>,
}

/// Regions with so many members each; nodes are numbered through.
pub(crate) fn start(stage: &Stage, sizes: &[usize]) -> Result<Vec<Region>> {
    start_as(stage, sizes, |plan| plan)
}

/// Starts regions with so many members each, and with changes to the plan.
pub(crate) fn start_as(
    stage: &Stage,
    sizes: &[usize],
    change: impl FnOnce(Plan) -> Plan,
) -> Result<Vec<Region>> {
    let count = sizes.iter().sum();
    let mut plan = Plan::nodes(count)
        .with("wal_log_hints", "on")
        .with("hot_standby_feedback", "on")
        .with("ha.max_clock_skew", "5s");
    let mut regions = Vec::new();
    let mut first = 1;
    for size in sizes {
        let members: Vec<usize> = (first..first + size).collect();
        for number in &members {
            plan = plan.node(*number, |spec| {
                spec.settings
                    .push(("ha.node_name".to_owned(), format!("n{number}")));
                spec.later = *number != first;
            });
        }
        regions.push(members);
        first += size;
    }
    let cluster = stage.cluster(change(plan))?;
    let regions: Vec<Region> = regions
        .into_iter()
        .map(|members| Region::of(&cluster, members))
        .collect();
    for region in &regions {
        region.bootstrap()?;
    }
    Ok(regions)
}

impl Region {
    /// The nodes with these numbers, whether they are a group yet or not.
    pub(crate) fn of(cluster: &Arc<Cluster>, members: Vec<usize>) -> Region {
        Region {
            cluster: Arc::clone(cluster),
            members,
        }
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn database(&self) -> &str {
        &self.cluster.database
    }

    pub(crate) fn nodes(&self) -> Result<Vec<&Node>> {
        self.members
            .iter()
            .map(|number| self.cluster.node(*number))
            .collect()
    }

    /// The member that bootstrapped the group. Other regions know the group's changes by its name.
    pub(crate) fn first_member(&self) -> Result<&Node> {
        self.cluster
            .node(self.members.first().copied().unwrap_or_default())
    }

    /// Creates the group, with the clients' tables.
    pub(crate) fn bootstrap(&self) -> Result<()> {
        self.bootstrap_with(&[
            TABLES,
            "SELECT ha.column_set_merge('counted', 'total', 'delta')",
            "SELECT * FROM ha.repset_add_tables('default', 'public.*')",
        ])
    }

    /// Creates the group with multi-master dormant, as `pg_ha init` does. Only this region may have a [`Writer`].
    pub(crate) fn bootstrap_dormant(&self) -> Result<()> {
        self.bootstrap_with(&["SELECT ha.ddl_start_at(0, 'dormant')", TABLES])
    }

    fn bootstrap_with(&self, statements: &[&str]) -> Result<()> {
        let (first, database) = (self.first_member()?, self.database());
        template::use_ready_database(first, database)?;
        self.cluster.create_node(first)?;
        statements
            .iter()
            .try_for_each(|statement| first.exec(statement))?;
        for node in self.nodes()?.into_iter().skip(1) {
            group::register(first, node, database)?;
        }
        self.cluster.on_all(|node| {
            let is_standby = self.members.contains(&node.number) && node.number != first.number;
            if is_standby {
                node.copy_from(first).and_then(|()| node.start())
            } else {
                Ok(())
            }
        })?;
        self.wait_complete()
    }

    /// Every standby streams, and commits wait for one where there is one.
    pub(crate) fn wait_complete(&self) -> Result<()> {
        let standbys = self.members.len() - 1;
        let sql = "SELECT count(*) FILTER (WHERE role = 'standby' AND state = 'streaming' AND sync_state = 'quorum') \
                     FROM ha.status s WHERE s.group_name = (SELECT group_name FROM ha.status WHERE is_local)";
        wait::until("all standbys of the region stream", CHANGE, || {
            let primary = self.primary()?;
            let seen = primary.text(sql)?;
            Ok(Probe::when(
                seen == standbys.to_string(),
                format!("{} sees {seen} of {standbys} standbys", primary.name),
            ))
        })
    }

    /// Every standby has copies of the slots that others read from, so that any of them can take over.
    pub(crate) fn wait_copied(&self) -> Result<()> {
        let sql = format!(
            "SELECT coalesce(bool_and(cardinality(copied_to) = {}), false) FROM ha.status_slots WHERE slot_type = 'logical'",
            self.members.len() - 1
        );
        wait::until("the standbys have copies of the slots", CHANGE, || {
            let copied = self.primary()?.text(&sql)?;
            Ok(Probe::when(copied == "t", "some are missing"))
        })
    }

    /// The member that accepts writes now; waits for it.
    pub(crate) fn primary(&self) -> Result<&Node> {
        self.primary_except(None)
    }

    /// Waits for a member other than `old` that accepts writes.
    pub(crate) fn primary_except(&self, old: Option<&Node>) -> Result<&Node> {
        wait::until("the region has a primary that accepts writes", CHANGE, || {
            let mut seen = Vec::new();
            for node in self.nodes()? {
                if !node.is_running() || old.is_some_and(|old| old.number == node.number) {
                    continue;
                }
                match node.text("SHOW transaction_read_only") {
                    Ok(answer) if answer == "off" => return Ok(Probe::Ready(node)),
                    Ok(_) => seen.push(format!("{} is read-only", node.name)),
                    Err(error) => seen.push(format!("{}: {error:#}", node.name)),
                }
            }
            Ok(Probe::NotYet(seen.join("; ")))
        })
    }

    /// Subscribes to another region, through its current primary.
    pub(crate) fn subscribe(&self, to: &Region) -> Result<()> {
        let (from, here) = (to.primary()?, self.primary()?);
        let name = format!("from_{}", to.first_member()?.name);
        here.rows(&format!(
            "SELECT ha.sub_create({}, {})",
            literal(&name),
            literal(&from.dsn())
        ))?;
        Ok(())
    }

    /// Everything that was committed in the other region before this call is applied here after it.
    pub(crate) fn sync(&self, from: &Region) -> Result<()> {
        let lsn = from.primary()?.text("SELECT ha.sync_event()")?;
        let waiting = format!(
            "SELECT ha.wait_for_sync_event({}, '{lsn}', '{} s')",
            literal(&from.first_member()?.name),
            TIMEOUT.as_secs()
        );
        let here = self.primary()?;
        ensure!(
            here.text( &waiting)? == "t",
            "{} has not applied what {} sent before {lsn}: {}",
            here.name,
            from.first_member()?.name,
            sql::show(&here.rows(
                "SELECT subscription_name, status, provider_node, applied_lsn, last_error FROM ha.status_subscriptions"
            )?)
        );
        Ok(())
    }

    /// Every member has every row of `ids` once, and as many rows in all as there are numbers.
    pub(crate) fn check(&self, ids: &BTreeSet<i64>) -> Result<()> {
        let primary = self.primary()?;
        let position = primary.text("SELECT pg_current_wal_flush_lsn()")?;
        for node in self.nodes()? {
            let reached = format!(
                "SELECT NOT pg_is_in_recovery() OR coalesce(pg_last_wal_replay_lsn() >= '{position}', false)"
            );
            wait::until(
                &format!("{} has replayed up to {position}", node.name),
                TIMEOUT,
                || {
                    let answer = node.text(&reached)?;
                    Ok(Probe::when(answer == "t", "behind"))
                },
            )?;
            for table in ["written", "noted"] {
                let rows = node.rows(&format!("SELECT id FROM {table} ORDER BY id"))?;
                let there: Vec<i64> = rows
                    .iter()
                    .filter_map(|row| row.first()?.as_deref()?.parse().ok())
                    .collect();
                let once: BTreeSet<i64> = there.iter().copied().collect();
                let missing: Vec<&i64> = ids.difference(&once).collect();
                ensure_rows!(
                    missing.is_empty(),
                    "{} lacks {} of {} acknowledged rows in {table}, the first is {:?}",
                    node.name,
                    missing.len(),
                    ids.len(),
                    missing.first()
                );
                ensure_rows!(
                    once.len() == there.len(),
                    "{} has {} rows of {table} more than once",
                    node.name,
                    there.len() - once.len()
                );
            }
            let total = node.text("SELECT (SELECT total FROM counted) = (SELECT count(*) FROM written)")?;
            ensure!(total == "t", "{} has counted other than it has rows", node.name);
        }
        Ok(())
    }

    /// The sum of all rows, to be compared between regions.
    pub(crate) fn sum(&self) -> Result<String> {
        let sql = "SELECT (SELECT count(*) || ' ' || sum(id) || ' ' || sum(hashtext(region)) FROM written) || ' ' || \
                          (SELECT count(*) || ' ' || sum(id) FROM noted) || ' ' || (SELECT total FROM counted)";
        self.primary()?.text(sql)
    }
}

/// A client of one region.
#[derive(Debug)]
pub(crate) struct Writer {
    stop: Arc<AtomicBool>,
    written: Arc<AtomicI64>,
    thread: Option<JoinHandle<BTreeSet<i64>>>,
}

impl Writer {
    /// Writes rows whose numbers have the remainder `share` by 10.
    pub(crate) fn start(region: &Region, share: i64) -> Result<Self> {
        let host = |node: &Node| (node.directory.display().to_string(), node.port);
        let hosts: Vec<(String, u16)> = region.nodes()?.into_iter().map(host).collect();
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicI64::new(0)));
        let (database, stopped, count) = (
            region.database().to_owned(),
            Arc::clone(&stop),
            Arc::clone(&written),
        );
        let thread = thread::spawn(move || {
            let mut acknowledged = BTreeSet::new();
            let mut next = share;
            while !stopped.load(Ordering::Relaxed) {
                // Skip members that are down or read-only.
                for mut session in hosts.iter().filter_map(|host| connect(host, &database).ok()) {
                    while !stopped.load(Ordering::Relaxed) {
                        next += 10;
                        if write(&mut session, next, share).is_err() {
                            break;
                        }
                        acknowledged.insert(next);
                        count.fetch_add(1, Ordering::Relaxed);
                        wait::pause(Duration::from_millis(5));
                    }
                }
                wait::pause(Duration::from_millis(20));
            }
            acknowledged
        });
        Ok(Self {
            stop,
            written,
            thread: Some(thread),
        })
    }

    /// Waits until so many more rows were acknowledged.
    pub(crate) fn wait_for_more(&self, count: i64) -> Result<()> {
        let before = self.written.load(Ordering::Relaxed);
        wait::until(&format!("{count} more rows are acknowledged"), CHANGE, || {
            let more = self.written.load(Ordering::Relaxed) - before;
            Ok(Probe::when(more >= count, format!("{more} more")))
        })
    }

    /// Ends it; returns what was acknowledged.
    pub(crate) fn finish(mut self) -> Result<BTreeSet<i64>> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().ok_or_else(|| anyhow!("no writer"))?;
        thread.join().map_err(|_| anyhow!("the writer panicked"))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn connect((host, port): &(String, u16), database: &str) -> Result<Client> {
    let mut client = Config::new()
        .host(host)
        .port(*port)
        .user("postgres")
        .dbname(database)
        .application_name("writer")
        .connect_timeout(Duration::from_secs(2))
        .connect(NoTls)?;
    let row = client.query_one("SHOW transaction_read_only", &[])?;
    ensure!(row.get::<_, &str>(0) == "off", "it is read-only");
    Ok(client)
}

fn write(session: &mut Client, id: i64, share: i64) -> Result<()> {
    let region = share.to_string();
    let mut transaction = session.transaction()?;
    transaction.execute("INSERT INTO written VALUES ($1, $2)", &[&id, &region])?;
    transaction.execute("INSERT INTO noted VALUES ($1, $2)", &[&id, &region])?;
    transaction.execute("UPDATE counted SET total = total + 1", &[])?;
    transaction.commit()?;
    Ok(())
}

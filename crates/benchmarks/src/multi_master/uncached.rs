//! Apply with data far larger than the cache: single-row changes at random places of a table with five indexes.
//!
//! A table that exceeds the machine's memory would take too long to load. Instead the subscriber's files of that table
//! are evicted from the page cache before each short burst of changes, so that nearly every page comes from the disk.
//! A lock holds the applier back until a burst is sent, so only apply is timed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use testkit::page_cache;

use super::{Row, one_by_one};
use crate::kind::Kind;
use crate::mesh::{LIMIT, Mesh};
use crate::session::Session;
use crate::{DATABASE, MARKER, Site};

const ROWS: usize = 1_000_000;
/// Each index has about five times as many leaves as a burst has changes.
const BURST_CHANGES: usize = 2_000;
const BURSTS: usize = 2;

const SETTINGS: &str = "shared_buffers = 32MB\nwal_buffers = 16MB\n";
const POLL: Duration = Duration::from_millis(5);

/// Only on the subscriber, which saves set-up time. Sparse pages stand in for more rows.
const INDEXES: &str = "SET maintenance_work_mem = '256MB'; \
    CREATE INDEX ON orders (customer) WITH (fillfactor = 30); \
    CREATE INDEX ON orders (product) WITH (fillfactor = 30); \
    CREATE INDEX ON orders (due) WITH (fillfactor = 30); \
    CREATE INDEX ON orders (reference) WITH (fillfactor = 40)";

/// The row of a key, in which each indexed value is scattered.
fn row(id: &str) -> String {
    let hash = |seed: u32| format!("hashint8extended({id}, {seed})");
    format!(
        "{id}, {}, {}, timestamptz '2026-01-01' + {} % 100000000 * interval '1 s', to_hex({}), repeat('x', 40)",
        hash(1),
        hash(2),
        hash(3),
        hash(4)
    )
}

pub(super) fn run(site: &Site<'_>) -> Result<Vec<Row>> {
    let rows = site.size(ROWS);
    // The keys are even, which leaves the odd ones for inserts.
    let schema = format!(
        "CREATE TABLE gate (id serial PRIMARY KEY); \
         CREATE TABLE orders (id bigint, customer bigint, product bigint, due timestamptz, \
                              reference text COLLATE \"C\", filler text); \
         INSERT INTO orders SELECT {} FROM generate_series(2, 2 * {rows}, 2) id; \
         ALTER TABLE orders ADD PRIMARY KEY (id) WITH (fillfactor = 30)",
        row("id")
    );
    let start = |kind| -> Result<Mesh> {
        let mesh = Mesh::start(site, kind, "uncached", 2, SETTINGS, &schema)?;
        mesh.nodes[1].sql(DATABASE, INDEXES)?;
        mesh.nodes[1].sql(DATABASE, "VACUUM orders")?;
        // The first burst fills the applier's caches of the catalogs.
        burst(&mesh, rows, 0, site.size(BURST_CHANGES))?;
        Ok(mesh)
    };
    let (native, ours) = (start(Kind::Native)?, start(Kind::PgHa)?);
    let changes = site.size(BURST_CHANGES);
    let [rate, waiting] = site.alternate([&native, &ours], |mesh, round| {
        let (mut seconds, mut asleep) = (0.0, 0.0);
        for number in round * BURSTS..(round + 1) * BURSTS {
            let times = burst(mesh, rows, number, changes)?;
            seconds += times.seconds;
            asleep += times.asleep;
        }
        Ok([(BURSTS * changes) as f64 / seconds, 100.0 * asleep / seconds])
    })?;
    for mesh in [&native, &ours] {
        mesh.check(1, "SELECT count(*), sum(id), sum(customer) FROM orders")?;
    }
    let work = "Apply with data far larger than the cache, five indexes";
    let share = "The same: share of the applier's time spent waiting for the disk";
    Ok(vec![
        Row::new(work, "rows/s", "native", rate),
        Row::new(share, "%", "native", waiting),
    ])
}

struct BurstTimes {
    seconds: f64,
    /// The part in which the applier neither ran nor waited for a processor.
    asleep: f64,
}

/// Half of the changes are updates of an indexed column, a quarter inserts and a quarter deletes. No key recurs.
fn burst(mesh: &Mesh, rows: usize, number: usize, changes: usize) -> Result<BurstTimes> {
    let (provider, subscriber) = (&mesh.nodes[0], &mesh.nodes[1]);
    let mut session = Session::open(subscriber, DATABASE)?;
    let mut gate = Session::open(subscriber, DATABASE)?;
    gate.query("BEGIN; LOCK TABLE gate; SELECT 1")?;
    provider.sql(DATABASE, "INSERT INTO gate DEFAULT VALUES")?;
    let waiter = "SELECT pid FROM pg_locks WHERE relation = 'gate'::regclass AND NOT granted";
    session.wait_for(&format!("SELECT EXISTS ({waiter})"), POLL, LIMIT)?;
    let applier: u32 = session.query(waiter)?.parse()?;

    let key = format!("(i::bigint * 618031 % {rows} * 2 + 2)");
    let statement = format!(
        "CASE i % 4 WHEN 0 THEN INSERT INTO orders VALUES ({}); WHEN 1 THEN DELETE FROM orders WHERE id = {key}; \
         ELSE UPDATE orders SET customer = hashint8extended(customer, 0) WHERE id = {key}; END CASE",
        row(&format!("({key} - 1)"))
    );
    provider.sql(DATABASE, &one_by_one(&statement, number * changes, changes))?;
    let marker = mesh.mark(0)?;
    subscriber.sql(DATABASE, "CHECKPOINT")?;
    let files = "SELECT pg_relation_filepath(oid) FROM pg_class WHERE relname LIKE 'orders%'";
    for file in subscriber.sql(DATABASE, files)?.lines() {
        page_cache::evict(&subscriber.paths.data.join(file))?;
    }

    let (read, awake) = (page_cache::bytes_read(applier)?, seconds_awake(applier)?);
    let started = Instant::now();
    gate.query("COMMIT; SELECT 1")?;
    let applied = format!("SELECT EXISTS (SELECT FROM {MARKER} WHERE id = {marker})");
    session.wait_for(&applied, POLL, LIMIT)?;
    let seconds = started.elapsed().as_secs_f64();
    let asleep = (seconds - (seconds_awake(applier)? - awake)).max(0.0);
    let pages = (page_cache::bytes_read(applier)? - read) / 8192;
    ensure!(
        pages >= changes as u64,
        "the applier read only {pages} pages for {changes} changes; set TMPDIR to a directory on a disk"
    );
    Ok(BurstTimes { seconds, asleep })
}

/// How long a process has run or has waited for a processor.
fn seconds_awake(pid: u32) -> Result<f64> {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/schedstat"))
        .context("the kernel keeps no scheduler statistics")?;
    let nanoseconds = counters.split_whitespace().take(2).map(str::parse::<f64>);
    Ok(nanoseconds.sum::<Result<f64, _>>()? / 1e9)
}

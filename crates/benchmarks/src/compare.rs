//! The comparison benchmark (`--parts compare`): `ha.table_diff()` of equal idle tables against a `COPY TO` of one of them.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use devkit::process::ServerUser;
use devkit::server::Prefix;
use testkit::group::literal;
use testkit::instance::Instance;

use super::DATABASE;
use super::kind::Kind;
use super::report::{Page, Section, median};
use super::session::Session;

const ROWS: usize = 1_000_000;

/// The name of each table, and its columns besides `id` as expressions of `i`.
const TABLES: [(&str, &str); 2] = [
    (
        "accounts",
        "i % 10 AS branch, 0 AS balance, ''::char(84) AS filler",
    ),
    (
        "orders",
        "md5(i::text)::uuid AS customer, timestamptz '2025-01-01 00:00+00' + i * interval '1 s' AS at, \
         (i / 100.0)::numeric(12, 2) AS total, 'order ' || i AS note, jsonb_build_object('n', i) AS extra",
    ),
];

/// The bytes that the loopback interface has carried, for any process.
fn loopback_bytes() -> Result<u64> {
    let devices = fs::read_to_string("/proc/net/dev")?;
    let counters = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("lo:"));
    let received = counters.and_then(|counters| counters.split_whitespace().next()?.parse().ok());
    received.context("/proc/net/dev has no loopback interface")
}

pub(super) fn run(prefix: &Prefix, user: &ServerUser, directory: &Path, rounds: usize) -> Result<Section> {
    let schema = TABLES.map(|(name, columns)| {
        format!(
            "CREATE TABLE {name} AS SELECT i AS id, {columns} FROM generate_series(1, {ROWS}) i; \
             ALTER TABLE {name} ADD PRIMARY KEY (id);"
        )
    });
    let start = |name: &str| -> Result<Instance> {
        let settings = format!("autovacuum = off\nmax_wal_size = 16GB\n{}", Kind::PgHa.settings());
        let mut node = Instance::create(&prefix.bin, user, directory, name, &settings)?;
        node.start(7700)?;
        node.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
        let create = format!(
            "SELECT ha.node_create('{name}', {})",
            literal(&node.dsn(DATABASE))
        );
        let publish = "SELECT ha.repset_add_tables('default', 'public.*')";
        for statement in [
            &schema.concat(),
            "VACUUM ANALYZE",
            "CHECKPOINT",
            "CREATE EXTENSION pg_ha",
            &create,
            publish,
        ] {
            node.sql(DATABASE, statement)?;
        }
        Ok(node)
    };
    let (one, two) = (start("compare1")?, start("compare2")?);
    let dsn = literal(&two.dsn(DATABASE));
    one.sql(
        DATABASE,
        &format!("SELECT ha.sub_create('bench', {dsn}, synchronize_data => false)"),
    )?;
    let mut session = Session::open(&one, DATABASE)?;
    let mut seconds = |statement: &str| -> Result<f64> {
        let started = Instant::now();
        ensure!(session.query(statement)? == "0", "the nodes differ");
        Ok(started.elapsed().as_secs_f64())
    };
    let mut rows = Vec::new();
    for (name, _) in TABLES {
        let (mut copies, mut diffs, mut bytes) = (Vec::new(), Vec::new(), u64::MAX);
        for _ in 0..rounds {
            copies.push(seconds(&format!("COPY {name} TO '/dev/null'; SELECT 0"))?);
            let before = loopback_bytes()?;
            diffs.push(seconds(&format!("SELECT count(*) FROM ha.table_diff('{name}')"))?);
            bytes = bytes.min(loopback_bytes()? - before);
        }
        let (copy, diff) = (median(copies.into_iter()), median(diffs.into_iter()));
        rows.push(vec![
            name.to_owned(),
            format!("{:.0}", copy * 1e3),
            format!("{:.0}", diff * 1e3),
            format!("{:.2}", diff / copy),
            (bytes / 1000).to_string(),
        ]);
    }
    let header = ["table", "COPY TO ms", "diff ms", "ratio", "traffic kB"];
    Ok(Section {
        page: Page::Cluster,
        name: "compare".to_owned(),
        title: "Comparing equal tables".to_owned(),
        preface: "`cargo bench-peers --parts compare`: `ha.table_diff()` on two idle nodes, against `COPY TO '/dev/null'` \
                  on one. Each table has 1,000,000 rows. `accounts` is like pgbench's; `orders` has a uuid, a timestamp, a \
                  number, a text and a jsonb. The traffic is all that crossed the loopback interface meanwhile, which \
                  includes the answers of both nodes.".to_owned(),
        header: header.map(str::to_owned).to_vec(),
        rows,
        names: 1,
    })
}

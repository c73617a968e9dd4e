//! The cost of merge columns on the writing node (`--parts merge`): pgbench's TPC-B with its three balances as
//! counters, against the same tables without merge rules and with `REPLICA IDENTITY FULL`.

use anyhow::Result;
use devkit::process;
use testkit::instance::Instance;

use super::figures::{Row, section};
use super::kind::Kind;
use super::report::{Page, Section};
use super::{DATABASE, Site, cpu, wal};

const BALANCES: [(&str, &str); 3] = [
    ("pgbench_accounts", "abalance"),
    ("pgbench_tellers", "tbalance"),
    ("pgbench_branches", "bbalance"),
];

/// Flushes and page images would hide the difference.
const SETTINGS: &str = "synchronous_commit = off\nfull_page_writes = off\n";

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let transactions = site.size(20_000);
    let counters = start(site, "counters", |table, column| {
        format!("SELECT ha.column_set_merge('{table}', '{column}', 'delta')")
    })?;
    let mut rows = Vec::new();
    for (identity, peer) in [("DEFAULT", "no merge rules"), ("FULL", "`REPLICA IDENTITY FULL`")] {
        let other = start(site, &identity.to_lowercase(), |table, _| {
            format!("ALTER TABLE {table} REPLICA IDENTITY {identity}")
        })?;
        let [cpu, wal] = site.alternate([&other, &counters], |server, _| measure(server, transactions))?;
        rows.push(Row::new("CPU", "µs/transaction", peer, cpu));
        rows.push(Row::new("WAL", "bytes/transaction", peer, wal));
    }
    let method = "pgbench's TPC-B (scale 5, one client, 20,000 transactions a run) on a node whose three balances are \
                  `delta` columns, with `synchronous_commit` and `full_page_writes` off. The peers are nodes of pg_ha \
                  too. CPU is that of the whole server. Medians of alternating rounds.";
    Ok(section(
        Page::Replication,
        "merge",
        "Merge columns",
        method,
        &rows,
    ))
}

/// A node that publishes pgbench's tables, after `statement` has run for each table with a balance.
fn start(site: &Site<'_>, name: &str, statement: impl Fn(&str, &str) -> String) -> Result<Instance> {
    let server = site.start(Kind::PgHa, &format!("merge_{name}_1"), SETTINGS)?;
    server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
    process::trimmed_output(server.client("pgbench").args(["-i", "-q", "-s", "5", DATABASE]))?;
    Kind::PgHa.join(&server, DATABASE)?;
    for (table, column) in BALANCES {
        server.sql(
            DATABASE,
            &format!("SELECT ha.repset_add_table('default', '{table}')"),
        )?;
        server.sql(DATABASE, &statement(table, column))?;
    }
    server.sql(DATABASE, "CHECKPOINT")?;
    Ok(server)
}

fn measure(server: &Instance, transactions: usize) -> Result<[f64; 2]> {
    let (cpu_before, wal_before) = (cpu::server(server)?, wal::position(server)?);
    let count = transactions.to_string();
    process::trimmed_output(
        server
            .client("pgbench")
            .args(["-n", "-M", "prepared", "-t", &count, DATABASE]),
    )?;
    let (used, written) = (
        cpu::server(server)? - cpu_before,
        wal::position(server)? - wal_before,
    );
    Ok([used * 1e6 / transactions as f64, written / transactions as f64])
}

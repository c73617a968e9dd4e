//! The soak (`--parts soak`): whether memory, pg_ha's tables and the cost of a transaction stay flat for an hour.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use testkit::instance::{Instance, free_port};
use testkit::process::{children, own_memory};

use super::figures::figure;
use super::kind::Kind;
use super::report::{Page, Section, strings};
use super::{DATABASE, LIMIT, Site, cluster, cpu};

const PREFACE: &str = "`cargo bench-peers --parts soak`: on each of three groups, a client of the router deletes and \
    writes the same 2,000 rows, at 15 transactions a second. One in 500 on the first group adds and drops an index. \
    Tombstones and conflicts are kept for a minute. The figures are sums over the groups; memory is anonymous memory.";

const SETTINGS: &str = "autovacuum = on\ncheckpoint_timeout = 5min\nha.conflict_horizon = 1min\n\
    ha.conflict_retention = 1min\nha.router = transaction\n";

const SCRIPT: &str = "\\set id random(1, 2000)
\\if :node = 0 and :id <= 4
CREATE INDEX items_v ON items (v);
DROP INDEX items_v;
\\endif
WITH gone AS (DELETE FROM items WHERE id = :id + 1)
INSERT INTO items VALUES (:id, :node) ON CONFLICT (id) DO UPDATE SET v = items.v + 1;
";

const OWN_TABLES: &str = "SELECT sum(pg_total_relation_size(oid)) FROM pg_class \
                           WHERE relnamespace = 'ha'::regnamespace AND relkind = 'r'";
const ROWS: &str = "SELECT md5(string_agg(i::text, '' ORDER BY id)) FROM items i";

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let mut groups: Vec<(Instance, u16)> = Vec::new();
    for number in 1..=3 {
        let port = free_port(7900 + 10 * number)?;
        let settings = format!(
            "{SETTINGS}ha.router_port = {port}\nha.router_read_port = {}\n",
            port + 1
        );
        let server = site.start(Kind::PgHa, &format!("soak{number}"), &settings)?;
        server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
        server.sql(DATABASE, "CREATE EXTENSION pg_ha")?;
        let dsn = server.dsn(DATABASE);
        match groups.first() {
            Some((first, _)) => cluster::join_at(&server, &dsn, &first.dsn(DATABASE))?,
            None => {
                server.sql(DATABASE, "CREATE TABLE items (id int PRIMARY KEY, v int)")?;
                server.sql(DATABASE, &format!("SELECT ha.cluster_create('soak1', '{dsn}')"))?;
            }
        }
        groups.push((server, port));
    }
    let sum = |of: &dyn Fn(&Instance) -> Result<f64>| {
        groups.iter().map(|(server, _)| of(server)).sum::<Result<f64>>()
    };
    let (seconds, mut rows) = (site.size(600), Vec::new());
    for period in 1..=6 {
        let before = sum(&|server| cpu::server(server))?;
        let transactions = write_for(site, &groups, seconds)?;
        let figures = [
            transactions / seconds as f64,
            (sum(&|server| cpu::server(server))? - before) * 1e3 / transactions,
            sum(&|server| Ok(family_memory(server.pid()?) as f64 / 1024.0))?,
            sum(&|server| Ok(server.sql(DATABASE, OWN_TABLES)?.parse::<f64>()? / 1_048_576.0))?,
        ];
        let mut row = vec![(period * seconds / 60).to_string()];
        row.extend(figures.map(figure));
        say!("{}", row.join("  "));
        rows.push(row);
    }
    require_equal(&groups)?;
    Ok(Section {
        page: Page::MultiMaster,
        name: "soak".to_owned(),
        title: "An hour of writes".to_owned(),
        preface: PREFACE.to_owned(),
        header: strings([
            "minutes",
            "transactions/s",
            "CPU ms/transaction",
            "memory, MB",
            "schema `ha`, MB",
        ]),
        rows,
        names: 0,
    })
}

/// Runs a client on each group, and returns the number of their transactions.
fn write_for(site: &Site<'_>, groups: &[(Instance, u16)], seconds: usize) -> Result<f64> {
    let script = site.directory.join("soak.sql");
    std::fs::write(&script, SCRIPT)?;
    let mut clients = Vec::new();
    for (number, (server, port)) in groups.iter().enumerate() {
        let options = format!("-n -h127.0.0.1 -p{port} -R15 -T{seconds} --max-tries=5 -Dnode={number} -f");
        let mut pgbench = server.client("pgbench");
        pgbench.args(options.split(' ')).arg(&script).arg(DATABASE);
        clients.push(pgbench.stdout(Stdio::piped()).spawn()?);
    }
    let mut transactions = 0.0;
    for client in clients {
        let output = client.wait_with_output()?;
        ensure!(output.status.success(), "pgbench has failed");
        let text = String::from_utf8(output.stdout)?;
        let count = text
            .lines()
            .find_map(|line| line.split_once("actually processed: "));
        transactions += count.context("pgbench reported no count")?.1.parse::<f64>()?;
    }
    Ok(transactions)
}

/// The kilobytes of a process and its descendants.
fn family_memory(pid: u32) -> u64 {
    own_memory(pid).unwrap_or(0) + children(pid).into_iter().map(family_memory).sum::<u64>()
}

fn require_equal(groups: &[(Instance, u16)]) -> Result<()> {
    for (server, _) in groups {
        let end = server.sql(DATABASE, "SELECT ha.sync_event()")?;
        let applied = format!("SELECT bool_and(confirmed_flush_lsn >= '{end}') FROM pg_replication_slots");
        server.wait_for(DATABASE, "its subscribers", &applied, LIMIT)?;
    }
    let expected = groups[0].0.sql(DATABASE, ROWS)?;
    for (server, _) in groups {
        ensure!(
            server.sql(DATABASE, ROWS)? == expected,
            "{} has other rows",
            server.name
        );
    }
    Ok(())
}

//! The traffic benchmark (`--parts traffic`): what compression saves between regions, and what it costs.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use testkit::command::trimmed_output;
use testkit::proxy::{Link, Proxy};

use super::cluster::seconds;
use super::figures::{Row, Samples, section};
use super::kind::Kind;
use super::pair::Pair;
use super::report::{Page, Section, median};
use super::session::Session;
use super::{DATABASE, LIMIT, Site, cpu};

const TABLES: &str = "'{pgbench_accounts,pgbench_branches,pgbench_tellers,notes,marker}'::regclass[]";
/// Between two single inserts.
const IDLE_TIME: Duration = Duration::from_millis(10);
const WORKLOADS: [&str; 3] = ["TPC-B", "text rows", "copy of text rows"];

/// Rows of 60 words, which are drawn at random from the descriptions of the server's settings.
fn text_rows(count: usize) -> String {
    format!(
        "WITH t AS MATERIALIZED (SELECT array_agg(word::name) AS words FROM pg_settings, string_to_table(short_desc, ' ') word \
                                  WHERE name NOT LIKE 'ha.%') \
         SELECT (SELECT string_agg(words[1 + floor(random() * cardinality(words)) + 0 * w], ' ') FROM generate_series(g, g + 59) w) \
           FROM t, generate_series(1, {count}) g"
    )
}

/// A pair whose subscription passes a proxy that counts its bytes.
struct Metered {
    sessions: [Session; 2],
    pair: Pair,
    proxy: Proxy,
}

impl Metered {
    fn start(site: &Site<'_>, kind: Kind, compression: &str) -> Result<Metered> {
        let pair = Pair::start(site, kind, compression)?;
        for server in [&pair.provider, &pair.subscriber] {
            server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
            trimmed_output(server.client("pgbench").args(["-i", "-q", "-s", "4", DATABASE]))?;
            server.sql(DATABASE, &format!(
                "CREATE TABLE notes (id serial PRIMARY KEY, body text); CREATE TABLE marker (id serial PRIMARY KEY); \
                 ALTER DATABASE {DATABASE} SET ha.stream_compression = {compression}"
            ))?;
            kind.join(server, DATABASE)?;
        }
        let proxy = Proxy::start(
            pair.provider.port,
            Link {
                latency: Duration::ZERO,
                bytes_per_second: u64::MAX,
            },
        )?;
        kind.publish(&pair.provider, DATABASE, "bench", TABLES)?;
        kind.publish_inserts(&pair.provider, "pgbench_history")?;
        let dsn = format!("{} port={}", pair.provider.dsn(DATABASE), proxy.port);
        kind.subscribe(&pair.subscriber, "bench", &dsn, "bench")?;
        pair.wait_for_stream(true)?;
        let sessions = [
            Session::open(&pair.provider, DATABASE)?,
            Session::open(&pair.subscriber, DATABASE)?,
        ];
        Ok(Metered {
            sessions,
            pair,
            proxy,
        })
    }

    /// Commits a row, and waits until the subscriber has it.
    fn catch_up(&mut self, pause: Duration) -> Result<()> {
        let id = self.sessions[0].query("INSERT INTO marker DEFAULT VALUES RETURNING id")?;
        self.sessions[1].wait_for(
            &format!("SELECT EXISTS (SELECT FROM marker WHERE id = {id})"),
            pause,
            LIMIT,
        )
    }

    fn copy_again(&self) -> Result<()> {
        let Pair {
            kind,
            provider,
            subscriber,
        } = &self.pair;
        subscriber.sql(DATABASE, "TRUNCATE notes")?;
        if *kind == Kind::PgHa {
            subscriber.sql(DATABASE, "SELECT ha.sub_resync_table('bench', 'notes')")?;
            return subscriber
                .sql(DATABASE, "SELECT ha.sub_wait_for_sync('bench')")
                .map(drop);
        }
        for verb in ["DROP", "ADD"] {
            provider.sql(DATABASE, &format!("ALTER PUBLICATION bench {verb} TABLE notes"))?;
            subscriber.sql(DATABASE, "ALTER SUBSCRIPTION bench REFRESH PUBLICATION")?;
        }
        subscriber.wait_for(DATABASE, "the copy", kind.is_copied(), LIMIT)
    }

    /// The megabytes and both servers' CPU seconds of a workload.
    fn measure(&mut self, site: &Site<'_>, workload: usize) -> Result<[f64; 2]> {
        if workload == 1 {
            let rows = text_rows(site.size(50_000));
            self.pair.provider.sql(
                DATABASE,
                &format!("TRUNCATE notes; CREATE TABLE IF NOT EXISTS texts AS {rows}"),
            )?;
        }
        self.catch_up(Duration::from_millis(20))?;
        let used = |it: &Self| {
            anyhow::Ok([
                it.proxy.carried() as f64 / 1e6,
                cpu::server(&it.pair.provider)? + cpu::server(&it.pair.subscriber)?,
            ])
        };
        let before = used(self)?;
        let each = site.size(1000).to_string();
        match workload {
            0 => drop(trimmed_output(
                self.pair
                    .provider
                    .client("pgbench")
                    .args(["-n", "-M", "prepared", "-c", "4", "-t", &each, DATABASE]),
            )?),
            1 => drop(self.sessions[0].query("INSERT INTO notes (body) TABLE texts; SELECT 1")?),
            _ => self.copy_again()?,
        }
        self.catch_up(Duration::from_millis(20))?;
        let after = used(self)?;
        self.pair.check(
            "SELECT count(*), sum(hashtext(body)), (SELECT sum(delta) FROM pgbench_history) FROM notes",
        )?;
        Ok([after[0] - before[0], after[1] - before[1]])
    }
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let mut native = Metered::start(site, Kind::Native, "off")?;
    let mut ours = [
        Metered::start(site, Kind::PgHa, "off")?,
        Metered::start(site, Kind::PgHa, "on")?,
    ];
    let mut rows = Vec::new();
    for (workload, name) in WORKLOADS.iter().enumerate() {
        let [bytes, cpu] = site.alternate([0, 1], |index, _| ours[index].measure(site, workload))?;
        let bytes = Samples {
            theirs: vec![native.measure(site, workload)?[0]],
            ..bytes
        };
        rows.push(Row::new(format!("Bytes, {name}"), "MB", "native", bytes));
        rows.push(Row::new(format!("CPU, {name}"), "s", "not compressed", cpu));
    }
    // Many short turns, because the machine's speed changes within seconds by more than the two differ.
    let turns = Site {
        rounds: site.size(60),
        ..*site
    };
    let [latency] = turns.alternate([0, 1], |index, _| {
        let times = (0..15).map(|_| {
            sleep(IDLE_TIME);
            seconds(|| ours[index].catch_up(Duration::ZERO))
        });
        Ok([median(times.collect::<Result<Vec<_>>>()?.into_iter()) * 1e3])
    })?;
    rows.push(Row::new(
        "A single insert until it is visible",
        "ms",
        "not compressed",
        latency,
    ));
    let method = "TCP payload in both directions, and the CPU of both servers, for 4,000 TPC-B transactions as they commit and for \
                  50,000 rows of 60 English words. The words are drawn at random from the descriptions of PostgreSQL's \
                  settings. Medians of alternating rounds; native replication runs once. The 900 single inserts are 10 ms \
                  apart, and alternate after every 15.";
    Ok(section(Page::Scale, "traffic", "Compression", method, &rows))
}

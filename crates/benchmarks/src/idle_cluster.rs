//! The idle cluster benchmark (`--parts idle_cluster`): what servers that the command has set up cost without clients.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use testkit::process::{children, own_time, processor_time, started_by_children};

use super::Site;
use super::managed::{Cluster, Manager, Member, ROUTER_OFFSET};
use super::report::{Page, Section, strings};
use super::size::small_tables;

const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// The set-up's last messages and reports are over after this time.
const WARM_UP: Duration = Duration::from_secs(25);

/// A counter of the kernel, from a file in which a line of names precedes each line of values.
fn counter(file: &str, name: &str) -> Result<f64> {
    let text = fs::read_to_string(file)?;
    let lines = text.lines().zip(text.lines().skip(1));
    let mut pairs = lines.flat_map(|(names, values)| names.split(' ').zip(values.split(' ')));
    let (_, value) = pairs
        .find(|(known, _)| *known == name)
        .with_context(|| format!("no {name} in {file}"))?;
    Ok(value.parse()?)
}

/// The CPU seconds of a server with its router, and the machine's accepted connections and received bytes.
fn used(member: &Member) -> Result<[f64; 3]> {
    let postmaster = member.postmaster()?;
    let keepers = started_by_children(postmaster, "pg_ha_router");
    let router = keepers
        .first()
        .and_then(|(_, keeper)| own_time(children(*keeper).pop()?));
    Ok([
        (processor_time(postmaster) + router.context("no router runs")?).as_secs_f64(),
        counter("/proc/net/snmp", "PassiveOpens")?,
        counter("/proc/net/netstat", "InOctets")?,
    ])
}

/// Returns the length of the response.
fn scrape(member: &Member) -> Result<f64> {
    let mut socket = TcpStream::connect(("127.0.0.1", member.port + ROUTER_OFFSET + 2))?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    ensure!(response.contains("pg_ha_monitor_up"), "no metrics: {response}");
    Ok(response.len() as f64)
}

/// The figures of so many scrape intervals.
fn measure(cluster: &Cluster<'_>, intervals: usize, is_scraped: bool) -> Result<[String; 3]> {
    let first = &cluster.groups[0][0];
    let (mut before, began) = (used(first)?, Instant::now());
    for _ in 0..intervals {
        for member in cluster.groups.iter().flatten().filter(|_| is_scraped) {
            before[1] += 1.0;
            before[2] += scrape(member)?;
        }
        sleep(SCRAPE_INTERVAL);
    }
    let (after, seconds) = (used(first)?, began.elapsed().as_secs_f64());
    let [cpu, connections, bytes] = [0, 1, 2].map(|index| (after[index] - before[index]) / seconds);
    Ok([
        format!("{:.2}", cpu * 100.0),
        format!("{:.0}", connections * 60.0),
        format!("{:.0}", bytes * 60.0 / 1e3),
    ])
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let (mut rows, intervals) = (Vec::new(), if site.small { 2 } else { 4 });
    for (name, sizes) in [("one server", &[1][..]), ("three groups of one", &[1, 1, 1])] {
        let step = Step::begin(&format!("idling, {name}"));
        let cluster = Cluster::start(site, Manager::Unsharded, sizes)?;
        cluster.sql(&small_tables(10))?;
        sleep(WARM_UP);
        for (is_scraped, scraped) in [(false, "no"), (true, "every 15 s")] {
            if is_scraped {
                measure(&cluster, 1, true)?;
            }
            let mut row = strings([name, scraped]);
            row.extend(measure(&cluster, intervals, is_scraped)?);
            rows.push(row);
        }
        step.done("");
    }
    Ok(Section {
        page: Page::Scale,
        name: "idle_cluster".to_owned(),
        title: "Idle servers".to_owned(),
        preface: "`cargo bench-peers --parts idle_cluster`: one minute after `pg_ha init` and `pg_ha join`, with ten tables \
                  and without autovacuum. CPU is that of all processes of one server and its router, in percent of a core. \
                  Connections and bytes are the whole machine's, with IP headers and without the scrapes' responses. The \
                  minute lies between two of the doctor's [logins to other nodes](../reference/metrics.md#freshness)."
            .to_owned(),
        header: strings(["servers", "scraped", "CPU %", "new connections/min", "kB/min"]),
        rows,
        names: 2,
    })
}

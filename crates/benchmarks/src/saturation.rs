//! The saturation benchmark (`--parts saturation`): the adaptive lease must cause no failover on a machine whose CPU and
//! disk are saturated, nor between distant members.

use std::fs::File;
use std::io::Write;
use std::num::NonZero;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use testkit::cleanup;
use testkit::group::literal;
use testkit::instance::group::{Group, MemberLocation};
use testkit::proxy::{Link, Proxy};
use testkit::writer::{self, Writer};

use super::figures::{Row, Samples, section};
use super::region::DISTANCE;
use super::report::{Page, Section};
use super::sharding::await_writes;
use super::{DATABASE, LIMIT, Site};

const SECONDS: usize = 1800;
const THREADS_PER_CORE: usize = 2;
/// Written between two flushes.
const FILE_MEGABYTES: usize = 256;

/// A group of three and its client.
struct Subject {
    writer: Writer,
    group: Group,
    _links: Vec<Proxy>,
}

impl Subject {
    fn start(site: &Site<'_>, round_trip: Duration) -> Result<Subject> {
        let location = MemberLocation {
            user: site.user.clone(),
            address: None,
        };
        let name = format!("apart{}_", round_trip.as_millis());
        let group = Group::start(
            &site.prefix.bin,
            &vec![location; 3],
            site.directory,
            &name,
            DATABASE,
            7700,
            &mut |_| {},
        )?;
        group.configure("ha.min_lease_duration = '700ms'\n")?;
        let primary = &group.members[0];
        let link = Link {
            latency: round_trip / 2,
            bytes_per_second: u64::MAX,
        };
        let mut links = Vec::new();
        for member in group.members.iter().filter(|_| !round_trip.is_zero()) {
            let proxy = Proxy::start(member.port, link)?;
            let dsn = literal(&format!("{} port={}", member.dsn(DATABASE), proxy.port));
            primary.sql(
                DATABASE,
                &format!("SELECT ha.node_set('{}', 'dsn', {dsn})", member.name),
            )?;
            links.push(proxy);
        }
        primary.sql(DATABASE, writer::TABLE)?;
        let (user, psql) = (site.user.clone(), site.prefix.program("psql"));
        let hosts = writer::conninfo(&group.hosts(), DATABASE);
        let writer = Writer::start_patient(move || user.command(&psql), hosts);
        let is_distant = format!(
            "SELECT count(*) = 2 FROM pg_stat_replication WHERE flush_lag >= '{} ms'",
            round_trip.as_millis()
        );
        primary.wait_for(DATABASE, "the streams to use the links", &is_distant, LIMIT)?;
        group.wait_until_complete(LIMIT)?;
        ensure!(await_writes(&writer), "the group accepts no writes");
        Ok(Subject {
            writer,
            group,
            _links: links,
        })
    }

    fn rows(self, place: &str) -> Result<[Row; 3]> {
        let (errors, gap) = (self.writer.take_errors(), self.writer.take_longest_gap());
        let missing = self.group.missing(&self.writer.stop())?;
        ensure!(
            missing.iter().all(|rows| *rows == 0),
            "acknowledged rows are lost"
        );
        let primary = self.group.primary().context("the group has no primary")?;
        let failovers = self.group.members[primary].sql(DATABASE, "SELECT count(*) - 1 FROM ha.history")?;
        let row = |work, unit, value| Row::new(format!("{work}, {place}"), unit, "", Samples::alone(value));
        Ok([
            row("Failovers", "", failovers.parse()?),
            row("Errors of the client", "", errors as f64),
            row("Longest write gap", "s", gap.as_secs_f64()),
        ])
    }
}

/// Keeps all cores and the disk of `file` busy.
fn saturate(file: &Path, time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    let goes_on = || Instant::now() < end && !cleanup::interrupted();
    thread::scope(|scope| {
        for _ in 0..THREADS_PER_CORE * thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(|| while goes_on() {});
        }
        let megabyte = vec![1; 1 << 20];
        while goes_on() {
            let mut file = File::create(file)?;
            (0..FILE_MEGABYTES).try_for_each(|_| file.write_all(&megabyte))?;
            file.sync_all()?;
        }
        Ok(())
    })
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let subjects = [
        Subject::start(site, Duration::ZERO)?,
        Subject::start(site, DISTANCE)?,
    ];
    for subject in &subjects {
        subject.writer.take_errors();
        subject.writer.take_longest_gap();
    }
    let time = Duration::from_secs(site.size(SECONDS) as u64);
    saturate(&site.directory.join("load"), time)?;
    ensure!(!cleanup::interrupted(), "interrupted");
    let [near, distant] = subjects;
    let rows = [near.rows("loopback")?, distant.rows("80 ms apart")?];
    let method = "two groups of three with `ha.min_lease_duration = 700ms`, one of them behind proxies, share a machine for 30 \
                  minutes. Two threads a core spin, and another writes and flushes 256 MB again and again on the servers' \
                  disk. A client of each group writes a row every 5 ms, or as fast as it can. No acknowledged row may be lost.";
    Ok(section(
        Page::Product,
        "saturation",
        "No needless failover",
        method,
        rows.as_flattened(),
    ))
}

//! The lease benchmark (`--parts lease`): the write gap of a router's client when the primary goes silent, with the fixed
//! lease and with the adaptive one.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use devkit::apt;
use testkit::process;
use testkit::writer::{self, Writer};

use super::ours::Ours;
use super::standing::{Site, Testbed};
use super::{LIMIT, network, site};
use crate::figures::{Row, section};
use crate::managed::ROUTER_OFFSET;
use crate::report::{Page, Section};
use crate::sharding::await_writes;

/// The primary measures for ten seconds, and its last long lease must end.
const WARM_UP: Duration = Duration::from_secs(13);

fn write_gap(site: &Site, shortest_lease: &str) -> Result<[f64; 1]> {
    let directory = site.directory.join("lease");
    site.create_directory(&directory)?;
    let settings = format!("ha.router = transaction\nha.min_lease_duration = '{shortest_lease}'\n");
    let testbed = Testbed {
        site,
        group: Box::new(Ours::start(site, &directory, &settings)?),
    };
    let (host, port) = testbed.group.hosts().swap_remove(1);
    let router = writer::conninfo(&[(host, port + ROUTER_OFFSET)], testbed.group.database());
    let (user, psql) = (site.client(), site.prefix.program("psql"));
    let writer = Writer::start(move || user.command(&psql), router, 1);
    ensure!(await_writes(&writer), "the router accepts no writes");
    sleep(WARM_UP);
    writer.take_longest_gap();
    network(&testbed)?.connect(0, false)?;
    let has_resumed = await_writes(&writer);
    let (gap, acknowledged) = (writer.take_longest_gap(), writer.stop());
    let old_primary = testbed.roots(0).into_iter().flat_map(process::kill_tree);
    process::wait_until_gone(&old_primary.collect::<Vec<_>>())?;
    network(&testbed)?.connect(0, true)?;
    ensure!(has_resumed, "writes do not resume");
    let (count, expected) = (writer::count(&acknowledged), acknowledged.len().to_string());
    let has_all_rows = || testbed.query(1, &count).is_ok_and(|stored| stored == expected);
    ensure!(
        testkit::poll(LIMIT, Duration::from_millis(100), has_all_rows),
        "acknowledged rows are lost"
    );
    drop(testbed);
    std::fs::remove_dir_all(&directory)?;
    Ok([gap.as_secs_f64()])
}

pub(crate) fn run(bench: &crate::Site<'_>) -> Result<Section> {
    ensure!(
        bench.user.ids().is_some(),
        "--parts lease needs root: a member is cut off in a network namespace"
    );
    apt::install(&["iproute2"])?;
    let site = site(bench, 0, true)?;
    let [gaps] = bench.alternate(["0", "700ms"], |shortest, _| write_gap(&site, shortest))?;
    let rows = [Row::new("Write gap", "s", "fixed lease", gaps)];
    let method = "a group of three with `ha.min_lease_duration = 700ms` and without, whose primary is cut off. A client writes \
                  a row every 5 ms through a standby's router. No acknowledged row may be lost.";
    Ok(section(
        Page::Failover,
        "lease",
        "A silent primary",
        method,
        &rows,
    ))
}

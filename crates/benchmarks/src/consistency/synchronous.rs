//! The benchmark of the level synchronous (`--parts synchronous`): commits, reads and a lost group, between distant groups.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use devkit::console::Step;

use super::{IDLE, INSERT, Pair, STATEMENTS};
use crate::cluster::seconds;
use crate::figures::{self, Row, Samples};
use crate::region::Region;
use crate::report::{Page, Section, median};
use crate::session::Session;
use crate::{DATABASE, LIMIT, Site};

const READ: &str = "SELECT abalance FROM pgbench_accounts WHERE aid = 1";
const READS: usize = 5000;
const PAGES: usize = 5;
const KILLS: usize = 5;
/// How long commits are watched after a kill. It is longer than a lease.
const AFTER_KILL: Duration = Duration::from_secs(4);

/// The median milliseconds of a series of statements. Before each series, `rival` takes the token away.
fn time(session: &mut Session, series: &[&str], count: usize, rival: Option<&Region>) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..count {
        if let Some(rival) = rival {
            rival.sql(INSERT)?;
            sleep(IDLE);
        }
        times.push(seconds(|| series.iter().try_for_each(|sql| session.query(sql).map(drop)))? * 1e3);
    }
    Ok(median(times.into_iter()))
}

/// Sets the level, gives the token to the first group, and waits for the second one's lease.
fn settle(pair: &Pair<'_>, level: &str) -> Result<()> {
    let [first, second] = &pair.regions;
    first.sql(&format!("SELECT ha.set_consistency('{level}')"))?;
    pair.prepare(INSERT)?;
    await_lease(second)
}

fn await_lease(region: &Region) -> Result<()> {
    let is_current = "SELECT bool_and(is_current) FROM ha.status_write_sets";
    region
        .server
        .wait_for(DATABASE, "a read lease", is_current, LIMIT)
}

/// The seconds of the first group's slowest commit, when the second is killed.
fn longest_pause(pair: &Pair<'_>) -> Result<f64> {
    let [first, second] = &pair.regions;
    let (mut session, mut longest) = (Session::open(&first.server, &first.near())?, 0.0_f64);
    for kill in 0..pair.site.size(KILLS) {
        // Each kill comes at another moment between two renewals.
        time(&mut session, &[INSERT], 10 + kill, None)?;
        second.server.kill_server()?;
        let killed = Instant::now();
        while killed.elapsed() < AFTER_KILL {
            longest = longest.max(seconds(|| session.query(INSERT).map(drop))?);
            sleep(Duration::from_millis(10));
        }
        second.server.start_again()?;
        await_lease(second)?;
    }
    Ok(longest)
}

fn rows(pair: &Pair<'_>) -> Result<Vec<Row>> {
    let ([first, second], site) = (&pair.regions, pair.site);
    let mut local = Session::open(&second.server, &second.near())?;
    let mut remote = Session::open(&first.server, &first.far())?;
    let (statements, pages) = (site.size(STATEMENTS), site.size(PAGES));
    let page = [[READ; 20].as_slice(), &[INSERT]].concat();
    let round_trip = time(&mut remote, &["SELECT 1"], statements, None)?;
    let remote_page = time(&mut remote, &page, pages, None)?;

    let levels = ["READ COMMITTED", "REPEATABLE READ"];
    let reads = site.alternate(["strict", "synchronous"], |consistency, _| {
        settle(pair, consistency)?;
        let mut session = Session::open(&second.server, &second.near())?;
        let mut read = |level: &str| -> Result<f64> {
            session.query(&format!(
                "SET default_transaction_isolation = '{level}'; SELECT 1"
            ))?;
            Ok(time(&mut session, &[READ], site.size(READS), None)? * 1e3)
        };
        Ok([read(levels[0])?, read(levels[1])?])
    })?;
    let read_row = |(level, samples)| Row::new(format!("A read under `{level}`"), "µs", "`strict`", samples);
    let mut rows: Vec<Row> = levels.into_iter().zip(reads).map(read_row).collect();

    settle(pair, "synchronous")?;
    for (work, series, count, peer, theirs) in [
        (
            "A write and its commit",
            [INSERT].as_slice(),
            statements,
            "round trip",
            round_trip,
        ),
        (
            "A page of 20 reads and one write",
            page.as_slice(),
            pages,
            "one remote primary",
            remote_page,
        ),
    ] {
        for (token, rival) in [("with the token", None), ("fetching the token", Some(first))] {
            let ours = time(&mut local, series, count, rival)?;
            rows.push(Row::new(
                format!("{work}, {token}"),
                "ms",
                peer,
                Samples::once([theirs, ours]),
            ));
        }
    }
    let pause = Samples::alone(longest_pause(pair)?);
    rows.push(Row::new(
        "The slowest commit when the group without the token is killed",
        "s",
        "",
        pause,
    ));
    Ok(rows)
}

pub(crate) fn run(site: &Site<'_>) -> Result<Section> {
    let step = Step::begin("two distant synchronous groups");
    let rows = rows(&Pair::start(site, "synchronous")?)?;
    step.done("");
    Ok(figures::section(
        Page::Consistency,
        "synchronous",
        "The level synchronous",
        "one client in autocommit. A read finds a row by its key in the group without the token, and a round has 5,000. A \
         write is the median of 10, and a page of 5. The slowest commit is that of five kills.",
        &rows,
    ))
}

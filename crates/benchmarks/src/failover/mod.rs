//! The failover benchmark (`--parts failover`) of pg_ha, Patroni with etcd, and pg_auto_failover. For a lost primary
//! it measures the write gap, the time until the old primary streams again, and the rows lost. `--parts switchover`
//! measures the write gap of a planned change.

mod auto_failover;
pub(super) mod lease;
mod network;
mod ours;
mod patroni;
mod standing;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use devkit::console::Step;
use devkit::{apt, layout, server};
use nix::sys::signal::Signal;
use testkit::process;
use testkit::writer::pause_after;

use super::figures::{Row, section};
use super::report::{Page, Section, median};
use network::Network;
pub(super) use patroni::PACKAGES as PATRONI_PACKAGES;
use standing::{HaManager, MEMBERS, ManagedGroup, Site, Testbed};

/// So many rounds of the others are one piece of work, with a group of its own.
const ROUNDS_PER_JOB: usize = 5;
/// After so long a member, or the group, does not come back by itself.
const LIMIT: Duration = Duration::from_secs(180);
/// The old primary must stream for this long to count as rejoined.
const STABLE_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Postmaster,
    Everything,
    EverythingAlone,
    Freeze,
    Partition,
    Switchover,
}

impl Fault {
    const ALL: [Fault; 6] = [
        Fault::Postmaster,
        Fault::Everything,
        Fault::EverythingAlone,
        Fault::Freeze,
        Fault::Partition,
        Fault::Switchover,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Postmaster => "kill -9 of the postmaster",
            Self::Everything => "kill -9 of everything",
            Self::EverythingAlone => "kill -9 of everything, sync_policy async",
            Self::Freeze => "freeze of everything",
            Self::Partition => "network partition",
            Self::Switchover => "switchover",
        }
    }

    /// The fault's name in `PG_HA_FAULTS`.
    fn keyword(self) -> &'static str {
        match self {
            Self::Postmaster => "postmaster",
            Self::Everything => "everything",
            Self::EverythingAlone => "async",
            Self::Freeze => "freeze",
            Self::Partition => "partition",
            Self::Switchover => "switchover",
        }
    }
}

/// The cost of one change of primary.
#[derive(Debug, Clone, Copy)]
struct Outcome {
    /// Infinite if writes never resumed.
    gap: f64,
    /// None: it did not come back by itself.
    back: Option<f64>,
    lost: usize,
}

struct Line {
    fault: Fault,
    manager: HaManager,
    outcomes: Vec<Outcome>,
}

pub(super) fn run(bench: &super::Site<'_>, only: Option<&str>, jobs: usize) -> Result<Section> {
    let rounds = bench.rounds.fewest;
    let managers = chosen(only)?;
    let major = bench.server.major.to_string();
    if managers.contains(&HaManager::Patroni) {
        apt::install(&patroni::PACKAGES)?;
    }
    if managers.contains(&HaManager::AutoFailover) {
        apt::install(&auto_failover::packages(&major))?;
    }
    let networks = bench.user.ids().is_some();
    if networks {
        apt::install(&["iproute2"])?;
    } else if jobs > 1 {
        bail!("--jobs needs root: groups that run side by side need networks of their own");
    }
    let sites = (0..jobs.max(1))
        .map(|number| site(bench, number, networks))
        .collect::<Result<Vec<Site>>>()?;
    let mut lines = Vec::new();
    for fault in faults()? {
        for &manager in &managers {
            let possible = match fault {
                Fault::EverythingAlone => manager == HaManager::PgHa,
                Fault::Partition => networks,
                _ => true,
            };
            if possible {
                lines.push(Line {
                    fault,
                    manager,
                    outcomes: Vec::new(),
                });
            }
        }
    }
    // Short outages depend on the machine's load, so they are measured alone. The others mostly wait for timeouts.
    let (quick, slow): (Vec<_>, Vec<_>) = lines
        .iter_mut()
        .partition(|line| line.manager == HaManager::PgHa || line.fault == Fault::Switchover);
    side_by_side(&sites, slow, rounds)?;
    for line in quick {
        line.outcomes = measure(&sites[0], line.manager, line.fault, rounds)?;
    }
    let header = [
        "fault",
        "system",
        "write gap s",
        "longest",
        "streams again s",
        "longest",
        "rows lost",
        "rounds",
    ];
    let rows = table(&lines);
    Ok(Section {
        page: Page::Failover,
        name: "failover".to_owned(),
        title: "Failover, against Patroni and pg_auto_failover".to_owned(),
        preface: PREFACE.to_owned(),
        header: header.map(str::to_owned).to_vec(),
        rows,
        names: 2,
    })
}

fn site(bench: &super::Site<'_>, number: usize, network: bool) -> Result<Site> {
    Ok(Site {
        number,
        prefix: bench.prefix.clone(),
        host: server::on_host(bench.server.major).and_then(|host| host.pg_config.parent().map(PathBuf::from)),
        user: bench.user.clone(),
        directory: bench.directory.join(number.to_string()),
        network: network.then(|| Network::create(number, MEMBERS)).transpose()?,
    })
}

/// The write gaps of Patroni and pg_ha in alternating switchovers, on loopback.
pub(super) fn switchover(bench: &super::Site<'_>) -> Result<Section> {
    apt::install(&patroni::PACKAGES)?;
    let site = site(bench, 0, false)?;
    let directory = |manager: HaManager| site.directory.join(manager.name());
    let managers = [HaManager::Patroni, HaManager::PgHa];
    let mut testbeds = Vec::new();
    for manager in managers {
        testbeds.push(start(&site, manager, &directory(manager))?);
    }
    let switch = |index: usize, number: usize| {
        // Neither group may still be busy with its start or its last switchover.
        let primaries = [
            testbeds[0].wait_until_ready(LIMIT)?,
            testbeds[1].wait_until_ready(LIMIT)?,
        ];
        let outcome = round(&testbeds[index], Fault::Switchover, primaries[index], number)?;
        if outcome.back.is_none() || outcome.lost > 0 {
            bail!("the switchover failed: {outcome:?}");
        }
        Ok([outcome.gap])
    };
    let [gaps] = bench.alternate([0, 1], |index, number| {
        let manager = managers[index];
        switch(index, number).map_err(|error| with_logs(error, &directory(manager), manager))
    })?;
    let rows = [Row::new("Write gap", "s", "Patroni", gaps)];
    let method = "a primary with two standbys on an idle machine, and the client of the failover benchmark.";
    Ok(section(Page::Failover, "switchover", "Switchover", method, &rows))
}

const PREFACE: &str = "`cargo bench-peers --parts failover`: a primary and two standbys on one machine, with default \
    settings. Patroni uses etcd and pg_rewind; etcd and pg_auto_failover's monitor never fail. A \
    client writes a row every 5 ms through a connection string with all three hosts and \
    `target_session_attrs=read-write`. It opens a new connection after half a second without a \
    response, and pauses between attempts for 30 ms or 2% of the time that it has waited. The write \
    gap is the longest time between two acknowledged rows. Once the client writes again, the old \
    primary is restarted, thawed or reconnected, and the time until it streams from the new primary \
    is measured. Rows lost are acknowledged rows that the \
    primary lacks afterwards, summed over all rounds. Times are medians and maxima.";

/// The faults that `PG_HA_FAULTS` names, for repeated runs of one. By default all but the switchover, which has a part
/// and a table of its own.
fn faults() -> Result<Vec<Fault>> {
    let Ok(words) = std::env::var("PG_HA_FAULTS") else {
        return Ok(Fault::ALL
            .into_iter()
            .filter(|fault| *fault != Fault::Switchover)
            .collect());
    };
    words
        .split(',')
        .map(|keyword| {
            Fault::ALL
                .into_iter()
                .find(|fault| fault.keyword() == keyword)
                .with_context(|| {
                    format!(
                        "no fault {keyword:?}; there are {}",
                        Fault::ALL.map(Fault::keyword).join(", ")
                    )
                })
        })
        .collect()
}

fn chosen(only: Option<&str>) -> Result<Vec<HaManager>> {
    let Some(only) = only else {
        return Ok(HaManager::ALL.to_vec());
    };
    only.split(',')
        .map(|name| {
            HaManager::ALL
                .into_iter()
                .find(|manager| manager.name() == name)
                .with_context(|| {
                    format!(
                        "failover knows {}, not {name:?}",
                        HaManager::ALL.map(HaManager::name).join(", ")
                    )
                })
        })
        .collect()
}

fn table(lines: &[Line]) -> Vec<Vec<String>> {
    let seconds = |value: f64| {
        if value.is_finite() {
            format!("{value:.2}")
        } else {
            format!("over {}", LIMIT.as_secs())
        }
    };
    lines
        .iter()
        .map(|line| {
            let gaps = || line.outcomes.iter().map(|outcome| outcome.gap);
            let backs = || {
                line.outcomes
                    .iter()
                    .map(|outcome| outcome.back.unwrap_or(f64::INFINITY))
            };
            let lost: usize = line.outcomes.iter().map(|outcome| outcome.lost).sum();
            vec![
                line.fault.name().to_owned(),
                line.manager.name().to_owned(),
                seconds(median(gaps())),
                seconds(gaps().fold(0.0, f64::max)),
                seconds(median(backs())),
                seconds(backs().fold(0.0, f64::max)),
                lost.to_string(),
                line.outcomes.len().to_string(),
            ]
        })
        .collect()
}

/// Measures the lines piece by piece, on all sites at once.
fn side_by_side(sites: &[Site], mut lines: Vec<&mut Line>, rounds: usize) -> Result<()> {
    let pieces: Vec<(usize, usize)> = (0..rounds)
        .step_by(ROUNDS_PER_JOB)
        .flat_map(|done| (0..lines.len()).map(move |line| (line, ROUNDS_PER_JOB.min(rounds - done))))
        .collect();
    let next = AtomicUsize::new(0);
    let work = |site| -> Result<Vec<(usize, Vec<Outcome>)>> {
        std::iter::from_fn(|| pieces.get(next.fetch_add(1, Ordering::Relaxed)))
            .map(|&(line, rounds)| {
                Ok((
                    line,
                    measure(site, lines[line].manager, lines[line].fault, rounds)?,
                ))
            })
            .collect::<Result<_>>()
            // No table comes of it any more: the others begin nothing new.
            .inspect_err(|_| next.store(pieces.len(), Ordering::Relaxed))
    };
    let done = std::thread::scope(|scope| {
        let threads: Vec<_> = sites.iter().map(|site| scope.spawn(move || work(site))).collect();
        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
            .collect::<Result<Vec<_>>>()
    })?;
    for (line, outcomes) in done.into_iter().flatten() {
        lines[line].outcomes.extend(outcomes);
    }
    Ok(())
}

fn measure(site: &Site, manager: HaManager, fault: Fault, rounds: usize) -> Result<Vec<Outcome>> {
    let mut outcomes = Vec::new();
    while outcomes.len() < rounds {
        let mut step = Step::begin(&format!("starting a group of {}", manager.name()));
        let directory = site
            .directory
            .join(format!("{}-{}", manager.name(), fault.keyword()));
        let testbed = start(site, manager, &directory)?;
        step.progress("waiting until all standbys stream");
        let ready = testbed.wait_until_ready(LIMIT);
        let mut primary = ready.map_err(|error| with_logs(error, &directory, manager))?;
        step.erase();
        if fault == Fault::EverythingAlone {
            testbed.group.commit_alone(primary)?;
        }
        let changes = if fault == Fault::Switchover {
            usize::MAX
        } else {
            manager.changes()
        };
        for _ in 0..changes.min(rounds - outcomes.len()) {
            let outcome = round(&testbed, fault, primary, outcomes.len())
                .map_err(|error| with_logs(error, &directory, manager))?;
            say!(
                "{}, {}: no writes for {:.2} s, streams again after {}, {} rows lost",
                fault.name(),
                manager.name(),
                outcome.gap,
                outcome
                    .back
                    .map_or_else(|| "never".to_owned(), |back| format!("{back:.2} s")),
                outcome.lost
            );
            outcomes.push(outcome);
            if outcome.back.is_none() {
                // Not what the next round could begin with.
                break;
            }
            if outcomes.len() < rounds {
                match testbed.wait_until_ready(LIMIT) {
                    Ok(next) => primary = next,
                    Err(error) if manager == HaManager::PgHa => {
                        return Err(with_logs(error, &directory, manager));
                    }
                    // We cannot fix this failure, and it should not discard the rounds that are already measured.
                    Err(error) => {
                        say!(
                            "{}, {}: {error:#}; a new group goes on",
                            fault.name(),
                            manager.name()
                        );
                        break;
                    }
                }
            }
        }
        if std::env::var_os("PG_HA_KEEP_LOGS").is_some() {
            keep_logs(&directory, manager)?;
        }
        drop(testbed);
        let _ = std::fs::remove_dir_all(&directory);
    }
    Ok(outcomes)
}

fn start<'a>(site: &'a Site, manager: HaManager, directory: &Path) -> Result<Testbed<'a>> {
    site.create_directory(directory)?;
    let group: Result<Box<dyn ManagedGroup>> = match manager {
        HaManager::PgHa => ours::Ours::start(site, directory, "").map(|group| Box::new(group) as _),
        HaManager::Patroni => patroni::Patroni::start(site, directory).map(|group| Box::new(group) as _),
        HaManager::AutoFailover => {
            auto_failover::AutoFailover::start(site, directory).map(|group| Box::new(group) as _)
        }
    };
    Ok(Testbed {
        site,
        group: group.map_err(|error| with_logs(error, directory, manager))?,
    })
}

/// One change of primary under a client.
fn round(testbed: &Testbed<'_>, fault: Fault, old: usize, number: usize) -> Result<Outcome> {
    let mut step = Step::begin("a client writes");
    let writer = testbed.start_writer(number as i64 * 10_000_000 + 1);
    wait(&mut step, "200 rows", || Ok(writer.acknowledged() >= 200))?;
    let before = testbed.postmaster(old);
    let target = (old + 1 + number % (MEMBERS - 1)) % MEMBERS;
    writer.take_longest_gap();
    let struck = Instant::now();
    match fault {
        Fault::Postmaster => {
            let postmaster = before.context("the primary does not run")?;
            process::signal(postmaster, Signal::SIGKILL);
            process::wait_until_gone(&[postmaster])?;
        }
        Fault::Everything | Fault::EverythingAlone => {
            // Stop all processes before killing any, so that no agent reacts to the exit of its server.
            let killed: Vec<u32> = testbed
                .freeze(old)
                .into_iter()
                .flat_map(process::kill_tree)
                .collect();
            process::wait_until_gone(&killed)?;
        }
        Fault::Freeze => drop(testbed.freeze(old)),
        Fault::Partition => network(testbed)?.connect(old, false)?,
        Fault::Switchover => testbed.group.switch_over(old, target)?,
    }
    // Wait until a new primary, or the restarted old one, has written twenty consecutive rows.
    let mut from = writer.acknowledged();
    let taken_over = wait(&mut step, "a primary accepts writes", || {
        if writer.silent_for() > Duration::from_millis(100) {
            from = writer.acknowledged();
            return Ok(false);
        }
        if writer.acknowledged() < from + 20 {
            return Ok(false);
        }
        let unreachable = matches!(fault, Fault::Freeze | Fault::Partition);
        let taken = (0..MEMBERS).any(|member| {
            let other = member != old || (!unreachable && testbed.postmaster(old) != before);
            other && testbed.accepts_writes(member)
        });
        Ok(taken)
    });
    if let Err(error) = taken_over {
        say!("  {error:#}");
        return Ok(Outcome {
            gap: f64::INFINITY,
            back: None,
            lost: 0,
        });
    }
    let gap = writer.take_longest_gap().as_secs_f64();
    let primary = (0..MEMBERS)
        .find(|member| {
            (*member != old || !matches!(fault, Fault::Freeze | Fault::Partition))
                && testbed.accepts_writes(*member)
        })
        .context("the new primary is gone again")?;
    let raised = if fault == Fault::Switchover {
        struck
    } else {
        Instant::now()
    };
    match fault {
        Fault::Postmaster | Fault::Everything | Fault::EverythingAlone => testbed.group.revive(old)?,
        Fault::Freeze => testbed.roots(old).into_iter().rev().for_each(process::thaw_tree),
        Fault::Partition => network(testbed)?.connect(old, true)?,
        Fault::Switchover => {}
    }
    let deadline = raised + LIMIT;
    let mut streams: Option<Instant> = None;
    // It may stream for a moment before it finds that it has to be rewound first.
    while streams.is_none_or(|since| since.elapsed() < STABLE_TIME) && Instant::now() < deadline {
        step.progress("waiting until the old primary streams");
        if testbed.all_stream(primary) {
            streams.get_or_insert_with(Instant::now);
        } else {
            streams = None;
        }
        std::thread::sleep(pause_after(raised.elapsed(), Duration::from_millis(50)));
    }
    let back = streams.map(|since| (since - raised).as_secs_f64());
    let acknowledged = writer.stop();
    // It may have been replaced once more.
    let primary = (0..MEMBERS)
        .find(|member| testbed.accepts_writes(*member))
        .unwrap_or(primary);
    let there: usize = testbed
        .query(primary, &testkit::writer::count(&acknowledged))?
        .parse()
        .context("the count of rows is no number")?;
    step.erase();
    Ok(Outcome {
        gap,
        back,
        lost: acknowledged.len().saturating_sub(there),
    })
}

fn network<'a>(testbed: &'a Testbed<'_>) -> Result<&'a Network> {
    testbed
        .site
        .network
        .as_ref()
        .context("there is no network to cut")
}

fn wait(step: &mut Step, what: &str, mut reached: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + LIMIT;
    while !reached()? {
        if Instant::now() > deadline {
            bail!("waited {} s for: {what}", LIMIT.as_secs());
        }
        step.progress(what);
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Copies what servers and their keepers have said out of a directory that is about to be removed.
fn keep_logs(directory: &Path, manager: HaManager) -> Result<PathBuf> {
    let kept = layout::target(Some("logs"));
    std::fs::create_dir_all(&kept)?;
    for entry in std::fs::read_dir(directory)?.flatten() {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "log")
            && let Some(name) = path.file_name()
        {
            std::fs::copy(
                &path,
                kept.join(format!("{}-{}", manager.name(), name.to_string_lossy())),
            )?;
        }
    }
    Ok(kept)
}

fn with_logs(error: anyhow::Error, directory: &Path, manager: HaManager) -> anyhow::Error {
    match keep_logs(directory, manager) {
        Ok(kept) => error.context(format!(
            "{} failed; its logs are in {}",
            manager.name(),
            kept.display()
        )),
        Err(_) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_never_rejoins_is_reported() {
        let outcome = |gap, back, lost| Outcome { gap, back, lost };
        let lines = [Line {
            fault: Fault::Freeze,
            manager: HaManager::Patroni,
            outcomes: vec![
                outcome(1.0, Some(3.0), 0),
                outcome(2.0, Some(4.0), 7),
                outcome(6.0, None, 1),
            ],
        }];
        assert_eq!(
            table(&lines),
            [[
                "freeze of everything",
                "patroni",
                "2.00",
                "6.00",
                "4.00",
                "over 180",
                "8",
                "3"
            ]]
        );
    }
}

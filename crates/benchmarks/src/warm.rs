//! The benchmark of the warm successor (`--parts warm`): what a new primary reads from its disk, and how fast it serves,
//! with `ha.warm_interval` and without.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use testkit::cleanup::{self, Guard, Resource};
use testkit::instance::Instance;
use testkit::instance::group::{Group, MemberLocation};
use testkit::{page_cache, process};

use super::figures::{Row, Samples, section};
use super::report::{Page, Section};
use super::{DATABASE, LIMIT, Site};

/// 260 MB of table and index, which is twice the default of `shared_buffers`.
const SCALE: usize = 17;
const MEMORY_LIMIT: u64 = 768 << 20;
/// How long the load runs before the change, and how long after it is measured.
const SECONDS_BEFORE: usize = 20;
const SECONDS: usize = 60;
const PLOT: &str = "docs/figures/warm.svg";

/// One change of primary.
struct Outcome {
    /// What the new primary's processes have read from the disk.
    megabytes: f64,
    /// The seconds until it accepted writes.
    gap: f64,
    /// The transactions of each second from then on.
    rates: Vec<f64>,
}

/// Puts a running server into a control group of its own, below that of this process where the hierarchy allows it.
fn limit_memory(server: &Instance) -> Result<Guard> {
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let (parent, limit) = match own.lines().find_map(|line| line.split_once(":memory:/")) {
        Some((_, own)) => (
            Path::new("/sys/fs/cgroup/memory").join(own),
            "memory.limit_in_bytes",
        ),
        None => ("/sys/fs/cgroup".into(), "memory.max"),
    };
    let group = parent.join(format!("pg_ha_bench_{}", server.pid()?));
    fs::create_dir(&group).context("this part needs root, and control groups")?;
    let guard = cleanup::guard(Resource::ControlGroup(group.clone()));
    fs::write(group.join(limit), MEMORY_LIMIT.to_string())?;
    for pid in [vec![server.pid()?], process::children(server.pid()?)].concat() {
        let _has_ended = fs::write(group.join("cgroup.procs"), pid.to_string());
    }
    Ok(guard)
}

/// A postmaster's count includes the children that have ended.
fn megabytes_read(server: &Instance) -> Result<f64> {
    let all = [vec![server.pid()?], process::children(server.pid()?)].concat();
    let bytes: u64 = all
        .into_iter()
        .filter_map(|pid| page_cache::bytes_read(pid).ok())
        .sum();
    Ok(bytes as f64 / f64::from(1 << 20))
}

/// Runs 95% selects and 5% updates, and returns the transactions of each second.
fn load(server: &Instance, seconds: usize) -> Result<Vec<f64>> {
    let mut pgbench = server.client("pgbench");
    pgbench.args([
        "-n",
        "-Mprepared",
        "-c4",
        "-P1",
        "-bselect-only@95",
        "-bsimple-update@5",
    ]);
    let output = pgbench.args([&format!("-T{seconds}"), DATABASE]).output()?;
    let progress = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "pgbench failed: {progress}");
    let rate = |line: &str| line.split(", ").nth(1)?.strip_suffix(" tps")?.parse().ok();
    Ok(progress.lines().filter_map(rate).collect())
}

fn change(site: &Site<'_>, is_crash: bool, interval: &str) -> Result<Outcome> {
    let (name, seconds) = (
        format!("warm{}_{interval}_", u8::from(is_crash)),
        site.size(SECONDS).max(2),
    );
    let location = MemberLocation {
        user: site.user.clone(),
        address: None,
    };
    // Dropped after the servers.
    let mut limits = Vec::new();
    let group = Group::start(
        &site.prefix.bin,
        &vec![location; 3],
        site.directory,
        &name,
        DATABASE,
        7800,
        &mut |_| (),
    )?;
    let primary = group.members.first().context("a group has members")?;
    group.configure("ha.warm_interval = 0\n")?;
    let scale = format!("--scale={}", site.size(SCALE));
    devkit::process::trimmed_output(
        primary
            .client("pgbench")
            .args(["-i", "-q", "-IdtGvp", &scale, DATABASE]),
    )?;
    primary.sql(DATABASE, "CHECKPOINT")?;
    let end = primary.sql(DATABASE, "SELECT pg_current_wal_flush_lsn()")?;
    let files = "SELECT pg_relation_filepath(oid) FROM pg_class WHERE relname ~ '^pgbench_accounts'";
    for member in &group.members {
        let replayed = format!("SELECT coalesce(pg_last_wal_replay_lsn() >= '{end}', true)");
        member.wait_for(DATABASE, "the replay", &replayed, LIMIT)?;
        member.sql(DATABASE, "CHECKPOINT")?;
        limits.push(limit_memory(member)?);
        for file in primary.sql(DATABASE, files)?.lines() {
            page_cache::evict(&member.paths.data.join(file))?;
        }
    }
    group.configure(&format!("ha.warm_interval = {interval}\n"))?;
    // At its rate, the load would take minutes to bring each page into the primary's memory.
    primary.sql(DATABASE, "SET enable_seqscan = off; SET enable_bitmapscan = off; SELECT sum(abalance) FROM pgbench_accounts WHERE aid > 0")?;
    load(primary, site.size(SECONDS_BEFORE))?;
    let before: Vec<f64> = group.members.iter().map(megabytes_read).collect::<Result<_>>()?;
    let began = Instant::now();
    if is_crash {
        group.kill(0)?;
    } else {
        // The old primary ends the session.
        let _ended = primary.sql(DATABASE, "SELECT ha.switchover()");
    }
    let successor = || group.primary().filter(|index| *index > 0);
    ensure!(
        testkit::poll(LIMIT, Duration::from_millis(10), || successor().is_some()),
        "no member takes over"
    );
    let (gap, index) = (
        began.elapsed().as_secs_f64(),
        successor().context("the primary is gone")?,
    );
    let rates = load(&group.members[index], seconds)?;
    Ok(Outcome {
        megabytes: megabytes_read(&group.members[index])? - before[index],
        gap,
        rates,
    })
}

/// One line for each named outcome. The cold ones are dashed.
fn plot(outcomes: &[(String, bool, Outcome)]) -> Result<String> {
    let rates = outcomes.iter().flat_map(|(.., outcome)| &outcome.rates);
    let top = (rates.copied().fold(0.0, f64::max) / 5000.0).ceil().max(1.0) * 5000.0;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 640 300\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"640\" height=\"300\" fill=\"white\"/>\n<path d=\"M60 20V260H620\" fill=\"none\" stroke=\"black\"/>\n\
         <text x=\"55\" y=\"24\" text-anchor=\"end\">{top}</text><text x=\"55\" y=\"264\" text-anchor=\"end\">0</text>\n\
         <text x=\"66\" y=\"14\">transactions a second</text><text x=\"620\" y=\"276\" text-anchor=\"end\">{SECONDS}</text>\n\
         <text x=\"340\" y=\"288\" text-anchor=\"middle\">seconds after the change of primary</text>\n"
    );
    for (index, (name, is_warm, outcome)) in outcomes.iter().enumerate() {
        let color = ["#1f5fa8", "#b3541e"][index / 2 % 2];
        let style = format!(
            "fill=\"none\" stroke=\"{color}\" stroke-width=\"2\" stroke-dasharray=\"{}\"",
            if *is_warm { "none" } else { "5 4" }
        );
        let point = |(second, rate): (usize, &f64)| {
            format!(
                "{} {:.0} ",
                60 + 560 * second / SECONDS,
                260.0 - 240.0 * rate / top
            )
        };
        let (points, y) = (
            String::from_iter((1..).zip(&outcome.rates).map(point)),
            196 + 16 * index,
        );
        writeln!(svg, "<polyline points=\"{}\" {style}/>", points.trim_end())?;
        writeln!(
            svg,
            "<path d=\"M420 {y}h30\" {style}/><text x=\"458\" y=\"{}\">{name}</text>",
            y + 4
        )?;
    }
    Ok(svg + "</svg>\n")
}

pub(super) fn run(site: &Site<'_>, writes: bool) -> Result<Section> {
    let (mut rows, mut outcomes) = (Vec::new(), Vec::new());
    for (is_crash, what) in [(false, "Switchover"), (true, "Crash")] {
        let step = Step::begin(what);
        let (cold, warm) = (change(site, is_crash, "0")?, change(site, is_crash, "5")?);
        step.done("");
        let mut row = |work: &str, unit, figure: fn(&Outcome) -> f64| {
            let samples = Samples::once([figure(&cold), figure(&warm)]);
            rows.push(Row::new(format!("{what}: {work}"), unit, "turned off", samples));
        };
        row("read from the disk", "MB", |it| it.megabytes);
        row("transactions in the first second", "/s", |it| {
            it.rates.first().copied().unwrap_or(0.0)
        });
        row("until writes are accepted", "s", |it| it.gap);
        outcomes.extend([
            (format!("{what}, turned off"), false, cold),
            (format!("{what}, warm"), true, warm),
        ]);
    }
    if writes {
        fs::write(devkit::layout::repository().join(PLOT), plot(&outcomes)?)?;
    }
    let method = "three members on one machine, each limited to 768 MB of memory, with 128 MB of `shared_buffers` and 260 MB \
                  of hot data that only the primary has read. Four clients of pgbench run 95% selects and 5% updates for \
                  20 s before the change and 60 s after it. `ha.warm_interval` is 5 s, or 0. A switchover's time includes its \
                  preparation.";
    Ok(section(Page::Failover, "warm", "A warm successor", method, &rows))
}

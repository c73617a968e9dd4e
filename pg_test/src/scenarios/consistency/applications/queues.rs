//! Job queues, which rely on `SKIP LOCKED`, advisory locks and NOTIFY. A job prints its number to its worker's log, so
//! nothing that happens in the database can hide a second run.

use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::service::Service;
use testkit::{application, command};

use super::{connected, ensure_no_trouble, node_site, on_both, strict_site};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::scenarios::consistency::support::app;
use crate::scenarios::replication::web_applications::Site;

const JOBS: usize = 1000;
/// For all of them, on a loaded machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// A script of `crates/testkit/applications/`, which says what its actions are.
struct Queue<'a> {
    site: &'a Site,
    interpreter: Box<dyn Fn() -> Command + Sync>,
    /// The arguments that make the interpreter run it.
    script: Vec<&'static str>,
}

impl<'a> Queue<'a> {
    fn in_node(site: &'a Site, script: &'static str) -> Queue<'a> {
        Queue {
            site,
            interpreter: Box::new(|| application::node_program("node")),
            script: vec![script],
        }
    }

    fn command(&self, group: usize, action: &str) -> Result<Command> {
        let mut command = connected((self.interpreter)(), self.site, group)?;
        command.args(&self.script).arg(action);
        Ok(command)
    }

    /// Returns when the worker has printed `greeting`.
    fn start_worker(&self, group: usize, action: &str, greeting: &str) -> Result<Service> {
        let log = self.site.directory.join(format!("worker{group}.log"));
        let worker = Service::spawn(&mut self.command(group, action)?, &log)?;
        wait_for_output(&worker, &format!("{greeting}\n"))?;
        Ok(worker)
    }

    fn enqueue(&self, group: usize, numbers: Range<usize>) -> Result<()> {
        let numbers = numbers.map(|number| number.to_string());
        command::run(self.command(group, "enqueue")?.args(numbers)).map(drop)
    }

    /// Both groups add jobs and run them. `unfinished` counts the jobs that the queue has not recorded as done.
    fn run_each_job_once(&self, stage: &Stage, unfinished: &str) -> Result<()> {
        let workers = on_both(|group| self.start_worker(group, "work", "ready"))?;
        on_both(|group| self.enqueue(group, (group - 1) * JOBS / 2..group * JOBS / 2))?;
        self.site.cluster.sync_all()?;
        let finished = on_both(|group| {
            wait::until("all jobs are done", LONG_TIMEOUT, || {
                let left = self.site.cluster.node(group)?.number(unfinished)?;
                Ok(Probe::when(left == 0, format!("{left} are left")))
            })
        });
        // A worker's error explains more than a timeout.
        let [first, second] = workers.map(|worker| jobs_in(&worker.stop()?));
        let (first, second) = (first?, second?);
        finished?;
        let mut runs = [first.as_slice(), second.as_slice()].concat();
        runs.sort_unstable();
        let repeated: Vec<_> = runs
            .chunk_by(|a, b| a == b)
            .filter(|same| same.len() > 1)
            .collect();
        ensure!(
            runs.iter().copied().eq(0..JOBS),
            "{JOBS} jobs had {} runs, with these repetitions: {repeated:?}",
            runs.len()
        );
        let shares = format!("the groups ran {} and {} jobs", first.len(), second.len());
        ensure!(!first.is_empty() && !second.is_empty(), "{shares}");
        stage.measured(shares);
        ensure_no_trouble(self.site)
    }
}

fn wait_for_output(worker: &Service, end: &str) -> Result<()> {
    wait::until(&format!("a worker prints {end:?}"), TIMEOUT, || {
        let output = worker.output()?;
        Ok(Probe::when(output.ends_with(end), output))
    })
}

/// Fails if the worker has reported an error.
fn jobs_in(log: &str) -> Result<Vec<usize>> {
    let lines = log.lines().filter(|line| !["ready", "idle"].contains(line));
    let (jobs, reports): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.parse::<usize>().is_ok());
    ensure!(
        reports.is_empty(),
        "a worker reports:\n{:.4000}",
        reports.join("\n")
    );
    jobs.iter().map(|job| job.parse().context("not a job")).collect()
}

pub(super) fn procrastinate(stage: &Stage) -> Result<()> {
    let site = strict_site(stage)?;
    let python = application::procrastinate(&site.directory)?;
    let queue = Queue {
        site: &site,
        interpreter: Box::new(move || Command::new(&python)),
        // procrastinate warns of an application in the main module.
        script: vec!["-c", "import procrastinate_queue"],
    };
    command::run(&mut queue.command(1, "install")?)?;
    site.cluster.sync_all()?;
    queue.run_each_job_once(
        stage,
        "SELECT count(*) FROM procrastinate_jobs WHERE status <> 'succeeded'",
    )
}

/// Its workers install the schema as they start, both at once.
pub(super) fn graphile_worker(stage: &Stage) -> Result<()> {
    let site = node_site(stage)?;
    let queue = Queue::in_node(&site, "graphile_worker.mjs");
    queue.run_each_job_once(stage, "SELECT count(*) FROM graphile_worker.jobs")
}

/// Its workers create the schema and the queue as they start, both at once.
pub(super) fn pg_boss(stage: &Stage) -> Result<()> {
    Queue::in_node(&node_site(stage)?, "pg_boss.mjs").run_each_job_once(
        stage,
        "SELECT count(*) FROM pgboss.job WHERE name = 'report' AND state <> 'completed'",
    )
}

/// A job is added only while the worker is idle and its next poll is a day away, so only NOTIFY can start it.
pub(super) fn graphile_notify(stage: &Stage) -> Result<()> {
    let site = node_site(stage)?;
    let queue = Queue::in_node(&site, "graphile_worker.mjs");
    for (listener, sender) in [(1, 2), (2, 1)] {
        let worker = queue.start_worker(listener, "listen", "idle")?;
        site.cluster.node(listener)?.eventually(
            "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'LISTEN \"jobs:insert\"%' AND state = 'idle'",
            "1",
        )?;
        site.cluster.sync_all()?;
        let mut session = app(site.cluster.node(sender)?)?;
        for number in 0..3 {
            session.exec(&format!(
                "SELECT graphile_worker.add_job('report', json_build_object('number', {number}))"
            ))?;
            wait_for_output(&worker, &format!("{number}\nidle\n"))?;
        }
        let jobs = jobs_in(&worker.stop()?)?;
        ensure!(jobs == [0, 1, 2], "the worker ran {jobs:?}");
        site.cluster.sync_all()?;
    }
    ensure_no_trouble(&site)
}

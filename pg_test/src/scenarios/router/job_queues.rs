//! Failure story: the worker of a job queue loses its listening connection at a switchover, and exits or reports an error.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use testkit::service::Service;
use testkit::{application, command};

use super::listener_switchover::switch;
use super::listeners::SHARED;
use super::trio;
use super::wire::Wire;
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_queue_pgqueuer",
        "PgQueuer's workers exit at a switchover, or miss a job",
        pgqueuer,
    )
    .needs(&[Need::Python])
    .full_only(),
    Scenario::new(
        "router_queue_graphile_worker",
        "graphile-worker's workers report errors at a switchover, or miss a job",
        graphile_worker,
    )
    .needs(&[Need::NodeJs])
    .full_only(),
];

const SWITCHOVERS: usize = 5;

/// A script of `crates/testkit/applications/`. Its workers poll only once a day, so only NOTIFY starts a job.
struct Queue<'a> {
    script: &'a dyn Fn() -> Command,
    /// The statement that adds the job `NUMBER`.
    enqueue: &'static str,
}

fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    // A loaded machine must not cut the drain short.
    let cluster = trio(stage, |plan| plan.with("ha.switchover_drain_timeout", "60s"))?;
    cluster.node(1)?.exec(&format!(
        "CREATE ROLE app LOGIN; GRANT ALL ON SCHEMA public TO app; GRANT ALL ON DATABASE {} TO app",
        cluster.database
    ))?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1"))?;
    Ok(cluster)
}

fn pgqueuer(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let python = application::pgqueuer(&cluster.node(1)?.directory)?;
    let queue = Queue {
        script: &|| {
            let mut command = Command::new(&python);
            command.arg("pgqueuer_queue.py");
            command
        },
        enqueue: "INSERT INTO pgqueuer (priority, entrypoint, payload, status) VALUES (0, 'report', 'NUMBER', 'queued')",
    };
    queue.run(stage, &cluster)
}

fn graphile_worker(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    application::install_node_packages(&cluster.node(1)?.directory)?;
    let queue = Queue {
        script: &|| {
            let mut command = application::node_program("node");
            command.arg("graphile_worker.mjs");
            command
        },
        enqueue: "SELECT graphile_worker.add_job('report', json_build_object('number', NUMBER))",
    };
    queue.run(stage, &cluster)
}

impl Queue<'_> {
    fn command(&self, cluster: &Cluster, node: &Node, action: &str) -> Result<Command> {
        let mut command = (self.script)();
        command
            .arg(action)
            .current_dir(&cluster.node(1)?.directory)
            .envs([
                ("PGHOST", "127.0.0.1"),
                ("PGUSER", "app"),
                ("PGDATABASE", &cluster.database),
            ])
            .env("PGPORT", node.router_port().to_string())
            .env_remove("DATABASE_URL");
        Ok(command)
    }

    /// Each member's router has a worker.
    fn run(&self, stage: &Stage, cluster: &Cluster) -> Result<()> {
        let mut primary = cluster.node(1)?;
        command::run(&mut self.command(cluster, primary, "install")?)?;
        let start = |node: &Node| {
            Service::spawn(
                &mut self.command(cluster, node, "listen")?,
                &node.directory.join("worker.log"),
            )
        };
        let workers = cluster.nodes.iter().map(start).collect::<Result<Vec<_>>>()?;
        primary.eventually(SHARED, "3")?;
        let (is_done, enqueue, port) = (AtomicBool::new(false), self.enqueue, primary.router_port());
        let added = thread::scope(|scope| {
            let producer = scope.spawn(|| {
                let (mut client, mut count) = (Wire::connect(port, "app", &cluster.database, &[])?, 0);
                while !is_done.load(Relaxed) {
                    client.run(&enqueue.replace("NUMBER", &count.to_string()))?;
                    count += 1;
                    wait::pause(Duration::from_millis(30));
                }
                anyhow::Ok(count)
            });
            let result = (0..SWITCHOVERS).try_for_each(|_| {
                await_jobs(&workers, jobs(&workers)?.len() + 20)?;
                primary = switch(cluster, primary)?;
                primary.expect(SHARED, "3")
            });
            let result = result.and_then(|()| await_jobs(&workers, jobs(&workers)?.len() + 20));
            is_done.store(true, Relaxed);
            let added = producer
                .join()
                .map_err(|_| anyhow!("the producer has panicked"))??;
            result.map(|()| added)
        })?;
        await_jobs(&workers, added)?;
        let runs = jobs(&workers)?;
        ensure_rows!(
            runs.iter().copied().eq(0..added),
            "{added} jobs had the runs {runs:?}"
        );
        stage.measured(format!("{added} jobs in {SWITCHOVERS} switchovers"));
        // It fails for a worker that has exited.
        workers.into_iter().try_for_each(|worker| worker.stop().map(drop))
    }
}

/// The numbers of the jobs that have run, in order. Fails if a worker has reported anything.
fn jobs(workers: &[Service]) -> Result<Vec<usize>> {
    let mut numbers = Vec::new();
    for worker in workers {
        let output = worker.output()?;
        let complete = output.rsplit_once('\n').map_or("", |(complete, _)| complete);
        let (jobs, reports): (Vec<_>, Vec<_>) = complete
            .lines()
            .filter(|line| *line != "idle")
            .partition(|line| line.parse::<usize>().is_ok());
        ensure!(
            reports.is_empty(),
            "a worker reports:\n{:.4000}",
            reports.join("\n")
        );
        numbers.extend(jobs.into_iter().filter_map(|job| job.parse::<usize>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn await_jobs(workers: &[Service], count: usize) -> Result<()> {
    wait::until(&format!("{count} jobs have run"), TIMEOUT, || {
        let done = jobs(workers)?.len();
        Ok(Probe::when(done >= count, done.to_string()))
    })
}

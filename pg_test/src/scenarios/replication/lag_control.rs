//! Failure story: `ha.max_lag` does not slow writers down, makes them wait with their locks, or makes them wait for a
//! subscriber that is dead or late on purpose.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, change_options};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "lag_control",
    "commits outrun a connected subscriber, or wait for one that is dead or delayed",
    run,
)
.full_only()];

const DELAYED: &str = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'writer' AND wait_event_type = 'Extension'";

/// Runs `check` beside a session of an ordinary role that commits again and again.
fn beside_writer(provider: &Node, check: impl FnOnce() -> Result<()>) -> Result<()> {
    let (mut session, is_over) = (provider.session()?, AtomicBool::new(false));
    session.exec("SET application_name = writer; SET ROLE app; SET ha.max_commit_delay = '1min'")?;
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !is_over.load(Relaxed) {
                session.exec("UPDATE counter SET n = n + 1")?;
                wait::pause(Duration::from_millis(20));
            }
            Ok(())
        });
        let checked = check();
        is_over.store(true, Relaxed);
        checked.and(writer.join().map_err(|_| anyhow!("the writer panicked"))?)
    })
}

/// Checks that so many more commits pass that the subscriber is far beyond the limit.
fn goes_on(provider: &Node) -> Result<()> {
    let goal = provider.number("SELECT n + 100 FROM counter")?;
    provider.eventually(&format!("SELECT n >= {goal} FROM counter"), "t")
}

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.max_lag", "500ms"))?;
    let (provider, subscriber) = (cluster.node(1)?, cluster.node(2)?);
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE counter (id int PRIMARY KEY, n int); INSERT INTO counter VALUES (1, 0);
         CREATE ROLE app; GRANT ALL ON counter TO app",
    )?;
    add_everywhere(&cluster, "default", &["counter"])?;
    let name = cluster.subscribe(1, 2)?;
    cluster.sync(1, 2)?;
    beside_writer(provider, || {
        let mut blocker = subscriber.session()?;
        blocker.exec("BEGIN; LOCK TABLE counter")?;
        provider.eventually(DELAYED, "1")?;
        provider.exec(
            "SET ha.max_commit_delay = 0; BEGIN; SET LOCAL lock_timeout = '20s'; LOCK TABLE counter; COMMIT",
        )?;
        subscriber.freeze()?;
        goes_on(provider)?;
        subscriber.thaw()?;
        provider.eventually(DELAYED, "1")?;
        blocker.exec("COMMIT")?;
        goes_on(provider)?;
        change_options(&cluster, subscriber, &name, r#"{"apply_delay": "1 hour"}"#)?;
        goes_on(provider)
    })
}

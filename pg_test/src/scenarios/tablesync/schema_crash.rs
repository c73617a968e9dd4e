//! Failure story: a server dies while a subscription copies the provider's schema. It leaves half of the schema, a file
//! with the definitions, or a slot that retains WAL for ever.

use std::fs;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::harness::process;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{SECRET, inventory, left_nothing_within};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "copies_structure_cut",
    "a subscriber dies while it reads the provider's structure, and something is left behind on \
         either side",
    run,
)
.weight(2)
.full_only()];

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    first.exec(
        "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t SELECT g, 'v' FROM generate_series(1, 100) g;
         SELECT ha.repset_add_table('default', 't')",
    )?;
    // pg_dump takes a second or two for these. (It could not be made to wait for a lock: the slot would do so before.)
    first.exec(
        "DO $$ BEGIN FOR i IN 1..1500 LOOP
             EXECUTE format('CREATE VIEW v%s AS SELECT id, v, id + %s AS w FROM t WHERE v <> %L', i, i, i);
         END LOOP; END $$",
    )?;
    let create = format!(
        "SELECT ha.sub_create('s', {}, synchronize_structure => true, synchronize_data => true)",
        literal(&format!("{} password={SECRET} sslpassword={SECRET}", first.dsn()))
    );
    let before = inventory(first)?;
    let mut maker = second.session()?;
    std::thread::scope(|scope| -> Result<()> {
        let making = scope.spawn(|| maker.exec(&create));
        let reached = wait::until("pg_dump is at work", TIMEOUT, || {
            let rows = first
                .on("postgres")
                .rows("SELECT FROM pg_stat_activity WHERE application_name = 'pg_dump'")?;
            Ok(Probe::when(!rows.is_empty(), "it is not"))
        });
        // It would run for ever if it did not exit with its parent.
        let dumping = process::started_by_children(second.pid()?, "pg_dump");
        let titles: Vec<String> = dumping.iter().map(|(_, pid)| process::title(*pid)).collect();
        for (session, pid) in &dumping {
            process::signal(*pid, Signal::SIGSTOP);
            process::signal(*session, Signal::SIGKILL);
        }
        let ended = wait::until("pg_dump has gone with its session", TIMEOUT / 6, || {
            let left = dumping.iter().filter(|(_, pid)| process::is_alive(*pid)).count();
            Ok(Probe::when(left == 0, "it is still there"))
        });
        for (_, pid) in &dumping {
            process::signal(*pid, Signal::SIGKILL);
        }
        let killed = second.kill_server();
        let made = making.join();
        reached?;
        killed?;
        ensure!(dumping.len() == 1, "found {} processes of pg_dump", dumping.len());
        ended?;
        ensure!(
            !titles.iter().any(|title| title.contains(SECRET)),
            "all users can read: {titles:?}"
        );
        ensure!(
            matches!(made, Ok(Err(_))),
            "the subscription was made although the server died"
        );
        Ok(())
    })?;
    second.start()?;
    left_nothing_within(first, &before, TIMEOUT)?;
    ensure!(
        second.number("SELECT count(*) FROM ha.subscriptions")? == 0,
        "half a subscription is left"
    );
    let state = second.data().with_extension("ha");
    let left: Vec<String> = fs::read_dir(&state)
        .with_context(|| format!("reading {}", state.display()))?
        .filter_map(|entry| Some(entry.ok()?.file_name().to_string_lossy().into_owned()))
        .filter(|name| name.starts_with("structure"))
        .collect();
    ensure!(left.is_empty(), "files are left: {}", left.join(", "));

    second.exec(&create)?;
    ensure!(
        second.text("SELECT ha.sub_wait_for_sync('s', '60 s')")? == "t",
        "the second attempt brought nothing"
    );
    compare::identical(&cluster, &["t"])
}

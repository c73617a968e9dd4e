//! The upgrade of one group whose multi-master is dormant. The new version then wakes it.

use anyhow::{Context, Result};

use super::procedure::upgrade_from;
use super::{DB, check_end, finish, starts_with, sync_all};
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::harness::region::{Region, Writer};
use crate::runner::scenario::Stage;
use crate::scenarios::membership::support::join;

/// Two tables are to stay in the group: one by a residency rule, and one because its DDL is not replicated.
const SCHEMA: [&str; 2] = [
    "CREATE TABLE numbered (id serial PRIMARY KEY);
     CREATE TABLE resident (id int PRIMARY KEY); SELECT ha.table_set_residency('resident', 'local');
     INSERT INTO resident VALUES (1)",
    "SET ha.replicate_ddl = off; CREATE TABLE exempt AS SELECT 1 AS id",
];

const STATE: &str =
    "SELECT ha.cluster_state(), EXISTS (SELECT FROM pg_trigger WHERE tgname LIKE 'ha_remember%')";
const KEPT: &str = "SELECT (SELECT count(*) FROM resident), (SELECT count(*) FROM exempt)";

/// A group of three (n1 to n3). n4 joins after the upgrade.
pub(super) fn upgrade(stage: &Stage, release: &str) -> Result<()> {
    let plan = group::plan(4)
        .node(4, |spec| spec.later = false)
        .with("ha.router", "transaction")
        .with("ha.max_clock_skew", "5s");
    let cluster = stage.cluster(plan.private_copies(Some(release_files(release)?)))?;
    let regions = [vec![4], vec![1, 2, 3]].map(|members| Region::of(&cluster, members));
    let (alone, group) = (&regions[1..], &regions[1]);
    group.bootstrap_dormant()?;
    let settings = starts_with(alone, release)?;
    for statements in SCHEMA {
        group.primary()?.exec(statements)?;
    }
    let writer = Writer::start(group, 1)?;

    let mut rounds = 0;
    upgrade_from(
        release,
        stage,
        alone,
        &[DB],
        |_| Ok(()),
        |step| {
            rounds += 1;
            writer
                .wait_for_more(10)
                .and_then(|()| is_plain(group.primary()?, rounds))
                .with_context(|| format!("after {step}"))
        },
    )?;

    let (primary, new) = (group.primary()?, cluster.node(4)?);
    join(&cluster, new.number, primary.number)?;
    writer.wait_for_more(10)?;
    let acknowledged = finish(stage, vec![writer])?;
    for node in [primary, new] {
        node.expect(STATE, "awake | t")?;
        node.exec("INSERT INTO numbered DEFAULT VALUES; DELETE FROM t1 WHERE id = (SELECT min(id) FROM t1)")?;
        sync_all(&regions)?;
    }
    for (node, kept) in [(primary, "1 | 1"), (new, "0 | 0")] {
        node.expect(KEPT, kept)?;
        node.expect("SELECT count(*) FROM numbered", &(2 * rounds + 2).to_string())?;
        node.expect("TABLE t1", "3")?;
        // The doctor reports a table that is in no set.
        node.exec("SET ha.replicate_ddl = off; DROP TABLE exempt")?;
    }
    check_end(&regions, &acknowledged, &settings)
}

/// Old and new tables have no triggers of pg_ha, and their ids have no gaps.
fn is_plain(primary: &Node, round: usize) -> Result<()> {
    primary.exec(&format!("CREATE TABLE t{round} (id serial PRIMARY KEY)"))?;
    let insert = |table: &str, rows: usize| {
        format!("INSERT INTO {table} SELECT FROM generate_series(1, {rows}) RETURNING id")
    };
    primary.expect(&insert(&format!("t{round}"), 3), "1\n2\n3")?;
    // A failover skips some values, as on any server.
    let step = format!(
        "WITH new AS ({}) SELECT max(id) - min(id) FROM new",
        insert("numbered", 2)
    );
    primary.expect(&step, "1")?;
    primary.expect(STATE, "dormant | f")
}

//! Failure story: a wrong entry of the applier's commit time cache is taken for a row's version. A conflict is then
//! missed, invented, resolved wrongly, or reported with another row's time.

use anyhow::{Result, ensure};

use super::merge_rules::{expect, while_disconnected};
use crate::harness::cluster::Plan;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::forwarding::basic::read;
use crate::scenarios::support::add_everywhere;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "conflict_old_rows",
    "conflicts on rows written thousands of transactions ago are resolved by the commit times of \
     neighbouring transactions",
    run,
)
.full_only()];

const MUCH_LATER: &str = "DO $$ BEGIN FOR i IN 1..5000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$";

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.node(2)?.exec("INSERT INTO t VALUES (5)")?;
    cluster.sync(2, 1)?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1), (2), (3), (4)")?;
    while_disconnected(&cluster, stage, || {
        cluster.node(2)?.exec("UPDATE t SET v = 'older' WHERE id = 1")?;
        cluster.node(1)?.exec("UPDATE t SET v = 'between'")?;
        cluster.node(2)?.exec("UPDATE t SET v = 'newer' WHERE id = 2")?;
        cluster.everywhere(MUCH_LATER)
    })?;
    expect(
        &cluster,
        "SELECT id, v FROM t WHERE v IS DISTINCT FROM 'between'",
        "2|newer",
    )?;
    let reported = read(
        &cluster,
        2,
        "SELECT string_agg(concat(key ->> 'id', local_commit_ts < remote_commit_ts), ' ' ORDER BY key) FROM ha.conflicts",
    )?;
    ensure!(reported == "1t 2f", "n2 reports {reported:?}");
    Ok(())
}

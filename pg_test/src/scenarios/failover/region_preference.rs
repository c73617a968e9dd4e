//! Failure story: the primary's region still has a good standby, and clients are sent across an ocean; or a change of
//! primary that was planned for the night happens at once, or never.

use anyhow::{Result, ensure};

use crate::harness::group;
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};
use crate::workload::client::Writer;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_regions",
    "a failover leaves the region without need, or a scheduled change of primary does not happen at \
         its time",
    regions,
)
.full_only()];

fn regions(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    for (node, region) in [("n1", "eu"), ("n2", "us"), ("n3", "eu")] {
        one.exec(&format!("SELECT ha.node_set('{node}', 'region', '{region}')"))?;
    }
    let writer = Writer::start(&cluster);
    writer.wait_for_more(50)?;
    one.kill_server()?;
    let next = group::other_primary(&cluster, one)?;
    ensure!(next.name == "n3", "{} took over, in another region", next.name);
    one.start()?;
    group::wait_complete(&cluster)?;

    // One switchover that is cancelled, and one that stays scheduled.
    next.exec("SELECT ha.switchover('n2', now() + interval '3 s')")?;
    let answer = next.text("SELECT ha.switchover(at => 'infinity')")?;
    ensure!(
        answer.contains("no switchover is scheduled"),
        "the answer was {answer}"
    );
    wait::holds("n3 stays primary", std::time::Duration::from_secs(5), || {
        let shown = next.text("SHOW transaction_read_only")?;
        ensure!(shown == "off", "n3 is read-only");
        Ok(())
    })?;
    let answer = next.text("SELECT ha.switchover('n1', now() + interval '3 s')")?;
    ensure!(answer.contains("\"n1\""), "the answer was {answer}");
    let shown = next.text("SHOW transaction_read_only")?;
    ensure!(shown == "off", "the change did not wait for its time");
    let reported = "SELECT count(*) FROM ha.events WHERE kind = 'switchover_scheduled' AND message LIKE '%, to node \"n1\"'";
    ensure!(
        next.number(reported)? == 1,
        "ha.events does not report the scheduled switchover"
    );
    let planned = group::other_primary(&cluster, next)?;
    ensure!(planned.name == "n1", "{} is primary", planned.name);
    group::wait_complete(&cluster)?;
    let rows = writer.check(&cluster, 0)?;
    stage.measured(format!("{rows} rows acknowledged"));
    Ok(())
}

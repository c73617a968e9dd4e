//! Failure story: a failover promotes the delayed standby, waits for it or leaves it behind; or the script that moves an
//! address is not run, or holds up the group.

use std::fs;

use anyhow::{Result, ensure};

use super::parameters::set;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_delayed_standby",
        "a delayed standby is promoted, is waited for, loses its delay, or stops following after a failover",
        delayed,
    ).full_only(),
    Scenario::new(
        "group_role_change_command",
        "ha.role_change_command is not run, is run without a change of role, or delays the group when it hangs",
        role_change,
    )
    .full_only(),
];

fn set_delay(node: &Node, delay: &str) -> Result<()> {
    node.on("postgres")
        .exec(&format!("ALTER SYSTEM SET recovery_min_apply_delay = '{delay}'"))?;
    node.on("postgres").exec("SELECT pg_reload_conf()")
}

fn delayed(stage: &Stage) -> Result<()> {
    const ROWS: &str = "SELECT count(*) FROM acknowledged";
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let state = "SELECT state || ' ' || sync_state FROM ha.status WHERE node_name = 'n2'";
    one.exec("SELECT ha.node_set('n2', 'priority', '1000')")?;
    set_delay(two, "1h")?;
    one.eventually(state, "streaming async")?;
    let reason = "SELECT reason FROM ha.explain_failover() WHERE node_name = 'n2'";
    one.eventually(reason, "it is a delayed standby")?;
    one.rejects("SELECT ha.switchover('n2')", &["55000"], &["delayed standby"])?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;

    one.kill_server()?;
    let next = group::other_primary(&cluster, one)?;
    ensure!(next.number == three.number, "{} was promoted", next.name);
    three.exec("INSERT INTO acknowledged VALUES (2)")?;
    three.eventually(state, "delayed async")?;
    let findings =
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name ~ '^member \"n2\"(: rec.*)?$'";
    three.eventually(findings, "0")?;
    ensure!(two.number(ROWS)? == 0, "n2 has lost its delay");

    // As if the hour had passed.
    set_delay(two, "100ms")?;
    two.eventually(ROWS, "2")?;
    three.eventually(state, "streaming async")?;
    two.eventually("SELECT count(*) FROM ha.events WHERE kind = 'rejoin'", "0")?;
    set_delay(two, "0")?;
    three.eventually(state, "streaming quorum")
}

fn role_change(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let called = |node: &Node, wanted: &str| {
        wait::until(
            &format!("{} was called with {wanted:?}", node.name),
            TIMEOUT,
            || {
                let seen = fs::read_to_string(node.data().join("calls")).unwrap_or_default();
                Ok(Probe::when(seen == wanted, seen))
            },
        )
    };
    let hangs_as_primary = r#"f() { echo "$#:$1:$2" >> calls; [ "$1" = standby ] || sleep 600; exit 3; }; f"#;
    set(one, "ha.role_change_command", hangs_as_primary)?;
    two.eventually("SHOW ha.role_change_command", hangs_as_primary)?;
    group::switch_over(one, two)?;
    called(two, "2:primary:n2\n")?;
    called(one, "2:standby:n1\n")?;
    group::wait_complete(&cluster)?;
    let failures = "SELECT count(*) FROM ha.events WHERE kind = 'role_change_command_failed'";
    one.eventually(failures, "1")?;
    one.restart()?;
    group::wait_complete(&cluster)?;
    group::switch_over(two, one)?;
    called(one, "2:standby:n1\n2:primary:n1\n")?;
    called(two, "2:primary:n2\n2:standby:n2\n")?;
    called(cluster.node(3)?, "")
}

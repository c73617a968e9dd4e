//! Failure story: a cluster skips a release in a rolling upgrade. A member, a group, a router or a command of the older one
//! is misunderstood instead of refused, or the refusal costs rows.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use testkit::command::trimmed_output;

use crate::harness::cluster::Plan;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::region::{self, Region, Writer};
use crate::harness::sql::literal;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wire::{Wire, startup};
use crate::runner::scenario::{Need, Scenario, Stage};

const TOO_OLD: &str = "0.7.0";
const PREVIOUS: &str = "0.8.0";

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "too_old_refused",
    "a member, a group or a server of the release before the previous one is not refused, or loses rows",
    scenario,
)
.needs(&[Need::Release(TOO_OLD), Need::Release(PREVIOUS)])
.weight(2)
.full_only()];

const HBA: &str = "local all postgres trust\nhost all postgres 0.0.0.0/0 trust\nhost all all 0.0.0.0/0 scram-sha-256\n\
                   local replication all trust\nhost replication all 0.0.0.0/0 trust\n";

fn refusal(who: &str, version: &str) -> String {
    format!(
        "{who} runs pg_ha {version}; {} works with {PREVIOUS} or later",
        env!("CARGO_PKG_VERSION")
    )
}

fn refusal_of(node: &Node) -> String {
    refusal(&format!("node \"{}\"", node.name), TOO_OLD)
}

/// A group of three (n1 to n3) and a single node (n4), which subscribe to each other.
fn scenario(stage: &Stage) -> Result<()> {
    let release = release_files(TOO_OLD)?;
    let adapt = |plan: Plan| {
        plan.node(4, |spec| spec.hba = Some(HBA.to_owned()))
            .private_copies(Some(release))
    };
    let regions = region::start_as(stage, &[3, 1], adapt)?;
    let [group, other] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    group.subscribe(other)?;
    other.subscribe(group)?;
    group.wait_copied()?;
    let writers = [Writer::start(group, 1)?, Writer::start(other, 2)?];

    router_refuses(stage, other.primary()?)?;
    command_refuses(stage, group)?;
    group_refuses_member(stage, group, &writers[0])?;
    server_refuses_client(group.primary()?)?;
    groups_refuse_each_other(stage, group, other)?;

    let mut acknowledged = BTreeSet::new();
    for writer in writers {
        writer.wait_for_more(10)?;
        acknowledged.extend(writer.finish()?);
    }
    group.sync(other)?;
    other.sync(group)?;
    regions.iter().try_for_each(|region| region.check(&acknowledged))
}

fn router_refuses(stage: &Stage, old: &Node) -> Result<()> {
    old.exec("CREATE ROLE app LOGIN PASSWORD 'secret'")?;
    let router = StandaloneRouter::start(stage, None, &addresses([old]), &[])?;
    let answer = router
        .begin_login(router.port, "app", &old.database, "secret")?
        .answer()?;
    let wanted = refusal("the server", &format!("before {PREVIOUS}"));
    ensure!(answer.message.contains(&wanted), "the client got {answer:?}");
    Ok(())
}

/// What the current command prints, also if it fails.
fn command(stage: &Stage, node: &Node, arguments: &[&str]) -> String {
    let mut command = stage.install.command("pg_ha", None);
    command.args(arguments).args(["--dbname", &node.dsn()]);
    trimmed_output(&mut command).unwrap_or_else(|error| format!("failed: {error:#}"))
}

fn expect_refusal(printed: &str, old: &Node) -> Result<()> {
    ensure!(
        printed.starts_with("failed: ")
            && printed.contains(&refusal_of(old))
            && printed.contains("Stop all servers"),
        "the command printed {printed}"
    );
    Ok(())
}

fn install_previous(node: &Node) -> Result<()> {
    node.install.replace_extension(&release_files(PREVIOUS)?)?;
    node.restart()
}

fn install_current(stage: &Stage, node: &Node) -> Result<()> {
    node.install.replace_extension(&stage.install.extension_files()?)
}

fn command_refuses(stage: &Stage, group: &Region) -> Result<()> {
    let &[n1, n2, _] = group.nodes()?.as_slice() else {
        bail!("three members were asked for")
    };
    for name in ["status", "doctor", "restart"] {
        expect_refusal(&command(stage, n1, &[name]), n1)?;
    }
    // The previous library will do, on any catalog. But the first restart would cut the other members off.
    install_previous(n2)?;
    group.wait_complete()?;
    n2.eventually(
        "SELECT extension_version FROM ha.status WHERE node_name = 'n1'",
        TOO_OLD,
    )?;
    let printed = command(stage, n2, &["status"]);
    ensure!(printed.contains("streaming"), "the command printed {printed}");
    expect_refusal(&command(stage, n2, &["restart"]), n1)?;
    n1.expect("SELECT count(*) FROM ha.status_restart", "0")
}

/// Upgrades n1 and n2, and n3 only after it was refused.
fn group_refuses_member(stage: &Stage, group: &Region, writer: &Writer) -> Result<()> {
    let &[n1, n2, old] = group.nodes()?.as_slice() else {
        bail!("three members were asked for")
    };
    for node in [old, n2, n1] {
        node.stop(Stop::Fast)?;
    }
    install_current(stage, n1)?;
    install_current(stage, n2)?;
    for node in [n1, n2, old] {
        node.start()?;
    }
    writer.wait_for_more(10)?;
    let primary = group.primary()?;
    let standby = if primary.number == n1.number { n2 } else { n1 };
    let finding = "SELECT found FROM ha.doctor() WHERE check_name = 'member \"n3\"' AND NOT ok";
    primary.eventually(finding, &refusal_of(old))?;
    let is_told = format!(
        "SELECT count(*) FROM ha.status WHERE strpos(last_error, {}) > 0 AND group_name = 'n1'",
        literal(&refusal_of(old))
    );
    old.eventually(&is_told, "2")?;
    primary.expect(
        "SELECT eligible FROM ha.explain_failover() WHERE node_name = 'n3'",
        "f",
    )?;
    expect_refusal(&command(stage, primary, &["restart"]), old)?;

    // Its vote would keep the primary's lease alive.
    standby.stop(Stop::Immediate)?;
    primary.eventually("SELECT state FROM ha.status WHERE is_local", "fenced")?;
    old.expect("SELECT pg_is_in_recovery()", "t")?;
    install_current(stage, old)?;
    old.restart()?;
    writer.wait_for_more(10)?;
    standby.start()?;
    group.wait_complete()
}

/// The programs of `TOO_OLD` name no version at their login. Later ones do.
fn server_refuses_client(node: &Node) -> Result<()> {
    let login = [
        ("user", "postgres"),
        ("database", &node.database),
        ("ha.router_backend", "1"),
        ("pg_ha.client_version", TOO_OLD),
    ];
    let answer = Wire::open(node.port)?.ask(&[&startup(0, &login)])?;
    ensure!(
        answer.lines == ["ERROR 55000"]
            && answer
                .message
                .contains(&refusal("the router or command", TOO_OLD)),
        "the login got {answer:?}"
    );
    let answer = Wire::open(node.port)?.ask(&[&startup(0, &login[..3])])?;
    let wanted = refusal("the router", &format!("before {PREVIOUS}"));
    ensure!(answer.message.contains(&wanted), "the login got {answer:?}");
    let request = format!("SELECT ha.node_exchange('{{\"format\": 1, \"version\": \"{TOO_OLD}\"}}')");
    node.rejects(&request, &["55000"], &[&refusal("the calling node", TOO_OLD)])
        .map(drop)
}

fn await_stream_error(node: &Node, words: &str) -> Result<()> {
    let sql = format!(
        "SELECT CASE WHEN strpos(last_error, {}) > 0 THEN 'found' ELSE last_error END FROM ha.status_subscriptions",
        literal(words)
    );
    node.eventually(&sql, "found")
}

fn groups_refuse_each_other(stage: &Stage, group: &Region, other: &Region) -> Result<()> {
    let (new, old) = (group.primary()?, other.primary()?);
    await_stream_error(old, &refusal_of(old))?;
    await_stream_error(new, &refusal_of(old))?;
    new.exec("ALTER EXTENSION pg_ha UPDATE")?;

    // With the previous library both streams run. All else waits for its catalog.
    install_previous(old)?;
    other.sync(group)?;
    let printed = command(stage, old, &["restart"]);
    ensure!(
        printed.contains("is back"),
        "a restart on an outdated catalog printed {printed}"
    );
    group.sync(other)?;
    let is_refused = "SELECT count(*) > 0 FROM ha.doctor() WHERE NOT ok AND hint ~ 'run ALTER EXTENSION pg_ha UPDATE there'";
    new.eventually(is_refused, "t")?;
    other.primary()?.exec("ALTER EXTENSION pg_ha UPDATE")?;
    group.sync(other)
}

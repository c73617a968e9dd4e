//! Failure story: `pg_ha status`, the page, `ha.report()` and the metrics contradict each other, two members do, or the
//! advice does not end the fault.

mod faults;
mod plans;
mod views;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use testkit::command::trimmed_output;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, NodeSpec};
use crate::harness::sql::literal;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, http, template};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::router::standalone::{ROLE, with_passwords};
use faults::Fault;
use views::Verdict;

const STORY: &str =
    "the command, the page, ha.report() and the metrics disagree, or their advice does not help";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("report_streams", STORY, |stage| run(stage, faults::STREAMS)).full_only(),
    Scenario::new("report_members", STORY, |stage| run(stage, faults::MEMBERS)).full_only(),
    Scenario::new("report_backups", STORY, |stage| run(stage, faults::BACKUPS)).full_only(),
    Scenario::new("report_plans_streams", plans::STORY, |stage| {
        plans::run(stage, faults::STREAMS)
    })
    .full_only(),
    Scenario::new("report_plans_members", plans::STORY, |stage| {
        plans::run(stage, faults::MEMBERS)
    })
    .full_only(),
    Scenario::new("report_plans_backups", plans::STORY, |stage| {
        plans::run(stage, faults::BACKUPS)
    })
    .full_only(),
    Scenario::new(
        "report_previous_release",
        "during a rolling upgrade, a member of either release misses a fault that the primary knows",
        beside_previous_release,
    )
    .needs(&[Need::Release(PREVIOUS)])
    .full_only(),
];

const PREVIOUS: &str = "0.8.0";

/// All members know of a fault this long after the first.
const SPREAD: Duration = Duration::from_secs(10);
const HEALTHY: &str = "Writes are accepted.";
const WITNESS: usize = 3;

fn stand_alone(spec: &mut NodeSpec) {
    spec.later = false;
    spec.settings.push(("archive_mode".to_owned(), "off".to_owned()));
}

/// The group of n1, n2 and the witness n3, and the group of n4. Each subscribes to the other's table `t`.
pub(super) fn two_groups(stage: &Stage) -> Result<Arc<Cluster>> {
    start(stage, group::plan(4))
}

fn start(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let plan = with_passwords(plan, 4)
        .with("ha.http", "on")
        .with("archive_mode", "on")
        .with("ha.backup_check_interval", "2s")
        .with("ha.exception_attempts", "1")
        .with("ha.retry_max", "2s")
        .node(WITNESS, stand_alone)
        .node(4, stand_alone);
    let cluster = group::bootstrap(stage, plan)?;
    let (one, witness, four) = (cluster.node(1)?, cluster.node(WITNESS)?, cluster.node(4)?);
    template::use_ready_database(four, &cluster.database)?;
    cluster.create_node(four)?;
    group::join(&cluster, cluster.node(2)?)?;
    witness.on("postgres").exec("CREATE EXTENSION pg_ha")?;
    let dsn = literal(&witness.on("postgres").dsn());
    one.exec(&format!("SELECT ha.witness_create('n3', {dsn})"))?;
    one.eventually(
        "SELECT count(*) FROM ha.status WHERE votes AND group_name = 'n1'",
        "3",
    )?;
    for node in [one, four] {
        node.exec(ROLE)?;
        node.exec(
            "CREATE TABLE t (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), n int); SELECT ha.repset_add_table('default', 't')",
        )?;
    }
    one.exec("GRANT INSERT ON acknowledged TO app")?;
    cluster.subscribe(1, 4)?;
    cluster.subscribe(4, 1)?;
    let location = literal(
        &one.install
            .inside(&faults::repository(&cluster)?)
            .to_string_lossy(),
    );
    one.install.private_directory(&faults::repository(&cluster)?)?;
    one.exec(&format!(
        "SELECT ha.backup_configure('directory', {location}, '@daily')"
    ))?;
    one.eventually(
        "SELECT count(*) FROM ha.backups WHERE verification = 'passed'",
        "1",
    )?;
    Ok(cluster)
}

fn database(node: &Node) -> &str {
    if node.number == WITNESS {
        "postgres"
    } else {
        &node.database
    }
}

/// The command, connected to a member.
fn pg_ha(node: &Node, words: &[&str]) -> std::process::Command {
    let mut command = node.client("pg_ha");
    command.args(words).args(["-d", &node.on(database(node)).dsn()]);
    command
}

/// The members of both groups that answer.
fn groups(cluster: &Cluster) -> [Vec<&Node>; 2] {
    let answering = cluster
        .nodes
        .iter()
        .filter(|node| node.is_running() && !node.is_frozen());
    let (first, second) = answering.partition(|node| node.number <= WITNESS);
    [first, second]
}

/// Waits until the pages of all these members have a verdict with these words, and then until all views of all of them
/// are equal. Returns that verdict, and the time from the first page to the last.
fn await_agreement(members: &[&Node], words: &str) -> Result<(Verdict, Duration)> {
    let mut first = None;
    wait::until(&format!("all pages say {words:?}"), TIMEOUT, || {
        let pages = members.iter().map(|node| views::of_page(node));
        let pages = pages.collect::<Result<Vec<Verdict>>>()?;
        let knowing = pages.iter().filter(|page| page.summary.contains(words)).count();
        first = first.or_else(|| (knowing > 0).then(Instant::now));
        Ok(Probe::when(knowing == pages.len(), format!("{pages:#?}")))
    })?;
    let spread = first.map(|first| first.elapsed()).unwrap_or_default();
    let verdict = wait::until(&format!("all views agree on {words:?}"), TIMEOUT, || {
        let mut all = members.iter().map(|node| views::agreed(node));
        let verdict = all.next().context("no member answers")??;
        for other in all {
            let other = other?;
            ensure!(other == verdict, "two members differ: {verdict:#?} {other:#?}");
        }
        ensure!(verdict.summary.contains(words), "{verdict:#?}");
        Ok(Probe::Ready(verdict))
    })?;
    Ok((verdict, spread))
}

fn member<'a>(cluster: &'a Cluster, name: &str) -> Option<&'a Node> {
    cluster.nodes.iter().find(|node| node.name == name)
}

/// The members that a text names before its first full stop, comma or semicolon.
fn named<'a>(cluster: &'a Cluster, text: &str) -> Vec<&'a Node> {
    let clause = text.split(['.', ',', ';']).next().unwrap_or_default();
    clause
        .split(' ')
        .filter_map(|word| member(cluster, word))
        .collect()
}

/// Does what the advice says, as a person would who is logged in to `here`.
fn follow(cluster: &Cluster, here: &Node, advice: &str, fault: &Fault) -> Result<()> {
    let place = || {
        let mut words = advice.split([' ', ',', '.']);
        let first = words.find_map(|word| member(cluster, word));
        first.context("the advice names no member")
    };
    if advice.starts_with("Start ") {
        let mut gone = named(cluster, advice).into_iter();
        return gone.try_for_each(|node| {
            if node.is_frozen() {
                node.thaw()
            } else {
                node.start()
            }
        });
    }
    if advice.contains("Run pg_ha rejoin ") {
        return match trimmed_output(&mut pg_ha(here, &["rejoin", "--yes", &place()?.name])) {
            Err(error) if error.to_string().contains("hint: Start its server") => place()?.start(),
            outcome => outcome.map(drop),
        };
    }
    if advice.starts_with("Run pg_ha doctor on ") {
        let said = String::from_utf8(pg_ha(place()?, &["doctor"]).output()?.stdout)?;
        ensure!(
            said.contains(fault.cause),
            "the doctor does not name the cause: {said}"
        );
        return (fault.remove_cause)(cluster);
    }
    if advice.contains("ha.exceptions") {
        let shown =
            place()?.text("SELECT string_agg(message, ' ') FROM ha.exceptions WHERE state = 'pending'")?;
        ensure!(
            shown.contains(fault.cause),
            "ha.exceptions does not name the cause: {shown}"
        );
    } else if advice.contains("ha.status_archive") {
        let shown = place()?.text("SELECT last_error FROM ha.status_archive")?;
        ensure!(
            shown.contains(fault.cause),
            "the view does not name the cause: {shown}"
        );
        return (fault.remove_cause)(cluster);
    }
    (fault.remove_cause)(cluster)?;
    match advice.rsplit_once(": ").map(|(_, last)| last) {
        Some(sql) if sql.starts_with("SELECT ") => place()?.exec(sql),
        Some(command) if command.starts_with("pg_ha ") => {
            let words: Vec<&str> = command.split(' ').skip(1).collect();
            trimmed_output(&mut pg_ha(here, &words)).map(drop)
        }
        _ => bail!("the advice cannot be followed: {advice}"),
    }
}

/// Returns the longest time for which one member knew more than another.
fn apply(cluster: &Cluster, fault: &Fault) -> Result<Duration> {
    (fault.cause_it)(cluster)?;
    let mut longest = Duration::ZERO;
    for (step, (kind, words)) in fault.verdicts.iter().enumerate() {
        let [first, second] = groups(cluster);
        let (verdict, spread) = await_agreement(&first, words)?;
        ensure!(verdict.kind == *kind, "{verdict:#?}");
        ensure!(
            spread <= testkit::slowed(SPREAD),
            "the last member knew it after {spread:?}"
        );
        longest = longest.max(spread);
        if let Some(words) = fault.other_group.filter(|_| step == 0) {
            await_agreement(&second, words)?;
        }
        follow(
            cluster,
            first.first().context("no member answers")?,
            &verdict.advice,
            fault,
        )?;
    }
    Ok(longest)
}

fn await_health(cluster: &Cluster) -> Result<()> {
    let mut groups = groups(cluster).into_iter();
    groups.try_for_each(|members| await_agreement(&members, HEALTHY).map(drop))
}

fn run(stage: &Stage, faults: &[Fault]) -> Result<()> {
    let cluster = two_groups(stage)?;
    let router = StandaloneRouter::start(stage, None, &addresses(cluster.nodes.iter().take(2)), &[])?;
    for node in &cluster.nodes {
        http::wait_for(node, "/ui", |page| page.body.contains(HEALTHY))?;
    }
    let mut longest = Duration::ZERO;
    for (number, fault) in faults.iter().enumerate() {
        let spread = apply(&cluster, fault).and_then(|spread| await_health(&cluster).map(|()| spread));
        longest = longest.max(spread.with_context(|| format!("with the fault {:?}", fault.name))?);
        let mut client = router.log_in(router.port, "app", &cluster.database, "secret")?;
        client.run(&format!("INSERT INTO acknowledged VALUES ({number})"))?;
    }
    stage.measured(format!(
        "longest time from the first member to the last: {} ms",
        longest.as_millis()
    ));
    group::primary(&cluster)?.expect("SELECT count(*) FROM acknowledged", &faults.len().to_string())
}

/// Only n2 has the current library, and no catalog has `ha.report()`. The command is the current one.
fn beside_previous_release(stage: &Stage) -> Result<()> {
    let cluster = start(
        stage,
        group::plan(4).private_copies(Some(release_files(PREVIOUS)?)),
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.install.replace_extension(&stage.install.extension_files()?)?;
    two.restart()?;
    let all_say = |words: &str| {
        for node in cluster.nodes.iter().take(WITNESS) {
            http::wait_for(node, "/ui", |page| page.body.contains(words))?;
        }
        [one, two].into_iter().try_for_each(|node| {
            let status = trimmed_output(two.client("pg_ha").args(["status", "-d", &node.dsn()]))?;
            ensure!(status.starts_with(words), "{}: {status}", node.name);
            Ok(())
        })
    };
    for primary in [one, two] {
        all_say(HEALTHY)?;
        primary.exec("SELECT ha.sub_disable('sub_n1_n4')")?;
        let name = &primary.name;
        all_say(&format!(
            "Writes are accepted, but the subscription of {name} from n4 is disabled."
        ))?;
        primary.exec("SELECT ha.sub_enable('sub_n1_n4')")?;
        if primary.number == 1 {
            group::switch_over(one, two)?;
            one.eventually("SELECT state FROM ha.status WHERE is_local", "streaming")?;
        }
    }
    all_say(HEALTHY)
}

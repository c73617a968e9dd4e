//! Failure story: the status page is open through a fault, and says that all is well.

use anyhow::{Result, ensure};
use serde_json::json;

use super::tools::two_groups;
use crate::harness::browser::Browser;
use crate::harness::group;
use crate::harness::node::Node;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "http_page_outages",
        "an open page stays green through an outage, loses its reader's place, or hides why it is outdated",
        outages,
    )
    .needs(&[Need::HttpTools])
    .full_only(),
    Scenario::new(
        "http_page_replication",
        "a standby's or a provider's page is green while replication is not, or does not show a conflict",
        replication,
    )
    .needs(&[Need::HttpTools])
    .full_only(),
];

/// The time of the page's state.
pub(super) const SEEN: &str = "document.querySelector('.seen').textContent";
const VERDICT: &str = "verdict.className + ': ' + verdict.textContent";
const PAGE: &str = "document.body.innerText";
const BANNER: &str = "outdated.hidden ? 'hidden' : getComputedStyle(document.querySelector('main')).filter + outdated.innerHTML";

fn open(browser: &mut Browser, node: &Node) -> Result<()> {
    browser.open(&format!("http://127.0.0.1:{}/ui", node.http_port()))
}

fn await_refresh(browser: &mut Browser) -> Result<()> {
    let before = browser.evaluate(SEEN)?;
    browser.wait_for(&format!("{SEEN} != {before:?}"), "true")
}

fn outages(stage: &Stage) -> Result<()> {
    let plan = group::plan(3).with("ha.http", "on").node(3, |spec| {
        spec.settings
            .push(("ha.http_auth_file".to_owned(), "../users".to_owned()));
    });
    let cluster = group::start(stage, plan)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("SELECT ha.node_set('n2', 'priority', '200')")?;
    three.write_file("../users", "ann:secret\n")?;
    let mut browser = Browser::start(&three.directory)?;
    browser.open(&format!("http://ann:secret@127.0.0.1:{}/ui", three.http_port()))?;
    browser.wait_for(VERDICT, "good: Writes are accepted.")?;

    browser.evaluate("getSelection().selectAllChildren(document.querySelector('h1'))")?;
    browser
        .evaluate("(window.held = document.querySelector('[data-key=\"Recent events\"] .table')).focus()")?;
    one.kill_server()?;
    browser.wait_for(VERDICT, "warning: Writes are accepted, but n1 is unreachable.")?;
    browser.wait_for(PAGE, "Primary\nn2")?;
    browser.wait_for(PAGE, "warning\n\t\nthe primary of epoch 1 was deposed")?;
    browser.wait_for(
        "document.querySelector('[data-key^=Doctor]').innerText",
        "member \"n1\"",
    )?;
    let place = browser.evaluate("getSelection() + ' ' + (document.activeElement == held)")?;
    ensure!(place == "n3 true", "the selection or the focus is lost: {place}");

    three.write_file("../users", "ann:changed\n")?;
    browser.wait_for(BANNER, "grayscale(1)This member refuses the password")?;
    three.write_file("../users", "ann:secret\n")?;
    browser.wait_for(BANNER, "hidden")?;
    three.kill_server()?;
    browser.wait_for(BANNER, "grayscale(1)This member does not respond")?;
    browser.wait_for(BANNER, &format!(":{}/ui\">n2</a>", two.http_port()))?;

    // The primary keeps its majority, but its only standby confirms nothing.
    three.start()?;
    open(&mut browser, two)?;
    two.eventually("SELECT state FROM ha.status WHERE node_name = 'n3'", "streaming")?;
    let receiver = three.number("SELECT pid FROM pg_stat_wal_receiver")?;
    testkit::process::signal(receiver.try_into()?, nix::sys::signal::Signal::SIGSTOP);
    two.exec("SELECT pg_logical_emit_message(false, 'test', repeat('x', 100000)); CHECKPOINT")?;
    browser.wait_for(VERDICT, "bad: Writes WAIT")
}

fn replication(stage: &Stage) -> Result<()> {
    let cluster = two_groups(stage)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let mut browser = Browser::start(&one.directory)?;
    open(&mut browser, two)?;
    browser.wait_for(
        VERDICT,
        "warning: Writes are accepted, but the subscription of n1 from n3 has changes in quarantine",
    )?;
    one.exec("SELECT ha.sub_disable('sub_n1_n3')")?;
    browser.wait_for(VERDICT, "the subscription of n1 from n3 is disabled")?;
    open(&mut browser, three)?;
    browser.wait_for(
        VERDICT,
        "warning: Writes are accepted, but the subscriber of slot",
    )?;

    one.exec("INSERT INTO t VALUES (2); SELECT ha.sub_enable('sub_n1_n3')")?;
    three.exec("INSERT INTO t VALUES (2)")?;
    open(&mut browser, two)?;
    browser.wait_for(
        "document.querySelector('[data-key=\"Recent conflicts\"]')?.innerText",
        "insert_exists",
    )?;
    browser.wait_for(PAGE, "SELECT ha.table_set_consistency('public.t', 'strict')")?;

    // A long name on a small screen.
    let name = "a_table_with_a_very_long_name_that_has_no_space_anywhere_in_it";
    one.exec(&format!("ALTER TABLE t RENAME TO {name}"))?;
    browser.wait_for(PAGE, name)?;
    for width in [700, 360] {
        let screen = json!({"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": false});
        browser.call("Emulation.setDeviceMetricsOverride", screen)?;
        let right =
            "document.querySelector('[data-key^=Oldest] td:last-child').getBoundingClientRect().right";
        browser.wait_for(&format!("{right} <= innerWidth"), "true")?;
    }
    browser.evaluate("(window.held = document.querySelector('[data-key^=Oldest]')).scrollIntoView()")?;
    await_refresh(&mut browser)?;
    let top = browser.evaluate("held.isConnected && Math.abs(held.getBoundingClientRect().top) < 2")?;
    ensure!(top == "true", "a refresh has moved the text");
    Ok(())
}

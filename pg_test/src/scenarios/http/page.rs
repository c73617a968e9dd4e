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
    Scenario::new(
        "http_page_reader",
        "a new event or finding moves the page's reader, a returning member misdates a failover, or text is too faint",
        reader,
    )
    .needs(&[Need::HttpTools])
    .full_only(),
    Scenario::new(
        "http_page_other_members",
        "the page of a standby or a witness is green while the primary's doctor, or the other group, has a finding",
        other_members,
    )
    .needs(&[Need::HttpTools])
    .full_only(),
];

/// The time of the page's state.
pub(super) const SEEN: &str = "document.querySelector('.seen').textContent";
const VERDICT: &str = "verdict.className + ': ' + verdict.textContent";
const PAGE: &str = "document.body.innerText";
const BANNER: &str =
    "outdated.hidden ? 'hidden' : getComputedStyle(verdict).visibility + ' verdict: ' + outdated.innerHTML";
const EVENTS: &str = "document.querySelector('[data-key=\"Recent events\"]')";
const DOCTOR: &str = "document.querySelector('[data-key^=Doctor]')";
/// Defines the functions that measure the page.
const MEASURES: &str = include_str!("page.js");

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
    browser.wait_for(BANNER, "hidden verdict: This member refuses the password")?;
    three.write_file("../users", "ann:secret\n")?;
    browser.wait_for("outdated.hidden", "true")?;
    // The banner appears again for the same reason, after another member has lost its page.
    two.exec("ALTER SYSTEM SET ha.http = off")?;
    two.exec("SELECT pg_reload_conf()")?;
    browser.wait_for("/n2/.test(document.querySelector('nav').innerText)", "false")?;
    three.write_file("../users", "ann:changed\n")?;
    browser.wait_for("!outdated.hidden && !/n2/.test(outdated.innerText)", "true")?;
    three.write_file("../users", "ann:secret\n")?;
    two.exec("ALTER SYSTEM RESET ha.http")?;
    two.exec("SELECT pg_reload_conf()")?;
    browser.wait_for(
        "outdated.hidden && /n2/.test(document.querySelector('nav').innerText)",
        "true",
    )?;
    three.kill_server()?;
    browser.wait_for(BANNER, "hidden verdict: This member does not respond")?;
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
    open(&mut browser, one)?;
    let legend = "[...document.querySelectorAll('figure li')].find((it) => /sub_n1_n3/.test(it.innerText))";
    browser.wait_for(&format!("{legend}?.innerText ?? 'sub_n1_n3 –'"), "sub_n1_n3 –")?;
    open(&mut browser, three)?;
    browser.wait_for(
        VERDICT,
        "warning: Writes are accepted, but group n1 does not fetch this group's changes. Run pg_ha status on n1",
    )?;

    one.exec("INSERT INTO t VALUES (2); SELECT ha.sub_enable('sub_n1_n3')")?;
    three.exec("INSERT INTO t VALUES (2)")?;
    open(&mut browser, two)?;
    browser.wait_for(
        "document.querySelector('[data-key=\"Recent conflicts\"]')?.innerText",
        "insert_exists",
    )?;
    browser.wait_for(PAGE, "SELECT ha.table_set_consistency('public.t', 'strict')")?;
    let lost = "SELECT ha.report() #>> '{groups,0,lost_writes,0,table}'";
    two.eventually(&format!("SELECT coalesce(({lost}), '')"), "public.t")?;

    // A long name on a small screen.
    let name = "a_table_with_a_very_long_name_that_has_no_space_anywhere_in_it";
    one.exec(&format!("ALTER TABLE t RENAME TO {name}"))?;
    browser.wait_for(PAGE, name)?;
    browser.evaluate(MEASURES)?;
    for width in [1200, 700, 360] {
        let screen = json!({"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": false});
        browser.call("Emulation.setDeviceMetricsOverride", screen)?;
        let right =
            "document.querySelector('[data-key^=Oldest] td:last-child').getBoundingClientRect().right";
        browser.wait_for(&format!("{right} <= innerWidth"), "true")?;
        let broken = browser.evaluate("brokenWords()")?;
        ensure!(
            broken.is_empty(),
            "at {width} pixels, these words are broken: {broken}"
        );
    }
    browser.evaluate("(window.held = document.querySelector('[data-key^=Oldest]')).scrollIntoView()")?;
    await_refresh(&mut browser)?;
    let top = browser.evaluate("held.isConnected && Math.abs(held.getBoundingClientRect().top) < 2")?;
    ensure!(top == "true", "a refresh has moved the text");
    Ok(())
}

/// Requires the contrast of WCAG's level AA, in both colour schemes.
fn require_contrast(browser: &mut Browser) -> Result<()> {
    browser.evaluate(MEASURES)?;
    for scheme in ["dark", "light"] {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        browser.call("Emulation.setEmulatedMedia", media)?;
        let faint = browser.evaluate("faintTexts(4.5)")?;
        ensure!(faint.is_empty(), "too faint on a {scheme} page: {faint}");
    }
    Ok(())
}

fn reader(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(4).with("ha.http", "on"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("SELECT ha.node_set('n2', 'priority', '200')")?;
    one.exec("SELECT ha.node_set('n4', 'reporting', 'on')")?;
    let mut browser = Browser::start(&three.directory)?;
    open(&mut browser, three)?;
    one.kill_server()?;
    browser.wait_for(VERDICT, "accepted, but n1 is unreachable")?;
    browser.wait_for(
        &format!("{DOCTOR}?.querySelector('.table')?.innerText"),
        "member \"n1\"",
    )?;
    browser.wait_for(&format!("{EVENTS}.innerText"), "node \"n2\" is primary")?;

    // The reader has selected an event, has the focus in the findings, and has scrolled down to that event.
    let screen = json!({"width": 1000, "height": 200, "deviceScaleFactor": 1, "mobile": false});
    browser.call("Emulation.setDeviceMetricsOverride", screen)?;
    browser.evaluate(&format!(
        "(window.held = {DOCTOR}.querySelector('.table')).focus()"
    ))?;
    browser.evaluate(&format!(
        "(window.event2 = {EVENTS}.querySelectorAll('td:last-child')[1]).scrollIntoView()"
    ))?;
    browser.evaluate("getSelection().selectAllChildren(event2)")?;
    let place = "[getSelection(), document.activeElement == held, Math.round(event2.getBoundingClientRect().top / 5)]";
    let before = browser.evaluate(place)?;
    two.exec("SELECT ha.pause()")?;
    browser.wait_for(&format!("{EVENTS}.innerText"), "automatic failover is off")?;
    await_refresh(&mut browser)?;
    let after = browser.evaluate(place)?;
    ensure!(
        after == before,
        "the reader had {before:?}, and now has {after:?}"
    );
    two.exec("SELECT ha.resume()")?;
    browser.wait_for(PAGE, "reporting standby")?;
    require_contrast(&mut browser)?;

    one.start()?;
    let confirmed = "SELECT extract(epoch FROM max(at))::bigint FROM ha.events WHERE message LIKE 'node \"n2\" is primary%'";
    one.eventually(
        &format!("SELECT abs(({confirmed}) - {}) <= 2", two.number(confirmed)?),
        "t",
    )?;
    one.eventually("SELECT state FROM ha.status WHERE is_local", "streaming")?;
    open(&mut browser, one)?;
    browser.wait_for(&format!("{EVENTS}?.innerText"), "automatic failover is on")?;
    let shown = browser.evaluate(&format!("{EVENTS}.innerText"))?;
    ensure!(shown.matches("is primary of epoch 2").count() == 1, "{shown}");

    open(&mut browser, three)?;
    one.kill_server()?;
    two.kill_server()?;
    browser.wait_for(VERDICT, "bad: Whether writes work is UNKNOWN")?;
    browser.wait_for(VERDICT, "pg_ha promote --force")?;
    browser.wait_for(&format!("{DOCTOR}?.innerText"), "member \"n1\"")?;
    browser.wait_for(&format!("/pg_ha part/.test({PAGE})"), "false")?;
    require_contrast(&mut browser)?;
    three.kill_server()?;
    browser.wait_for(BANNER, "Whether writes work is UNKNOWN")?;
    require_contrast(&mut browser)
}

fn other_members(stage: &Stage) -> Result<()> {
    let cluster = super::report::two_groups(stage)?;
    let (one, four) = (cluster.node(1)?, cluster.node(4)?);
    one.exec("DROP TABLE acknowledged")?;
    let mut browser = Browser::start(&one.directory)?;
    for member in [cluster.node(2)?, cluster.node(3)?] {
        open(&mut browser, member)?;
        browser.wait_for(&format!("{DOCTOR}?.innerText"), "None, checked")?;
        browser.wait_for(VERDICT, "good: Writes are accepted.")?;
        // Only the primary's doctor compares the groups' tables.
        one.exec("ALTER TABLE t ADD only_here int")?;
        one.exec("SELECT FROM ha.doctor()")?;
        browser.wait_for(VERDICT, "warning: Writes are accepted. See the findings below.")?;
        browser.wait_for(&format!("{DOCTOR}.innerText"), "only_here")?;
        one.exec("ALTER TABLE t DROP only_here")?;
        one.exec("SELECT FROM ha.doctor()")?;
    }
    four.exec("ALTER TABLE t ADD CHECK (n > 0)")?;
    one.exec("INSERT INTO t (n) VALUES (-4711)")?;
    browser.wait_for(
        VERDICT,
        "warning: Writes are accepted, but the subscription of n4 from n1 has changes in quarantine",
    )?;
    browser.wait_for(
        "document.querySelector('[data-key^=Other]')?.innerText",
        "changes in quarantine",
    )?;
    browser.wait_for(&format!("/-4711/.test({PAGE})"), "false")
}

//! Failure story: a user follows the guide to a second site, and a step fails, crosses the link twice or loses rows.

use std::time::Duration;

use anyhow::{Context, Result};
use testkit::wide_link::WideLink;

use super::hosts::Hosts;
use super::machines::{DATA, Machines};
use super::operator::{Operator, refused};
use super::page::Page;
use super::setup::init;
use crate::harness::subcommands::perform;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_second_site",
        "the guide's way from one site to two, its drill, switch or takeover fails or loses rows",
        guide,
    )
    .needs(&[Need::Hosts])
    .weight(4)
    .full_only(),
    Scenario::new(
        "command_small_sites",
        "a site of one member cannot take over, by plan or by force, or the lost site cannot return",
        small_sites,
    ),
];

const GUIDE: &str = include_str!("../../../../docs/guides/second-site.md");
/// Each working member, with a star if it votes.
const MEMBERS: &str = "SELECT string_agg(node_name || CASE WHEN votes THEN '*' ELSE '' END, ' ' ORDER BY node_name) \
                         FROM ha.status WHERE state IN ('running', 'streaming')";
const EAST_VOTES: &str = "n1* n2* n3* w1 w2 w3";
const ORDERS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM orders";

fn await_value(hosts: &Hosts, number: usize, query: &str, wanted: &str) -> Result<()> {
    let script =
        format!("found=$(psql -XAt shop -c \"{query}\"); echo \"$found\" >&2; test \"$found\" = '{wanted}'");
    hosts.until(number, &script)
}

/// Through the host's router, as the application.
fn insert(hosts: &Hosts, number: usize, id: u32) -> Result<()> {
    let password = hosts
        .password("shop")
        .context("the application has no password")?;
    let psql = format!("PGPASSWORD={password} psql -X -h db{number}.example.com -p 6432 -U shop");
    let statements =
        format!("-c 'CREATE TABLE IF NOT EXISTS orders (id int)' -c 'INSERT INTO orders VALUES ({id})'");
    hosts
        .run(number, "postgres", &format!("{psql} {statements}"))
        .map(drop)
}

fn guide(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 6)?;
    let link = hosts.switch.split(&[4, 5, 6], &[], Duration::from_millis(10))?;
    let mut page = Page::parse(&GUIDE.replace("as postgres\n", "as postgres\nexec >>transcript 2>&1\n"))?;
    let result = two_sites(&hosts, &mut page).and_then(|()| disaster(&hosts, &link, &mut page));
    hosts.with_logs(result.and_then(|()| page.finish()))
}

fn two_sites(hosts: &Hosts, page: &mut Page) -> Result<()> {
    let init = format!("pg_ha init -D {DATA} --name n1 --host db1.example.com --dbname shop");
    hosts.run(1, "postgres", &init)?;
    let password = hosts.password("postgres").context("no password was generated")?;
    let standby = |name: &str| {
        format!("PGPASSWORD={password} pg_ha standby -D {DATA} --name {name} --from db1.example.com")
    };
    hosts.run(2, "postgres", &standby("n2"))?;
    hosts.run(3, "postgres", &standby("n3"))?;
    insert(hosts, 1, 1)?;

    page.section(hosts, "Name the first site")?;
    refused(
        &mut hosts.shell(4, "postgres", &standby("w1"))?,
        1,
        "needs a region",
    )?;
    page.section(hosts, "Add the second site")?;
    hosts.run(4, "postgres", "grep 'base backup of \"n1\"' transcript")?;
    hosts.run(4, "postgres", "grep 'begins the new region \"west\"' transcript")?;
    for number in [5, 6] {
        hosts.run(number, "postgres", "! grep 'new region' transcript")?;
        hosts.run(number, "postgres", "grep 'base backup of \"w1\"' transcript")?;
    }
    await_value(hosts, 1, MEMBERS, EAST_VOTES)?;
    hosts.until(
        6,
        "pg_ha status >status; grep <status -E '^west +w3 .* streaming .* w1 +no'",
    )?;
    insert(hosts, 5, 2)?;

    page.section(hosts, "Hold a drill")?;
    hosts.run(
        4,
        "postgres",
        "pg_ha promote --force --dry-run >drill && exit 1; grep '^!! ' drill",
    )?;
    refused(
        &mut hosts.shell(1, "postgres", "pg_ha uninstall --yes")?,
        1,
        "failover_scope",
    )?;
    await_value(hosts, 1, "SELECT count(*) FROM ha.history", "1")?;
    page.section(hosts, "Switch sites")?;
    hosts.run(4, "postgres", "grep 'Region \"west\" has the votes' transcript")?;
    await_value(hosts, 1, MEMBERS, EAST_VOTES)?;

    hosts.run(5, "postgres", "pg_ha restart")?;
    await_value(hosts, 1, MEMBERS, EAST_VOTES)?;
    hosts.until(1, "pg_ha switchover n1 --if-not-primary")?;
    await_value(hosts, 1, MEMBERS, EAST_VOTES)
}

fn disaster(hosts: &Hosts, link: &WideLink, page: &mut Page) -> Result<()> {
    await_value(hosts, 4, ORDERS, "1 2")?;
    link.set_cut(true);
    insert(hosts, 1, 3)?;
    hosts.until(
        1,
        "pg_ha switchover w1 --dry-run >drill && exit 1; grep 'not ready' drill",
    )?;
    // The standbys first, so that n1 has the most WAL.
    for number in [3, 2, 1] {
        hosts.crash(number)?;
    }
    hosts.until(
        4,
        "pg_ha status >status; grep <status 'cannot reach the region that votes'",
    )?;
    hosts.until(4, "pg_ha promote --force --dry-run")?;
    page.section(hosts, "Lose a site")?;
    await_value(hosts, 4, MEMBERS, "w1* w2* w3*")?;
    insert(hosts, 6, 4)?;

    link.set_cut(false);
    page.section(hosts, "Get the site back")?;
    await_value(hosts, 4, MEMBERS, "n2 n3 w1* w2* w3*")?;
    await_value(hosts, 1, "SELECT count(*) > 0 FROM ha.lost_commits", "t")?;
    await_value(hosts, 1, ORDERS, "1 2 3")?;
    hosts.until(4, "pg_ha status >returned; grep <returned -E '!!.*n1'")?;
    hosts.until(1, "pg_ha status >returned; grep <returned 'has left n1 behind'")?;
    refused(
        &mut hosts.shell(1, "postgres", "pg_ha rejoin")?,
        1,
        "ha.lost_commits lists",
    )?;
    await_value(
        hosts,
        4,
        "SELECT node_name FROM ha.status WHERE last_error ~ 'keeps'",
        "n1",
    )?;
    for (number, command, wanted) in [
        (1, "pg_ha reinit n1 --yes", "pg_ha rejoin n1"),
        (4, "pg_ha reinit n1 --yes", "pg_ha rejoin n1"),
        (4, "pg_ha part n1", "may have commits that the primary lacks"),
        (4, "pg_ha part n1 --yes", "it alone has lost commits"),
    ] {
        refused(&mut hosts.shell(number, "postgres", command)?, 1, wanted)?;
    }
    await_value(
        hosts,
        4,
        "SELECT count(*) FROM ha.nodes WHERE options ? 'nosync'",
        "0",
    )?;
    page.section(hosts, "Discard the lost commits")?;
    await_value(hosts, 4, MEMBERS, "n1 n2 n3 w1* w2* w3*")?;
    hosts.until(4, "pg_ha switchover n1 --dry-run")?;
    hosts.run(4, "postgres", "pg_ha switchover n1")?;
    let rows = hosts.run(1, "postgres", &format!("psql -XAt shop -c \"{ORDERS}\""))?;
    ensure_rows!(rows == "1 2 4", "the rows are {rows}");
    Ok(())
}

/// One member at each site, on loopback.
fn small_sites(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["--region", "east"])?;
    let east = user.superuser("n1", "shop")?;
    let west = user.superuser("w1", "shop")?;
    user.sql(&east, "SELECT ha.config_set('failover_scope', 'region')")?;
    user.sql(&east, "CREATE TABLE orders AS SELECT 1 AS id")?;
    perform(
        user.setup("standby", "w1", Some("n1"))?
            .args(["--region", "west"]),
    )?;
    user.wait_for_value(&east, MEMBERS, "n1* w1")?;

    user.wait_for("w1", &["switchover", "w1", "--dry-run"], "could be done")?;
    user.run("w1", &["switchover", "w1"])?;
    user.wait_for_value(&west, MEMBERS, "n1 w1*")?;
    user.sql(&west, "INSERT INTO orders VALUES (2)")?;
    user.wait_for_value(&east, ORDERS, "1 2")?;

    // Row 3 never reaches the east.
    perform(user.program("pg_ha").args(["stop", "-D", "n1"]))?;
    user.sql(&west, "INSERT INTO orders VALUES (3)")?;
    user.crash("w1")?;
    perform(user.program("pg_ha").args(["start", "-D", "n1"]))?;
    user.wait_for("n1", &["promote", "--force", "--yes"], "\"n1\" is the primary")?;
    user.sql(&east, "INSERT INTO orders VALUES (4)")?;

    perform(user.program("pg_ha").args(["start", "-D", "w1"]))?;
    user.wait_for_value(&west, "SELECT count(*) > 0 FROM ha.lost_commits", "t")?;
    user.wait_for_value(&west, ORDERS, "1 2 3")?;
    user.run("w1", &["rejoin", "w1", "--yes"])?;
    user.wait_for_value(&west, ORDERS, "1 2 4")
}

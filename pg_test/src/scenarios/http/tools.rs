//! Failure story: the tools that people point at the HTTP server do not work with it: HAProxy, Prometheus, Grafana and a
//! browser.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use postgres::{Client, NoTls};
use serde_json::{Value, json};

use crate::harness::browser::Browser;
use crate::harness::cluster::Cluster;
use crate::harness::haproxy::Haproxy;
use crate::harness::install::run;
use crate::harness::node::free_port;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, http, template};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "http_monitoring",
        "Prometheus rejects the metrics, an alert or a panel names a missing one, or the page does not render",
        monitoring,
    )
    .needs(&[Need::HttpTools])
    .full_only(),
    Scenario::new(
        "http_haproxy",
        "HAProxy with Patroni's configuration does not follow a failover",
        haproxy,
    )
    .needs(&[Need::Haproxy])
    .full_only(),
];

/// A region's name that breaks out of HTML and of label values.
const REGION: &str = "<i id=\"injected\">\\";

fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../monitoring")
        .join(name)
}

/// A group of n1 and n2 that subscribes to n3, with one change in quarantine, a router and a backup.
pub(super) fn two_groups(stage: &Stage) -> Result<Arc<Cluster>> {
    let plan = group::plan(3)
        .with("ha.http", "on")
        .with("ha.router", "transaction")
        .with("archive_mode", "on")
        .node(3, |spec| spec.later = false);
    let cluster = group::bootstrap(stage, plan)?;
    let (one, three, db) = (cluster.node(1)?, cluster.node(3)?, &cluster.database);
    template::use_ready_database(three, db)?;
    cluster.create_node(three)?;
    group::join(&cluster, cluster.node(2)?)?;
    one.exec("CREATE TABLE t (id int PRIMARY KEY CHECK (id < 10))")?;
    three.exec("CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')")?;
    cluster.subscribe(3, 1)?;
    cluster.wait_replicating_on(one)?;
    three.exec("INSERT INTO t VALUES (1)")?;
    three.exec("INSERT INTO t VALUES (4711)")?;
    one.exec(&format!(
        "SELECT ha.node_set('n1', 'region', {})",
        literal(REGION)
    ))?;
    let backups = one.directory.join("backups");
    one.install.private_directory(&backups)?;
    let location = literal(&one.install.inside(&backups).to_string_lossy());
    one.exec(&format!(
        "SELECT ha.backup_configure('directory', {location}, '@daily')"
    ))?;
    Ok(cluster)
}

fn monitoring(stage: &Stage) -> Result<()> {
    let cluster = two_groups(stage)?;
    let (one, directory) = (cluster.node(1)?, &cluster.node(1)?.directory);
    let routed = format!(
        "host=127.0.0.1 port={} user=postgres dbname={}",
        one.router_port(),
        cluster.database
    );
    let mut client = Client::connect(&routed, NoTls)?;
    client.batch_execute("SELECT 1")?;
    let pools = "SELECT count(*) FROM ha.status_router JOIN ha.status_router_clients USING (database, role_name) \
                  WHERE client_addr = '127.0.0.1' AND queries > 0 AND connected_at <= now()";
    one.eventually(pools, "1")?;
    let wanted = [
        "pg_ha_backup_last_success_timestamp_seconds{",
        "pg_ha_subscription_exceptions{scope=\"n1\",name=\"n1\",subscription=\"sub_n1_n3\"} 1",
        "pg_ha_member_synchronous{scope=\"n1\",name=\"n1\",member=\"n2\"} 1",
        "pg_ha_doctor_check_failed{",
    ];
    http::wait_for(one, "/metrics", |response| {
        wanted.iter().all(|line| response.body.contains(line))
    })?;
    let mut exported = BTreeSet::new();
    for node in &cluster.nodes {
        let (metrics, file) = (
            http::wait_status(node, "/metrics", 200)?.body,
            directory.join("metrics"),
        );
        fs::write(&file, &metrics)?;
        run(Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(File::open(&file)?))?;
        exported.extend(metric_names(&metrics));
    }

    run(Command::new("promtool")
        .args(["test", "rules"])
        .arg(shipped("alerts_test.yml")))?;
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(shipped("grafana_dashboard.json"))?)?;
    let panels = dashboard["panels"]
        .as_array()
        .context("the dashboard has no panels")?;
    // A collapsed row contains its panels.
    let folded = panels.iter().filter_map(|row| row["panels"].as_array()).flatten();
    let targets = panels
        .iter()
        .chain(folded)
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let queries: Vec<&str> = targets.filter_map(|target| target["expr"].as_str()).collect();
    ensure!(queries.len() > 10, "the dashboard has {} queries", queries.len());
    // JSON is YAML, and promtool parses the queries of recording rules.
    let rule = |query: &&str| json!({"record": "panel", "expr": query.replace("$__rate_interval", "1m")});
    let rules =
        json!({"groups": [{"name": "dashboard", "rules": queries.iter().map(rule).collect::<Vec<_>>()}]});
    fs::write(directory.join("rules.yml"), rules.to_string())?;
    run(Command::new("promtool")
        .args(["check", "rules", "--lint=none"])
        .arg(directory.join("rules.yml")))?;
    let used = metric_names(&(queries.join(" ") + &fs::read_to_string(shipped("alerts.yml"))?));
    // These need a sharded cluster, strict tables, a second site, an import, "pg_ha router", a slot that is behind, or a
    // conflict.
    let missing: Vec<&String> = used
        .difference(&exported)
        .filter(|name| {
            ![
                "shard_",
                "write_set_",
                "region_",
                "import_",
                "router_ready",
                "slot_time_left",
                "lost_writes",
            ]
            .iter()
            .any(|subject| name.starts_with(&format!("pg_ha_{subject}")))
        })
        .collect();
    ensure!(missing.is_empty(), "no node exports {missing:?}");

    let page = browse(directory, &format!("http://127.0.0.1:{}/ui", one.http_port()))?;
    for words in [
        "<strong>n2</strong>",
        "<strong>n3</strong>",
        "pending exceptions",
        "Router pools",
        "Recent backups",
        "&lt;i id=",
        "<svg",
    ] {
        ensure!(page.contains(words), "the page lacks {words}:\n{page}");
    }
    ensure!(!page.contains("<i id="), "a region became markup:\n{page}");
    ensure!(!page.contains("(4711)"), "the page shows a row's values:\n{page}");
    ensure!(
        page.contains("role=\"alert\" hidden"),
        "the page could not refresh itself:\n{page}"
    );
    Ok(())
}

fn metric_names(text: &str) -> BTreeSet<String> {
    text.split(|character: char| !character.is_ascii_alphanumeric() && character != '_')
        .filter(|word| word.starts_with("pg_ha_") || word.starts_with("patroni_"))
        .map(str::to_owned)
        .collect()
}

/// The page's DOM in a browser, after its script has refreshed it.
fn browse(directory: &Path, url: &str) -> Result<String> {
    let mut browser = Browser::start(directory)?;
    browser.open(url)?;
    let loaded = browser.evaluate(super::page::SEEN)?;
    browser.wait_for(&format!("{} != {loaded:?}", super::page::SEEN), "true")?;
    browser.evaluate("document.documentElement.outerHTML")
}

fn haproxy(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).with("ha.http", "on"))?;
    let (one, db) = (cluster.node(1)?, &cluster.database);
    let (write_port, read_port) = (free_port()?, free_port()?);
    let mut config = String::new();
    // Patroni's sample checks with a bare `OPTIONS /`, and its template with HEAD.
    for (port, check) in [(write_port, ""), (read_port, "HEAD /replica")] {
        config += &format!(
            "listen port{port}\n bind 127.0.0.1:{port}\n option httpchk {check}\n http-check expect status 200\n \
             default-server inter 200ms fall 3 rise 2 on-marked-down shutdown-sessions\n"
        );
        for node in &cluster.nodes {
            config += &format!(
                " server {} 127.0.0.1:{} check port {}\n",
                node.name,
                node.port,
                node.http_port()
            );
        }
    }
    let _haproxy = Haproxy::start(stage, &one.directory, None, &config)?;

    // Round robin would reach every server that HAProxy believes to be fit.
    let leads_to = |port: u16, wanted: &[&str]| {
        wait::until(&format!("port {port} leads to {wanted:?} only"), TIMEOUT, || {
            let mut reached = BTreeSet::new();
            for _ in 0..6 {
                let mut client = Client::connect(
                    &format!("host=127.0.0.1 port={port} user=postgres dbname={db}"),
                    NoTls,
                )?;
                reached.insert(client.query_one("SHOW ha.node_name", &[])?.get::<_, String>(0));
            }
            Ok(Probe::when(reached.iter().eq(wanted), format!("{reached:?}")))
        })
    };
    leads_to(write_port, &["n1"])?;
    leads_to(read_port, &["n2", "n3"])?;
    one.kill_server()?;
    let new = group::other_primary(&cluster, one)?;
    leads_to(write_port, &[&new.name])?;
    leads_to(read_port, &[if new.number == 2 { "n3" } else { "n2" }])
}

//! Failure story: a second site costs the first one dearly. A cut link stops its failover, each remote member takes its
//! own stream and its own clone across the link, or a slot that one of them has left blocks VACUUM.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testkit::service::Service;

use super::super::health::{wait_finding, wait_healthy, wait_rows};
use super::{EAST, Layout, Sites, WEST};
use crate::faults::in_namespace;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, http};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::client::Writer;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "sites_cut_link",
        "the home region cannot fail over while the link is cut, or the remote one needs clones or several streams \
         afterwards",
        cut_link,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
    Scenario::new(
        "sites_one_copy",
        "the WAL, or a base backup, crosses the link once for each remote member",
        one_copy,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
    Scenario::new(
        "sites_relay_lost",
        "a lost relay leaves its region without WAL, or its abandoned slot blocks VACUUM",
        relay_lost,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
    Scenario::new(
        "sites_cut_off",
        "while the link is cut, a logical consumer gets ahead at once or waits for ever, the WAL for a rewind is \
         removed, or the remote site serves no reads and cannot tell what it lacks",
        cut_off,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
];

/// Waits until the primary's only stream to the west is the relay's, and the others stream from that. Returns the relay.
fn wait_cascade(sites: &Sites) -> Result<&Node> {
    let senders = "SELECT count(*) FROM pg_stat_replication WHERE application_name LIKE 'pg\\_ha\\_%'";
    let upstreams = "SELECT string_agg(node_name || '<' || upstream, ' ' ORDER BY node_name) FROM ha.status \
                      WHERE region = 'west'";
    wait::until("one stream crosses the link", TIMEOUT, || {
        let (primary, relay) = (sites.primary()?, sites.relay(WEST)?);
        let [east, west] = [EAST, WEST].map(|region| {
            let mut running = sites.site(region);
            running.retain(|node| node.is_running());
            running
        });
        let upstream = |node: &Node| {
            if node.name == relay.name {
                primary.name.clone()
            } else {
                relay.name.clone()
            }
        };
        let wanted: Vec<String> = west
            .iter()
            .map(|node| format!("{}<{}", node.name, upstream(node)))
            .collect();
        let wanted = format!(
            "{}; {} and {} senders",
            wanted.join(" "),
            east.len(),
            west.len() - 1
        );
        let seen = format!(
            "{}; {} and {} senders",
            primary.text(upstreams)?,
            primary.text(senders)?,
            relay.text(senders)?
        );
        Ok(if seen == wanted {
            Probe::Ready(relay)
        } else {
            Probe::NotYet(format!("{seen}, instead of {wanted}"))
        })
    })
}

/// The sources of the base backups that these members have taken by themselves.
fn clone_sources(members: &[&Node]) -> Result<Vec<String>> {
    let query = "SELECT substring(message FROM '\"(.*)\"') FROM ha.events WHERE message LIKE 're-creating this server%' \
                  ORDER BY at";
    let mut sources = Vec::new();
    for member in members {
        sources.extend(member.rows(query)?.into_iter().flatten().flatten());
    }
    Ok(sources)
}

fn wait_replayed(sites: &Sites) -> Result<()> {
    let end = sites.primary()?.text("SELECT pg_current_wal_flush_lsn()")?;
    let query = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
    let west = sites.site(WEST);
    west.iter()
        .filter(|node| node.is_running())
        .try_for_each(|node| node.eventually(&query, "t"))
}

fn cut_link(stage: &Stage) -> Result<()> {
    let sites = Sites::start(stage, Layout::new(3, 3))?;
    wait_cascade(&sites)?;
    let old = sites.primary()?;
    wait_healthy(old)?;
    let writer = Writer::start(&sites.cluster);
    writer.wait_for_more(50)?;

    sites.cut();
    writer.wait_for_more(50)?;
    old.kill_server()?;
    let new = group::other_primary(&sites.cluster, old)?;
    ensure!(sites.region_of(new) == Some(EAST), "{} has taken over", new.name);
    writer.wait_for_more(50)?;
    let lacks = "SELECT votes, bytes_behind > 0, time_behind > '1 s', ready FROM ha.status_regions WHERE region = 'west'";
    new.eventually(lacks, "f | t | t | f")?;
    old.start()?;
    sites.heal();
    sites.wait_steady()?;
    wait_cascade(&sites)?;

    // The link is cut so shortly before that the relay's walsender is still there.
    let primary = sites.primary()?;
    let target = sites
        .site(EAST)
        .into_iter()
        .find(|node| node.name != primary.name);
    writer.take_longest_gap();
    sites.cut();
    group::switch_over(primary, target.unwrap_or(primary))?;
    group::other_primary(&sites.cluster, primary)?;
    writer.wait_for_more(50)?;
    let pause = writer.take_longest_gap().as_millis();
    stage.measured(format!(
        "a switchover behind a cut link paused writes for {pause} ms"
    ));
    sites.heal();
    sites.wait_steady()?;
    wait_cascade(&sites)?;

    let primary = sites.primary()?;
    let target = sites
        .site(EAST)
        .into_iter()
        .find(|node| node.name != primary.name);
    group::switch_over(primary, target.unwrap_or(primary))?;
    group::other_primary(&sites.cluster, primary)?;
    writer.wait_for_more(50)?;
    sites.wait_steady()?;
    wait_cascade(&sites)?;
    // A starved primary can lose its lease while the link is up. That failover may leave the west ahead, as the next one may.
    let epochs = sites.primary()?.number("SELECT count(*) FROM ha.history")?;
    stage.measured(format!("{} unplanned changes of primary", epochs - 4));
    for node in sites.site(WEST).into_iter().filter(|_| epochs == 4) {
        node.expect(
            "SELECT coalesce(string_agg(message, '; '), '') FROM ha.events WHERE kind = 'rejoin'",
            "",
        )?;
    }

    // With the link up, the relay may be ahead of the voters. It needs a rewind only if its report comes too late.
    let old = sites.primary()?;
    old.kill_server()?;
    group::other_primary(&sites.cluster, old)?;
    writer.wait_for_more(50)?;
    old.start()?;
    sites.wait_steady()?;
    wait_cascade(&sites)?;
    writer.check(&sites.cluster, 0)?;
    let clones = clone_sources(&sites.with_data())?;
    ensure!(clones.is_empty(), "there were base backups of {clones:?}");
    let mut rewinds = 0;
    for node in sites.site(WEST) {
        rewinds += node.number("SELECT count(*) FROM ha.events WHERE kind = 'rejoin'")?;
    }
    stage.measured(format!("{rewinds} rewinds in the west after a failover"));
    wait_healthy(sites.primary()?)
}

fn one_copy(stage: &Stage) -> Result<()> {
    let sites = Sites::start(stage, Layout::new(1, 3))?;
    let (primary, relay, west) = (sites.primary()?, wait_cascade(&sites)?, sites.site(WEST));
    wait_replayed(&sites)?;
    let position = "SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint";
    let (start, crossed) = (primary.number(position)?, sites.crossed());
    primary.exec(
        "CREATE TABLE much (filler text); ALTER TABLE much ALTER filler SET STORAGE PLAIN;
         INSERT INTO much SELECT repeat('x', 7000) FROM generate_series(1, 2000)",
    )?;
    wait_replayed(&sites)?;
    let ratio = (sites.crossed() - crossed) as f64 / (primary.number(position)? - start) as f64;
    stage.measured(format!("{ratio:.2} bytes crossed for each byte of WAL"));
    ensure!(ratio < 1.9, "{ratio:.2} bytes crossed for each byte of WAL");

    // The relay itself copies from a neighbour.
    let size = primary.number("SELECT sum(pg_database_size(oid))::bigint FROM pg_database")?;
    let neighbour = west
        .iter()
        .copied()
        .find(|node| node.name != relay.name)
        .unwrap_or(relay);
    let crossed = sites.crossed();
    for node in [neighbour, relay] {
        let answer = primary.text(&format!("SELECT ha.reinit('{}')", node.name))?;
        ensure!(answer.contains("base backup of \"w"), "the answer was {answer}");
        wait::until(&format!("{} has new data", node.name), TIMEOUT, || {
            Ok(Probe::when(!clone_sources(&[node])?.is_empty(), "it has not"))
        })?;
        primary.eventually("SELECT state FROM ha.status_restart", "done")?;
        wait_cascade(&sites)?;
    }
    ensure!(clone_sources(&[neighbour])? == [relay.name.as_str()]);
    let crossed = sites.crossed() - crossed;
    ensure!(
        crossed < size.unsigned_abs(),
        "{crossed} bytes crossed, and a copy has {size}"
    );

    // The whole region returns after the primary has removed its WAL.
    sites.kill(WEST)?;
    primary.configure(&[("max_slot_wal_keep_size", "16MB")])?;
    primary.exec("SELECT pg_reload_conf()")?;
    let needed = primary.text("SELECT pg_walfile_name(pg_current_wal_lsn() + 1)")?;
    wait::until("the WAL that the west needs is removed", TIMEOUT, || {
        primary.exec("INSERT INTO much VALUES ('')")?;
        primary.exec("SELECT pg_switch_wal()")?;
        primary.exec("CHECKPOINT")?;
        let kept = primary.number(&format!(
            "SELECT count(*) FROM pg_ls_waldir() WHERE name <= '{needed}'"
        ))?;
        Ok(Probe::when(kept == 0, "it is still there"))
    })?;
    primary.configure(&[("max_slot_wal_keep_size", "-1")])?;
    primary.exec("SELECT pg_reload_conf()")?;
    sites.restart(WEST)?;
    let sources = wait::until("all of the west has new data", TIMEOUT * 3, || {
        let sources = clone_sources(&west)?;
        Ok(if sources.len() >= 5 {
            Probe::Ready(sources)
        } else {
            Probe::NotYet(format!("base backups of {sources:?}"))
        })
    })?;
    let crossing = sources.iter().filter(|source| **source == primary.name).count();
    ensure!(crossing == 1, "there were base backups of {sources:?}");
    wait_cascade(&sites)?;
    wait_replayed(&sites)?;
    let rows = primary.text("SELECT count(*) FROM much")?;
    west.iter()
        .try_for_each(|node| node.expect("SELECT count(*) FROM much", &rows))
}

/// Opens a snapshot on a standby, and deletes a row on the primary that VACUUM must then keep.
fn pin_row(primary: &Node, standby: &Node) -> Result<Session> {
    primary.exec("INSERT INTO pinned VALUES (1)")?;
    standby.eventually("SELECT count(*) FROM pinned", "1")?;
    let mut session = standby.session()?;
    session.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM pinned")?;
    // The feedback of a cascading standby reaches the primary through the relay.
    let xmin = session.text("SELECT pg_snapshot_xmin(pg_current_snapshot())::xid")?;
    let holds = format!("SELECT bool_or(age(xmin) >= age('{xmin}'::xid)) FROM pg_replication_slots");
    primary.eventually(&holds, "t")?;
    primary.exec("DELETE FROM pinned")?;
    wait::holds("VACUUM keeps the row", Duration::from_secs(3), || {
        ensure!(!is_vacuumed(primary)?, "it is gone");
        Ok(())
    })?;
    Ok(session)
}

fn is_vacuumed(primary: &Node) -> Result<bool> {
    primary.exec("VACUUM pinned")?;
    Ok(primary.number("SELECT pg_relation_size('pinned')")? == 0)
}

fn wait_vacuumed(primary: &Node) -> Result<()> {
    wait::poll(
        "VACUUM removes the row",
        TIMEOUT,
        Duration::from_millis(500),
        || {
            let slots = primary.rows("SELECT slot_name, active, xmin FROM pg_replication_slots")?;
            Ok(Probe::when(is_vacuumed(primary)?, sql::show(&slots)))
        },
    )
}

fn relay_lost(stage: &Stage) -> Result<()> {
    let sites = Sites::start_with(stage, Layout::new(1, 3), |plan| {
        plan.with("wal_receiver_status_interval", "1s")
    })?;
    let (primary, old) = (sites.primary()?, wait_cascade(&sites)?);
    primary.exec("CREATE TABLE pinned (id int)")?;
    wait_replayed(&sites)?;
    let writer = Writer::start(&sites.cluster);
    let _reader = pin_row(primary, old)?;
    old.kill_server()?;
    let killed = Instant::now();
    let relay = wait_cascade(&sites)?;
    stage.measured(format!(
        "one stream crossed again after {} ms",
        killed.elapsed().as_millis()
    ));
    wait_replayed(&sites)?;
    wait_vacuumed(primary)?;

    // The old relay returns as a neighbour. Now its slot on the new one is abandoned.
    old.start()?;
    ensure!(
        wait_cascade(&sites)?.name == relay.name,
        "the relay has changed again"
    );
    let _reader = pin_row(primary, old)?;
    old.kill_server()?;
    wait_vacuumed(primary)?;
    old.start()?;
    wait_cascade(&sites)?;

    // The slots that the neighbours do not use on the primary keep no WAL either.
    let end = primary.text("SELECT pg_current_wal_flush_lsn()")?;
    let advanced = format!(
        "SELECT bool_and(restart_lsn >= '{end}') FROM pg_replication_slots WHERE slot_name ~ 'standby'"
    );
    primary.eventually(&advanced, "t")?;
    primary.eventually("SELECT count(*) FROM ha.status_slots WHERE behind", "0")?;
    writer.check(&sites.cluster, 0)?;
    for node in sites.site(WEST) {
        node.expect("SELECT count(*) FROM ha.events WHERE kind = 'rejoin'", "0")?;
    }
    wait_healthy(primary)
}

/// Runs something on a member's own host.
fn on_host<T: Send>(node: &Node, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    in_namespace(node.namespace.as_deref().unwrap_or_default(), work)
}

fn wait_metric(node: &Node, name: &str, accepts: impl Fn(f64) -> bool + Send) -> Result<()> {
    let prefix = format!("pg_ha_region_{name}{{");
    let has_it = move |line: &str| {
        let value = line
            .rsplit(' ')
            .next()
            .and_then(|value| value.parse::<f64>().ok());
        line.starts_with(&prefix) && line.contains("region=\"west\"") && value.is_some_and(&accepts)
    };
    on_host(node, move || {
        http::wait_for(node, "/metrics", |response| response.body.lines().any(&has_it)).map(drop)
    })
}

fn cut_off(stage: &Stage) -> Result<()> {
    let layout = Layout {
        routers: true,
        ..Layout::new(1, 1)
    };
    let sites = Sites::start_with(stage, layout, |plan| {
        plan.with("ha.http", "on").with("ha.router_refuse_after", "0")
    })?;
    let (primary, relay) = (sites.primary()?, wait_cascade(&sites)?);
    primary.exec("SELECT pg_create_logical_replication_slot('consumer', 'test_decoding')")?;
    let mut command = primary.client("pg_recvlogical");
    command.args([
        "--start",
        "--slot=consumer",
        "--file=-",
        "--dbname",
        &primary.database,
    ]);
    let consumer = Service::spawn(&mut command, &primary.directory.join("consumer"))?;
    // Only the commit is certain to lie beyond the west's position.
    let has_consumed = |id: i64| -> Result<bool> {
        let output = consumer.output()?;
        let rest = output.split_once(&format!("id[bigint]:{id} "));
        Ok(rest.is_some_and(|(_, rest)| rest.contains("COMMIT")))
    };
    let wait_consumed = |id: i64| {
        wait::until(&format!("the consumer has row {id}"), TIMEOUT, || {
            Ok(Probe::when(has_consumed(id)?, consumer.output()?))
        })
    };
    primary.exec("INSERT INTO acknowledged VALUES (1)")?;
    wait_consumed(1)?;
    primary.exec("CHECKPOINT")?;
    let shared = primary.text("SELECT redo_lsn FROM pg_control_checkpoint()")?;
    let kept = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'ha_rewind'";
    primary.eventually(kept, &shared)?;
    wait_healthy(primary)?;
    wait_metric(primary, "ready", |ready| ready > 0.0)?;

    sites.cut();
    primary.exec("INSERT INTO acknowledged VALUES (2)")?;
    primary.eventually(
        "SELECT waits_for FROM ha.status_slots WHERE slot_name = 'consumer'",
        "{w1}",
    )?;
    ensure!(!has_consumed(2)?, "the consumer is ahead of the west");
    primary.exec("CHECKPOINT")?;
    wait_consumed(2)?;
    wait_finding(primary, "a takeover would lose the commits of the last ")?;
    wait_metric(primary, "behind_seconds", |seconds| seconds > 5.0)?;
    let own = "SELECT relay, time_behind > '5 s', ready, reason FROM ha.status_regions WHERE region = 'west'";
    wait_rows(relay, own, |seen| {
        seen.starts_with("w1 | t | f | the primary has not answered for ")
    })?;
    let rows = on_host(relay, || {
        let dsn = format!(
            "host=127.0.0.1 port={} user=postgres dbname={}",
            relay.router_read_port(),
            relay.database
        );
        let client = postgres::Client::connect(&dsn, postgres::NoTls)?;
        Session::of(client, "the router of w1").number("SELECT count(*) FROM acknowledged")
    })?;
    ensure_rows!(rows == 1, "the west has {rows} rows");
    // The slots advance every ten seconds.
    wait::holds("the WAL for a rewind is kept", Duration::from_secs(3), || {
        primary.expect(kept, &shared)
    })?;

    sites.heal();
    let latest = primary.text("SELECT redo_lsn FROM pg_control_checkpoint()")?;
    primary.eventually(kept, &latest)?;
    let caught_up =
        "SELECT region, votes, relay, bytes_behind, time_behind, ready, reason FROM ha.status_regions";
    for node in [primary, relay] {
        node.eventually(
            caught_up,
            "east | t | NULL | 0 | 00:00:00 | t | NULL\nwest | f | w1 | 0 | 00:00:00 | t | NULL",
        )?;
    }
    wait_healthy(primary)
}

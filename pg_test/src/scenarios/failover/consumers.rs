//! Failure story: a logical consumer has read commits that a change of primary loses. It continues at its position on the
//! new primary, and silently misses that server's first commits.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_consumer_beyond_fork",
    "after a failover under async, a consumer that has read beyond the fork misses commits, or another is refused",
    under_async,
)
.full_only()];

const REFUSED: &str = "cannot continue replication slot";
const REPORTED: &str = "SELECT coalesce(string_agg(check_name, ', ' ORDER BY check_name), 'none') FROM ha.doctor() \
                         WHERE NOT ok AND found LIKE '%forked%' AND hint LIKE '%pg_replication_origin_advance%'";

/// A server outside the group with a native subscription, whose slot is `reader`.
pub(super) struct Subscriber(Arc<Cluster>);

/// Through the Unix socket, which is also reached from outside a member's network.
fn connection(node: &Node) -> String {
    let directory = node.install.inside(&node.directory);
    literal(&format!(
        "host={} port={} user=postgres dbname={}",
        directory.display(),
        node.port,
        node.database
    ))
}

impl Subscriber {
    /// Returns when the slot has this many copies.
    pub(super) fn start(stage: &Stage, primary: &Node, copies: usize) -> Result<Subscriber> {
        let table = "CREATE TABLE published (id integer PRIMARY KEY)";
        primary.exec(&format!("{table}; CREATE PUBLICATION p FOR TABLE published"))?;
        let cluster = stage.cluster(Plan::nodes(1).with("wal_retrieve_retry_interval", "500ms"))?;
        cluster.create_database()?;
        let node = cluster.node(1)?;
        node.exec(table)?;
        let dsn = connection(primary);
        node.exec(&format!(
            "CREATE SUBSCRIPTION reader CONNECTION {dsn} PUBLICATION p WITH (copy_data = false)"
        ))?;
        let copied = "SELECT min(cardinality(copied_to)) FROM ha.status_slots WHERE slot_type = 'logical'";
        primary.eventually(copied, &copies.to_string())?;
        Ok(Subscriber(cluster))
    }

    /// Commits a row that the subscriber gets, far enough into the WAL that the next primary's first commits end before.
    pub(super) fn receive_lost_commit(&self, primary: &Node) -> Result<()> {
        primary.exec("SELECT pg_logical_emit_message(false, 'padding', repeat('x', 200000))")?;
        primary.exec("INSERT INTO published VALUES (-1)")?;
        self.0.node(1)?.eventually("SELECT id FROM published", "-1")
    }

    /// Returns the fork, as the error's hint names it.
    pub(super) fn expect_refusal(&self, primary: &Node) -> Result<String> {
        let node = self.0.node(1)?;
        let position = node.log_position();
        node.exec(&format!(
            "ALTER SUBSCRIPTION reader CONNECTION {}",
            connection(primary)
        ))?;
        let fork = wait::until("the subscriber is refused", TIMEOUT, || {
            let log = node.log_since(position)?;
            let rest = log.split_once("start it at ").context("it has no such error")?.1;
            Ok(Probe::Ready(
                rest.split_once(';')
                    .context("the hint is incomplete")?
                    .0
                    .to_owned(),
            ))
        })?;
        primary.expect(&format!("SELECT ({REPORTED}) LIKE '%slot \"reader\"%'"), "t")?;
        node.expect("SELECT id FROM published", "-1")?;
        Ok(fork)
    }

    /// Follows the hint. The primary has the rows 1 to 10.
    pub(super) fn cure(&self, primary: &Node, fork: &str) -> Result<()> {
        let node = self.0.node(1)?;
        node.exec("ALTER SUBSCRIPTION reader DISABLE")?;
        node.exec("DELETE FROM published WHERE id = -1")?;
        let advance =
            format!("SELECT pg_replication_origin_advance('pg_' || oid, '{fork}') FROM pg_subscription");
        wait::until("the origin is free", TIMEOUT, || {
            node.exec(&advance).map(Probe::Ready)
        })?;
        node.exec("ALTER SUBSCRIPTION reader ENABLE")?;
        node.eventually("SELECT count(*), min(id), max(id) FROM published", "10 | 1 | 10")?;
        primary.eventually(&format!("SELECT ({REPORTED}) LIKE '%slot \"reader\"%'"), "f")
    }
}

/// Runs a command on a replication connection, and returns whether it was refused. psql gives a stream up at once, so it
/// is a consumer that confirms nothing.
fn is_refused(node: &Node, command: &str) -> Result<bool> {
    let database = format!("dbname={} replication=database", node.database);
    wait::until("the slot is free", TIMEOUT, || {
        let outcome = run(node.client("psql").args(["-X", "-d", &database, "-c", command]));
        Ok(match outcome.map_err(|error| format!("{error:#}")) {
            Err(text) if text.contains(REFUSED) => Probe::Ready(true),
            Err(text) if !text.contains("unexpected PQresultStatus") => Probe::NotYet(text),
            _ => Probe::Ready(false),
        })
    })
}

fn under_async(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).with("ha.hold_back_subscribers", "off"))?;
    let old = cluster.node(1)?;
    old.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    old.eventually("SHOW synchronous_standby_names", "")?;
    for slot in ["ahead", "lazy"] {
        old.exec(&format!(
            "SELECT pg_create_logical_replication_slot('{slot}', 'test_decoding')"
        ))?;
    }
    let subscriber = Subscriber::start(stage, old, 2)?;
    let mut lost = String::new();
    group::kill_with_unreplicated_wal(&cluster, || {
        subscriber.receive_lost_commit(old)?;
        lost = old.text("SELECT pg_current_wal_lsn()")?;
        Ok(())
    })?;
    let new = group::other_primary(&cluster, old)?;
    for id in 1..=10 {
        new.exec(&format!("INSERT INTO published VALUES ({id})"))?;
    }
    subscriber.expect_refusal(new)?;
    let words = format!(
        "--start --no-loop -f - -S ahead -I {lost} -E {lost} -d {}",
        new.database
    );
    let received = run(new.client("pg_recvlogical").args(words.split(' ')));
    ensure!(
        format!("{received:?}").contains(REFUSED),
        "pg_recvlogical ends with {received:?}"
    );
    ensure!(is_refused(
        new,
        &format!("SELECT pg_replication_slot_advance('ahead', '{lost}')")
    )?);
    new.expect(
        "SELECT count(*) FROM ha.events WHERE kind = 'slot_beyond_fork'",
        "2",
    )?;

    // This one has started on the new timeline, so its later positions are on that too.
    let start = |position: &str| format!("START_REPLICATION SLOT lazy LOGICAL {position}");
    ensure!(!is_refused(new, &start("0/0"))?);
    let later = new.text("SELECT pg_current_wal_lsn()")?;
    ensure!(!is_refused(new, &start(&later))?);

    // The next primary knows all that.
    old.start()?;
    group::wait_streaming(&cluster, &["async"])?;
    let next = cluster.node(5 - new.number)?;
    group::switch_over(new, next)?;
    group::other_primary(&cluster, new)?;
    next.expect(REPORTED, "slot \"ahead\", slot \"reader\"")?;
    ensure!(!is_refused(next, &start(&later))?);
    let fork = subscriber.expect_refusal(next)?;
    subscriber.cure(next, &fork)?;

    next.exec("SELECT pg_drop_replication_slot('ahead')")?;
    next.exec("SELECT pg_create_logical_replication_slot('ahead', 'test_decoding')")?;
    next.expect(REPORTED, "none")?;
    ensure!(!is_refused(
        next,
        &format!("START_REPLICATION SLOT ahead LOGICAL {lost}")
    )?);
    Ok(())
}

//! Failure story: the primary dies, and the new one lacks its logical slots, so that subscribers must be
//! resynchronized; or it has them, and subscribers miss rows, get them twice, or have rows that the group has lost.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::{Node, Stop};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, template};
use crate::runner::scenario::{Scenario, Stage};
use crate::workload::client::{self, Writer};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_slots_failover",
        "after a change of primary a subscriber of another server has lost its slot, misses rows, or \
         got some twice",
        failover,
    )
    .full_only(),
    Scenario::new(
        "group_slots_held",
        "a subscriber gets a row that no standby has, and keeps it when the group has lost it",
        held,
    )
    .full_only(),
    Scenario::new(
        "group_slots_held_large",
        "a subscriber gets the start of a large transaction that no standby has, and with it a version vector \
         that a failover makes untrue",
        held_large,
    )
    .full_only(),
    Scenario::new(
        "group_slots_stopped",
        "a primary without standbys cannot be stopped, since a subscriber waits for them",
        stopped,
    )
    .full_only(),
    Scenario::new(
        "group_slots_vacuum",
        "a standby that is down keeps VACUUM on the primary from removing any row until it returns",
        vacuum,
    )
    .full_only(),
    Scenario::new(
        "group_slots_leftovers",
        "standbys keep slots that were dropped on the primary, and with them WAL for ever",
        orphaned_slots,
    )
    .full_only(),
    Scenario::new(
        "group_slots_unheard",
        "a slot that was dropped just before a switchover is back, or one that a standby has missed vanishes with \
         its promotion",
        unheard,
    )
    .full_only(),
    Scenario::new(
        "group_slots_just_created",
        "a switchover loses a slot that was created just before it",
        just_created,
    )
    .full_only(),
    Scenario::new(
        "group_slots_older",
        "a new slot needs older catalog rows than the copies that a standby has, and is never copied to \
         it",
        older,
    )
    .full_only(),
    Scenario::new(
        "group_slots_old_session",
        "a session that is older than a slot's copy prunes the slot's catalog rows after a promotion",
        old_session,
    )
    .full_only(),
    Scenario::new(
        "group_slots_young_standby",
        "a standby that lacks the WAL which a slot begins with gets no copy while the slot has no reader",
        young_standby,
    )
    .full_only(),
    Scenario::new(
        "group_slots_beyond_fork",
        "a slot copy advances to the dead primary's position, past the fork, and skips changes of the new \
         primary",
        beyond_fork,
    )
    .full_only(),
    Scenario::new(
        "group_slots_members",
        "copies stand still on a standby that lost its state or was dropped, and a lost standby holds \
         catalog rows for ever",
        members,
    )
    .full_only(),
];

/// The native subscription of a server outside the group.
struct Reader {
    cluster: Arc<Cluster>,
}

const SUBSCRIPTION: &str = "reader";

impl Reader {
    fn start(stage: &Stage, group: &Cluster) -> Result<Reader> {
        let primary = group::primary(group)?;
        primary.exec("CREATE PUBLICATION p FOR TABLE acknowledged")?;
        let reader = Reader {
            cluster: stage.cluster(Plan::nodes(1))?,
        };
        reader.cluster.create_database()?;
        reader.exec(
            "CREATE TABLE acknowledged (id bigint PRIMARY KEY, at timestamptz, extra int,
                                        applied timestamptz DEFAULT clock_timestamp())",
        )?;
        reader.exec(&format!(
            "CREATE SUBSCRIPTION {SUBSCRIPTION} CONNECTION {} PUBLICATION p",
            literal(&primary.dsn())
        ))?;
        Ok(reader)
    }

    fn node(&self) -> Result<&Node> {
        self.cluster.node(1)
    }

    fn exec(&self, sql: &str) -> Result<()> {
        self.node()?.exec(sql)
    }

    /// A native subscription must be pointed to a new primary by its administrator.
    fn repoint(&self, primary: &Node) -> Result<()> {
        self.exec(&format!(
            "ALTER SUBSCRIPTION {SUBSCRIPTION} CONNECTION {}",
            literal(&primary.dsn())
        ))
    }

    fn ids(&self) -> Result<BTreeSet<i64>> {
        ids(self.node()?)
    }

    /// Waits until it has exactly the primary's rows.
    fn wait_equal(&self, group: &Cluster) -> Result<usize> {
        let theirs = ids(group::primary(group)?)?;
        wait::until("the subscriber has the primary's rows", TIMEOUT, || {
            let ours = self.ids()?;
            Ok(if ours == theirs {
                Probe::Ready(ours.len())
            } else {
                let missing: Vec<&i64> = theirs.difference(&ours).take(5).collect();
                let beyond: Vec<&i64> = ours.difference(&theirs).take(5).collect();
                Probe::NotYet(format!(
                    "{} rows there, {} here; missing {missing:?} …, not there {beyond:?} …",
                    theirs.len(),
                    ours.len()
                ))
            })
        })
    }

    fn has(&self, id: i64) -> Result<bool> {
        Ok(self.ids()?.contains(&id))
    }
}

fn ids(node: &Node) -> Result<BTreeSet<i64>> {
    let rows = node.rows("SELECT id FROM acknowledged")?;
    Ok(rows
        .iter()
        .filter_map(|row| row.first()?.as_deref()?.parse().ok())
        .collect())
}

/// Waits until all standbys have a copy of the slot.
pub(super) fn wait_copied(group: &Cluster, slot: &str) -> Result<()> {
    let sql = format!(
        "SELECT cardinality(copied_to), copied_to FROM ha.status_slots WHERE slot_name = {}",
        literal(slot)
    );
    let others = (group.nodes.len() - 1).to_string();
    wait::until(&format!("all standbys have slot {slot}"), TIMEOUT, || {
        let rows = group::primary(group)?.rows(&sql)?;
        let count = rows.first().and_then(|row| row.first()?.clone());
        Ok(Probe::when(count.as_ref() == Some(&others), sql::show(&rows)))
    })
}

/// A failover or switchover happens during transactions that are hard to decode.
fn failover(stage: &Stage) -> Result<()> {
    let group = group::start(stage, group::plan(3))?;
    let reader = Reader::start(stage, &group)?;
    let writer = Writer::start(&group);
    let mut own_id = 1_000_000_000_i64;
    for round in 0..stage.repetitions(4, 20) {
        wait_copied(&group, SUBSCRIPTION)?;
        let old = group::primary(&group)?;
        writer.wait_for_more(100)?;
        // A transaction that began long before, and whose commit only the next primary's slot may have to send.
        let mut long = old.session()?;
        long.exec(&format!(
            "BEGIN; CREATE TABLE long_{round} (); INSERT INTO acknowledged SELECT {own_id} + i FROM generate_series(1, 500) i"
        ))?;
        own_id += 1000;
        let mut open = old.session()?;
        open.exec(&format!(
            "BEGIN; CREATE TABLE open_{round} (); INSERT INTO acknowledged VALUES ({own_id})"
        ))?;
        let lost = own_id;
        own_id += 1000;
        // The subscriber is away: what follows is sent by the next primary, from its copy of the slot alone.
        reader.exec(&format!("ALTER SUBSCRIPTION {SUBSCRIPTION} DISABLE"))?;
        if round == 2 {
            // While a transaction runs that began before them, decoding's snapshot holds each of these.
            old.exec(
                "DO $$ BEGIN
                    FOR i IN 1..3000 LOOP EXECUTE format('COMMENT ON TABLE acknowledged IS %L', i); COMMIT; END LOOP;
                 END $$",
            )?;
        }
        for _ in 0..3 {
            old.exec("CHECKPOINT")?;
            writer.wait_for_more(30)?;
        }
        long.exec("COMMIT")?;
        if round == 1 {
            // That needs exclusive use of the table.
            open.exec("ROLLBACK")?;
            old.exec("ALTER TABLE acknowledged ADD COLUMN extra int DEFAULT 7")?;
        }
        old.exec(&format!("CREATE TABLE just_before_{round} (i int)"))?;
        if round % 4 == 3 {
            drop(open);
            let target = group
                .nodes
                .iter()
                .find(|node| node.number != old.number)
                .ok_or_else(|| anyhow!("the group has no standby"))?;
            target.exec(&format!("SELECT ha.switchover({})", literal(&target.name)))?;
        } else {
            old.kill_server()?;
        }
        let new = group::other_primary(&group, old)?;
        reader.repoint(new)?;
        reader.exec(&format!("ALTER SUBSCRIPTION {SUBSCRIPTION} ENABLE"))?;
        writer.wait_for_more(50)?;
        if round % 4 != 3 {
            old.start()?;
        }
        group::wait_complete(&group)?;
        ensure_rows!(
            !reader.has(lost)?,
            "the subscriber has a row that was never committed"
        );
    }
    let rows = writer.check(&group, 0)?;
    let there = reader.wait_equal(&group)?;
    let typical = reader.node()?.text(
        "SELECT round(1000 * percentile_cont(0.5) WITHIN GROUP (ORDER BY extract(epoch FROM applied - at)))
           FROM acknowledged WHERE id < 1000000000",
    )?;
    stage.measured(format!("{rows} rows acknowledged, {there} on the subscriber"));
    stage.measured(format!("from a row's beginning to the subscriber: {typical} ms"));
    Ok(())
}

fn old_session(stage: &Stage) -> Result<()> {
    let group = group::start(stage, group::plan(3))?;
    let (one, two) = (group.node(1)?, group.node(2)?);
    one.exec("CREATE PUBLICATION p FOR TABLE acknowledged")?;
    one.exec("SELECT pg_create_logical_replication_slot('late', 'pgoutput')")?;
    wait_copied(&group, "late")?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    // Only a page of pg_class that is full gets pruned.
    one.exec("DO $$ BEGIN FOR i IN 1..100 LOOP EXECUTE format('ALTER TABLE acknowledged ADD c%s int', i); END LOOP; END $$")?;
    two.eventually("SELECT count(*) FROM pg_attribute WHERE attname = 'c100'", "1")?;

    // Like pg_rewind, this leaves the standby without slots. It cannot get a copy while the others are frozen.
    one.exec("SELECT ha.pause()")?;
    two.stop(Stop::Fast)?;
    for slot in std::fs::read_dir(two.data().join("pg_replslot"))? {
        std::fs::remove_dir_all(slot?.path())?;
    }
    let others = [one, group.node(3)?];
    others.iter().try_for_each(|node| node.freeze())?;
    two.start()?;
    let mut session = two.session()?;
    session.exec("SELECT count(*) FROM acknowledged")?;
    others.iter().try_for_each(|node| node.thaw())?;
    two.eventually(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'late'",
        "1",
    )?;
    group::wait_complete(&group)?;

    two.exec("SELECT ha.switchover('n2')")?;
    group::other_primary(&group, one)?;
    session.exec("SELECT max(relnatts) FROM pg_class")?;
    two.expect(
        "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('late', NULL, NULL, 'proto_version', '1', \
                'publication_names', 'p') WHERE get_byte(data, 0) = ascii('I')",
        "1",
    )
}

/// Commits then do not wait for standbys, and continue for a while after the last standby has stopped responding.
fn make_async(primary: &Node) -> Result<()> {
    primary.exec("SELECT ha.config_set('sync_policy', 'async'), ha.config_set('lease_duration', '20s')")?;
    wait::until("commits are asynchronous", TIMEOUT, || {
        let names = primary.text("SHOW synchronous_standby_names")?;
        Ok(Probe::when(names.is_empty(), names))
    })
}

fn start_async(stage: &Stage) -> Result<(Arc<Cluster>, Reader)> {
    let group = group::start(stage, group::plan(3))?;
    let reader = Reader::start(stage, &group)?;
    let one = group.node(1)?;
    make_async(one)?;
    wait_copied(&group, SUBSCRIPTION)?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    reader.wait_equal(&group)?;
    Ok((group, reader))
}

/// The subscriber waits for both standbys, and does not have row 3.
fn is_held(group: &Cluster, reader: &Reader, time: Duration) -> Result<()> {
    let waits = format!("SELECT waits_for FROM ha.status_slots WHERE slot_name = '{SUBSCRIPTION}'");
    wait::until(
        "ha.status_slots shows which standby the subscriber waits for",
        TIMEOUT,
        || {
            let waits = group.node(1)?.text(&waits)?;
            Ok(Probe::when(waits == "{n2,n3}", waits))
        },
    )?;
    wait::holds("the subscriber is held back", time, || {
        ensure_rows!(!reader.has(3)?, "it has a row that no standby has");
        Ok(())
    })
}

/// Another member may take over, without what only the first one had: the subscriber ends with what the group has.
fn ends_equal(group: &Cluster, reader: &Reader) -> Result<()> {
    let mut followed = 1;
    wait::until("the subscriber has what the group has", TIMEOUT, || {
        let primary = group::primary(group)?;
        if primary.number != followed {
            reader.repoint(primary)?;
            followed = primary.number;
        }
        let (theirs, ours) = (ids(primary)?, reader.ids()?);
        Ok(Probe::when(
            theirs == ours,
            format!("{theirs:?} there, {ours:?} here"),
        ))
    })
}

fn held(stage: &Stage) -> Result<()> {
    let (group, reader) = start_async(stage)?;
    let (one, two, three) = (group.node(1)?, group.node(2)?, group.node(3)?);
    // One of two is enough: without the primary both have to report, and the more advanced one is taken.
    three.freeze()?;
    one.exec("INSERT INTO acknowledged VALUES (2)")?;
    reader.wait_equal(&group)?;
    two.freeze()?;
    one.exec("INSERT INTO acknowledged VALUES (3)")?;
    is_held(&group, &reader, Duration::from_secs(8))?;
    two.thaw()?;
    three.thaw()?;
    ends_equal(&group, &reader)
}

fn held_large(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, group::plan(4).node(4, |spec| spec.later = false))?;
    let (one, peer) = (cluster.node(1)?, cluster.node(4)?);
    let standbys = [cluster.node(2)?, cluster.node(3)?];
    standbys.iter().try_for_each(|node| group::join(&cluster, node))?;
    template::use_ready_database(peer, &cluster.database)?;
    peer.exec(&format!(
        "SELECT ha.node_create('n4', {}, node_id => 4)",
        literal(&peer.dsn())
    ))?;
    peer.exec(client::TABLE)?;
    one.exec("SELECT ha.repset_add_table('default', 'acknowledged')")?;
    cluster.subscribe(1, 4)?;
    cluster.sync(1, 4)?;
    one.eventually(
        "SELECT count(*) FROM ha.status WHERE sync_state = 'quorum' AND votes",
        "2",
    )?;
    make_async(one)?;

    standbys.iter().try_for_each(|node| node.freeze())?;
    one.exec("INSERT INTO acknowledged SELECT generate_series(1, 20000)")?;
    one.eventually(
        "SELECT waits_for FROM ha.status_slots WHERE slot_type = 'logical'",
        "{n2,n3}",
    )?;
    wait::holds("the subscriber has nothing of it", Duration::from_secs(1), || {
        peer.expect("SELECT pg_relation_size('acknowledged')", "0")
    })?;
    standbys.iter().try_for_each(|node| node.thaw())?;
    peer.eventually("SELECT count(*) FROM acknowledged", "20000")
}

/// No standby will ever come for the row while the server ends.
fn stopped(stage: &Stage) -> Result<()> {
    let (group, reader) = start_async(stage)?;
    let (one, two, three) = (group.node(1)?, group.node(2)?, group.node(3)?);
    two.kill_server()?;
    three.kill_server()?;
    one.exec("INSERT INTO acknowledged VALUES (3)")?;
    is_held(&group, &reader, Duration::from_secs(1))?;
    let started = Instant::now();
    one.stop(Stop::Fast)?;
    let took = started.elapsed();
    ensure!(
        took < Duration::from_secs(30),
        "the server took {took:?} to end, for a subscriber that is held back"
    );
    ensure_rows!(!reader.has(3)?, "the subscriber got the row as the server ended");
    for node in [one, two, three] {
        node.start()?;
    }
    ends_equal(&group, &reader)
}

fn vacuum(stage: &Stage) -> Result<()> {
    let group = group::start(stage, group::plan(3).with("wal_receiver_status_interval", "1s"))?;
    let (one, three) = (group.node(1)?, group.node(3)?);
    one.eventually(
        "SELECT xmin IS NOT NULL FROM pg_replication_slots WHERE slot_name = 'ha_standby_3'",
        "t",
    )?;
    three.stop(Stop::Fast)?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    one.exec("DELETE FROM acknowledged")?;
    wait::poll(
        "VACUUM removes the row",
        TIMEOUT,
        Duration::from_millis(500),
        || {
            one.exec("VACUUM acknowledged")?;
            let size = one.number("SELECT pg_relation_size('acknowledged')")?;
            Ok(Probe::when(size == 0, format!("{size} bytes")))
        },
    )?;
    three.start()?;
    group::wait_complete(&group)
}

fn just_created(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let mut old = cluster.node(1)?;
    let mut new = cluster.node(2)?;
    for round in 1..=8 {
        old.exec(&format!(
            "SELECT pg_create_logical_replication_slot('feed_{round}', 'pgoutput')"
        ))?;
        group::switch_over(old, new)?;
        group::other_primary(&cluster, old)?;
        group::wait_complete(&cluster)?;
        new.expect(
            "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical' AND wal_status <> 'lost'",
            &round.to_string(),
        )?;
        std::mem::swap(&mut old, &mut new);
    }
    Ok(())
}

fn unheard(stage: &Stage) -> Result<()> {
    const SLOTS: &str = "SELECT coalesce(string_agg(slot_name || ' ' || wal_status, ','), '') \
                         FROM pg_replication_slots WHERE slot_type = 'logical'";
    const COPIES: &str = "SELECT copied_to FROM ha.status_slots WHERE slot_name = 'feed'";
    const CREATE: &str = "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')";
    let cluster = group::start(stage, group::plan(3))?;
    let first = cluster.node(1)?;
    let second = cluster.node(2)?;
    let third = cluster.node(3)?;
    first.exec(CREATE)?;
    first.eventually(COPIES, "{n2,n3}")?;
    first.exec("SELECT pg_drop_replication_slot('feed')")?;
    group::switch_over(first, second)?;
    second.expect(SLOTS, "")?;
    group::wait_complete(&cluster)?;

    second.exec("SELECT ha.node_set('n1', 'priority', '0')")?;
    third.stop(Stop::Fast)?;
    second.exec(CREATE)?;
    second.eventually(COPIES, "{n1}")?;
    second.kill_server()?;
    third.start()?;
    third.eventually("SELECT pg_is_in_recovery()", "f")?;
    third.eventually(SLOTS, "feed lost")
}

fn orphaned_slots(stage: &Stage) -> Result<()> {
    let group = group::start(stage, group::plan(3))?;
    let one = group.node(1)?;
    let count =
        |node: &Node| node.text("SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical'");
    one.on("postgres").exec(
        "SELECT pg_create_logical_replication_slot('kept', 'test_decoding'),
                pg_create_logical_replication_slot('dropped', 'test_decoding', false, true)",
    )?;
    wait_copied(&group, "kept")?;
    wait_copied(&group, "dropped")?;
    for node in group.nodes.iter().skip(1) {
        let synced = node.text("SELECT bool_and(synced) FROM ha.status_slots WHERE slot_type = 'logical'")?;
        ensure!(
            synced == "t",
            "{} does not say that its slots are copies",
            node.name
        );
    }
    one.on("postgres")
        .exec("SELECT pg_drop_replication_slot('dropped')")?;
    let follows = || {
        wait::until("the standbys have the primary's slots", TIMEOUT, || {
            let counts = group.nodes.iter().map(count).collect::<Result<Vec<_>>>()?;
            Ok(Probe::when(
                counts.iter().all(|count| count == "1"),
                counts.join(", "),
            ))
        })
    };
    follows()?;
    // The old primary's own slots are copies from then on.
    group::switch_over(one, group.node(2)?)?;
    let two = group::other_primary(&group, one)?;
    group::wait_complete(&group)?;
    wait_copied(&group, "kept")?;
    two.exec("CREATE TABLE t (i int)")?;
    two.on("postgres")
        .exec("CREATE TABLE t (i int); INSERT INTO t VALUES (1)")?;
    let changes = two.on("postgres").text(
        "SELECT count(*) FROM pg_logical_slot_get_changes('kept', NULL, NULL) WHERE data LIKE '%INSERT%'",
    )?;
    ensure!(
        changes == "1",
        "{changes} changes came from the slot on the new primary"
    );
    two.on("postgres")
        .exec("SELECT pg_drop_replication_slot('kept')")?;
    wait::until("no member has a slot left", TIMEOUT, || {
        let counts = group.nodes.iter().map(count).collect::<Result<Vec<_>>>()?;
        Ok(Probe::when(
            counts.iter().all(|count| count == "0"),
            counts.join(", "),
        ))
    })
}

pub(super) fn create_slot(group: &Cluster, slot: &str) -> Result<()> {
    let sql = format!("SELECT pg_create_logical_replication_slot('{slot}', 'test_decoding')");
    group.node(1)?.exec(&sql)
}

/// Changes the catalogs and reads all that there is, so that the slot needs less of them and of the WAL.
pub(super) fn read_on(group: &Cluster, slot: &str) -> Result<()> {
    let read = format!("SELECT count(*) FROM pg_logical_slot_get_changes('{slot}', NULL, NULL)");
    let change = "SET synchronous_commit = on; COMMENT ON TABLE acknowledged IS 'once more'";
    // A slot moves to where its reader was the time before.
    [change, "CHECKPOINT", &read]
        .repeat(3)
        .iter()
        .try_for_each(|sql| group.node(1)?.exec(sql))
}

/// Waits until a slot on a member, the copy unless it is another one there, keeps the catalog rows that the primary's does.
fn wait_needing(group: &Cluster, (member, kept_by): (&Node, &str), slot: &str) -> Result<()> {
    let needs =
        |slot| format!("SELECT catalog_xmin::text FROM pg_replication_slots WHERE slot_name = '{slot}'");
    let there = group.node(1)?.number(&needs(slot))?;
    wait::until(
        &format!("{kept_by} on {} has moved on", member.name),
        TIMEOUT,
        || {
            let here = member.number(&needs(kept_by))?;
            Ok(Probe::when(
                here == there,
                format!("{here}, the slot is at {there}"),
            ))
        },
    )
}

pub(super) fn wait_following(group: &Cluster, standby: &Node, slot: &str) -> Result<()> {
    wait_needing(group, (standby, slot), slot)
}

/// A slot begins with the oldest rows that the primary keeps, and it keeps them for the standby that is furthest behind.
fn older(stage: &Stage) -> Result<()> {
    let group = group::start(stage, group::plan(3))?;
    let (two, three) = (group.node(2)?, group.node(3)?);
    create_slot(&group, "first")?;
    wait_copied(&group, "first")?;
    three.exec("SELECT pg_wal_replay_pause()")?;
    // Several times, so that the primary has received one of them.
    for _ in 0..3 {
        read_on(&group, "first")?;
        wait_following(&group, two, "first")?;
    }
    create_slot(&group, "second")?;
    let count_query = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'second'";
    wait::until("n2 has a copy of the second slot", TIMEOUT, || {
        Ok(Probe::when(two.number(count_query)? == 1, "none"))
    })?;
    three.exec("SELECT pg_wal_replay_resume()")?;
    wait_copied(&group, "second")
}

fn young_standby(stage: &Stage) -> Result<()> {
    let group = group::bootstrap(stage, group::plan(2))?;
    let (one, two) = (group.node(1)?, group.node(2)?);
    create_slot(&group, "unread")?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    // More segments than one connection fetches.
    for _ in 0..10 {
        one.exec("COMMENT ON TABLE acknowledged IS 'once more'; SELECT pg_switch_wal()")?;
    }
    group::join(&group, two)?;
    group::wait_complete(&group)?;
    wait_copied(&group, "unread")?;
    group::switch_over(one, two)?;
    group::other_primary(&group, one)?.expect(
        "SELECT count(*) FROM pg_logical_slot_get_changes('unread', NULL, NULL) WHERE data LIKE '%acknowledged: INSERT%'",
        "1",
    )
}

fn beyond_fork(stage: &Stage) -> Result<()> {
    let group = group::start(stage, group::plan(3).with("ha.hold_back_subscribers", "off"))?;
    let old = group.node(1)?;
    old.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    old.eventually("SELECT current_setting('synchronous_standby_names') = ''", "t")?;
    create_slot(&group, "read")?;
    wait_copied(&group, "read")?;
    let rows = |from: i64| format!("INSERT INTO acknowledged SELECT generate_series({from}, {from} + 1999)");
    let read =
        "SELECT count(*) FROM pg_logical_slot_get_changes('read', NULL, NULL) WHERE data LIKE '%INSERT%'";
    group::kill_with_unreplicated_wal(&group, || {
        old.exec(&rows(1000))?;
        old.exec(read)?;
        // The primary sends the slot's state to the standbys five times a second.
        wait::let_run(Duration::from_secs(1))
    })?;
    let new = group::other_primary(&group, old)?;
    let other = group.node(5 - new.number)?;
    new.exec(&rows(10_000))?;
    new.exec(&rows(20_000))?;
    other.eventually("SELECT count(*) FROM acknowledged", "4000")?;
    let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'read'";
    let there = new.text(confirmed)?;
    wait::holds("the copy is where the slot is", Duration::from_secs(2), || {
        other.expect(confirmed, &there)
    })?;
    new.expect(read, "4000")
}

fn members(stage: &Stage) -> Result<()> {
    let group = group::start(stage, group::plan(4))?;
    let one = group.node(1)?;
    let (reset_member, lost, dropped) = (group.node(2)?, group.node(3)?, group.node(4)?);
    create_slot(&group, "read")?;
    wait_copied(&group, "read")?;

    reset_member.stop(Stop::Fast)?;
    std::fs::remove_dir_all(reset_member.directory.join("data.ha"))?;
    reset_member.start()?;
    group::wait_complete(&group)?;
    read_on(&group, "read")?;
    wait_following(&group, reset_member, "read")?;

    one.exec("SELECT ha.node_set('n4', 'nosync', 'on')")?;
    wait::until("n4 is dropped", TIMEOUT, || {
        Ok(Probe::Ready(one.exec("SELECT ha.node_drop('n4')")?))
    })?;
    dropped.eventually("SELECT count(*) FROM pg_replication_slots", "0")?;

    lost.kill_server()?;
    one.configure(&[("max_slot_wal_keep_size", "48MB")])?;
    one.exec("SELECT pg_reload_conf()")?;
    let since = one.log_position();
    wait::until("the slot of n3 has lost its WAL", TIMEOUT, || {
        one.exec("SELECT pg_switch_wal()")?;
        read_on(&group, "read")?;
        Ok(Probe::when(
            one.log_since(since)?.contains("\"ha_standby_3\""),
            "it has not",
        ))
    })?;
    one.configure(&[("max_slot_wal_keep_size", "-1")])?;
    one.exec("SELECT pg_reload_conf()")?;
    one.eventually(
        "SELECT wal_status <> 'lost' FROM pg_replication_slots WHERE slot_name = 'ha_standby_3'",
        "t",
    )?;
    read_on(&group, "read")?;
    wait_needing(&group, (one, "ha_rewind"), "read")
}

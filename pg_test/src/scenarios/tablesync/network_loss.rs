//! Failure story: the network between two sites silently drops all packets during a table copy. The copy hangs, never
//! finishes, duplicates rows, or leaves a slot behind.

use anyhow::{Context, Result, ensure};

use crate::faults::Direction;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::wait_no_lag;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "copies_cut_off",
    "the network is cut in both directions during a copy: it hangs, duplicates rows, never ends, or \
     leaves a slot on the provider",
    run,
)
.needs(&[Need::Root])
.full_only()];

const NAME: &str = "sub_n2_n1";
/// The states of the provider's sessions that hold a copy's slot.
const COPY_SESSIONS: &str = "SELECT array(SELECT state FROM pg_replication_slots LEFT JOIN pg_stat_activity ON pid = active_pid WHERE temporary)";

fn run(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .in_namespaces()
        .with("wal_receiver_timeout", "3s")
        .with("wal_sender_timeout", "3s")
        .with("ha.retry_max", "1s");
    let cluster = stage.cluster(plan)?;
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE wide (id int, v text); ALTER TABLE wide ALTER v SET STORAGE EXTERNAL;
         CREATE TABLE keyed (id int PRIMARY KEY, v text)",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // Without a key, so that a duplicated row would show.
    one.exec(
        "INSERT INTO wide SELECT g, repeat('x', 20000) FROM generate_series(1, 10000) g;
         INSERT INTO keyed SELECT g, 'v' FROM generate_series(1, 100000) g;
         SELECT ha.repset_add_table('default_insert_only', 'wide'), ha.repset_add_table('default', 'keyed')",
    )?;
    let create = format!(
        "SELECT ha.sub_create({}, {}, synchronize_data => true)",
        literal(NAME),
        literal(&one.dsn())
    );
    two.exec(&create)?;
    for round in 0..stage.repetitions(2, 10) {
        let what = format!("round {round}");
        if round > 0 {
            let again = format!("SELECT ha.sub_resync_table({}, 'wide')", literal(NAME));
            two.exec(&again)?;
        }
        let copying = "SELECT max(copy_rows) FROM ha.copy_states() WHERE phase = 'copying' AND copy_rows > 0";
        wait::until("rows are being copied", TIMEOUT, || {
            let rows = sql::show(&two.rows(copying)?);
            Ok(Probe::when(rows != "NULL", rows))
        })
        .with_context(|| what.clone())?;
        cluster.network()?.cut(1, 2, Direction::BothWays)?;
        one.exec(
            &format!(
                "INSERT INTO wide VALUES ({}, 'meanwhile'); UPDATE keyed SET v = 'round {round}' WHERE id % 100 = {round}",
                20_000 + round
            ),
        )?;
        // The timeout ends both the tablesync worker and the receiver.
        wait::until("the subscriber has noticed the cut", TIMEOUT, || {
            let row = two.rows(&format!(
                "SELECT (SELECT count(*) FROM ha.copy_states() WHERE copy_rows > 0), status
                   FROM ha.status_subscriptions WHERE subscription_name = {}",
                literal(NAME)
            ))?;
            let seen = sql::show(&row);
            Ok(Probe::when(seen == "0 | down", seen))
        })
        .with_context(|| what.clone())?;
        cluster.network()?.heal()?;
        copied(&cluster).with_context(|| what.clone())?;
        cluster.sync(1, 2)?;
        compare::identical(&cluster, &["wide", "keyed"]).with_context(|| what.clone())?;
    }
    one.eventually(COPY_SESSIONS, "{}")?;
    cut_while_idle(&cluster).context("the provider is idle")?;
    one.eventually(COPY_SESSIONS, "{}")?;
    ensure!(
        one.number("SELECT count(*) FROM pg_replication_slots")? == 1,
        "more slots than the subscription's own"
    );
    wait_no_lag(&cluster)
}

/// The provider has sent all rows, so no failing write shows it that the subscriber is gone.
fn cut_while_idle(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("TRUNCATE keyed; INSERT INTO keyed VALUES (1, 'v')")?;
    cluster.sync(1, 2)?;
    two.exec("ALTER TABLE keyed ADD CHECK (pg_advisory_xact_lock_shared(id)::text = '')")?;
    let mut blocker = two.session()?;
    blocker.exec("SELECT pg_advisory_lock(1)")?;
    two.exec(&format!("SELECT ha.sub_resync_table({}, 'keyed')", literal(NAME)))?;
    two.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'",
        "1",
    )?;
    // The second leaves time for a delayed acknowledgement.
    one.eventually(
        "SELECT count(*) FROM pg_replication_slots JOIN pg_stat_activity ON pid = active_pid
          WHERE temporary AND state = 'idle in transaction' AND state_change < now() - interval '1s'",
        "1",
    )?;
    cluster.network()?.cut(1, 2, Direction::BothWays)?;
    one.eventually(COPY_SESSIONS, "{}")?;
    cluster.network()?.heal()?;
    drop(blocker);
    copied(cluster)?;
    compare::identical(cluster, &["keyed"])
}

fn copied(cluster: &Cluster) -> Result<()> {
    let open =
        "SELECT relname, status, attempts, last_error FROM ha.copied_tables WHERE status <> 'replicating'";
    wait::until("everything is copied", TIMEOUT * 2, || {
        let rows = cluster.node(2)?.rows(open)?;
        Ok(Probe::when(rows.is_empty(), sql::show(&rows)))
    })
}

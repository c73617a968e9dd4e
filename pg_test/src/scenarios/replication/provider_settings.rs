//! Failure story: a role or session setting on the provider changes the data that subscribers get, or stops the stream.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "provider_settings",
    "a row filter means other rows to who reads it, or a time limit ends every attempt to send a \
         transaction",
    run,
)];

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    filters(&cluster)?;
    if stage.install.has_setting("transaction_timeout") {
        time_limit(&cluster)?;
    }
    Ok(())
}

/// Midnight depends on the time zone, and the order of day and month on DateStyle.
fn filters(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE dated (id int PRIMARY KEY, born date, seen timestamptz)")?;
    let mut session = one.session()?;
    session.exec("SET timezone = 'Europe/Berlin'; SET datestyle = 'ISO, DMY'")?;
    let add = "SELECT ha.repset_add_table('default_insert_only', 'dated',
                                          row_filter => $$born >= '31/12/2023' AND seen >= '2024-01-01'$$)";
    session.exec(add)?;
    // The first one was seen in the first hour of that year, the second one before it; the third was born too early.
    let insert = |first: u32| {
        format!(
            "INSERT INTO dated VALUES ({first}, '2023-12-31', '2023-12-31 23:30+00'),
                 ({first} + 1, '2023-12-31', '2023-12-31 22:30+00'), ({first} + 2, '2023-12-30', '2024-06-01 00:00+00')"
        )
    };
    let expect = |wanted: &str| -> Result<()> {
        let found = two.text("SELECT string_agg(id::text, ' ' ORDER BY id) FROM dated")?;
        ensure_rows!(found == wanted, "n2 has rows {found}, not {wanted}");
        Ok(())
    };
    // Existing rows are copied, and later ones are streamed.
    one.exec(&insert(10))?;
    let name = literal(&Cluster::subscription_name(one, two));
    let create = format!(
        "SELECT ha.sub_create({name}, {}, synchronize_data => true)",
        literal(&one.dsn())
    );
    two.exec(&create)?;
    let copied = two.text(&format!("SELECT ha.sub_wait_for_sync({name}, '60 s')"))?;
    ensure!(copied == "t", "the copy does not end");
    expect("10")?;
    one.exec(&insert(20))?;
    cluster.sync(1, 2)?;
    expect("10 20")
}

/// Changes are decoded in a transaction, which lasts for as long as the subscriber takes.
fn time_limit(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE slow (id int PRIMARY KEY, v text)")?;
    one.exec("SELECT ha.repset_add_table('default', 'slow')")?;
    disable(cluster, one, two)?;
    one.exec("ALTER ROLE postgres SET transaction_timeout = '1s'")?;
    enable(one, two)?;
    cluster.wait_replicating()?;
    one.exec("ALTER ROLE postgres RESET transaction_timeout")?;
    // The applier waits for this lock. Of values that are small until they are sent, more come than its queue and the
    // sockets hold, and the provider waits too.
    let mut holder = two.session()?;
    holder.exec("BEGIN; LOCK TABLE slow")?;
    one.exec("INSERT INTO slow SELECT g, repeat('x', 100000) FROM generate_series(1, 600) g")?;
    let waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'WalSenderWriteData'";
    let sender = wait::until("the provider waits for the subscriber", TIMEOUT, || {
        let seen = sql::show(&one.rows(waiting)?);
        Ok(match seen.parse::<u32>() {
            Ok(_) => Probe::Ready(seen),
            Err(_) => Probe::NotYet(seen),
        })
    })?;
    let mut expect_progress = || -> Result<()> {
        let now = sql::show(&one.rows("SELECT active_pid FROM pg_replication_slots")?);
        ensure!(now == sender, "process {sender} was sending, now it is {now}");
        Ok(())
    };
    wait::holds(
        "the waiting provider is not terminated",
        Duration::from_secs(3),
        &mut expect_progress,
    )?;
    holder.exec("COMMIT")?;
    cluster.sync(1, 2)?;
    expect_progress()?;
    let rows = two.number("SELECT count(*) FROM slow")?;
    ensure_rows!(rows == 600, "n2 has {rows} rows");
    Ok(())
}

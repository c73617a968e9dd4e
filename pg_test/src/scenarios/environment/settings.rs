//! Failure story: a setting made for the application, with ALTER DATABASE or ALTER ROLE, reaches pg_ha's workers and
//! connections. Copies store other characters, a primary is fenced for good, or no failover happens.

use anyhow::Result;

use super::awkward_values;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "awkward_settings",
        "a setting of the database or the role changes replicated values, or stops replication",
        replication,
    )
    .full_only(),
    Scenario::new(
        "awkward_settings_failover",
        "a setting of the database fences the primary, or prevents a failover or a rejoin",
        failover,
    )
    .full_only(),
];

/// `sample` is the same row under all settings. The domain makes values travel as text.
const SCHEMA: &str = r"
    CREATE DOMAIN span AS interval;
    CREATE TYPE parts AS (day date, at timestamptz, f float8, b bytea, words text[]);
    CREATE TABLE plain (id int PRIMARY KEY, t text, big text, hits int NOT NULL DEFAULT 0);
    CREATE TABLE textual (id int PRIMARY KEY, t text, s span DEFAULT '-1 days +02:00', p parts);
    CREATE FUNCTION sample() RETURNS parts RETURN
        ROW(make_date(2024, 2, 3), to_timestamp(1700000000), 1 / 3::float8, decode('005c27ff', 'hex'),
            ARRAY[NULL, 'NULL', 'a\b'])::parts;
    SELECT ha.repset_add_table('default', 'plain');
    SELECT ha.column_set_merge('plain', 'hits', 'delta');
    SELECT ha.repset_add_table('default', 'textual', row_filter => $$id > length('a\b') - 3$$)";

fn insert(id: u32) -> String {
    format!(
        "INSERT INTO plain VALUES ({id}, 'Müller', (SELECT string_agg(md5(g::text), 'ü') FROM generate_series(1, 400) g));
         INSERT INTO textual (id, t, p) VALUES ({id}, 'Müller', sample())"
    )
}

fn expect_rows(node: &Node, ids: &str) -> Result<()> {
    let intact = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM plain JOIN textual USING (id, t)
                   WHERE t = 'Müller' AND length(big) = 13199 AND p = sample()
                     AND s = make_interval(days => -1, hours => 2)";
    node.expect(intact, ids)
}

fn with_environment(plan: Plan, count: usize) -> Plan {
    (1..=count).fold(plan, |plan, number| {
        plan.node(number, |spec| spec.environment = awkward_values::environment())
    })
}

fn replication(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(with_environment(Plan::nodes(2), 2))?;
    let (one, two, database) = (cluster.node(1)?, cluster.node(2)?, cluster.database.as_str());
    cluster.on_all(|node| crate::harness::template::use_ready_database(node, database))?;
    awkward_values::set_all(one, &format!("ROLE postgres IN DATABASE {database}"))?;
    awkward_values::set_all(two, &format!("DATABASE {database}"))?;
    cluster.on_all(|node| cluster.create_node(node))?;
    let mut author = one.session()?;
    author
        .exec("SET standard_conforming_strings = on; SET intervalstyle = postgres; SET array_nulls = on")?;
    author.exec(SCHEMA)?;
    one.exec(&insert(1))?;

    // Structure and copy.
    let name = literal(&Cluster::subscription_name(one, two));
    let create = format!(
        "SELECT ha.sub_create({name}, {}, synchronize_structure => true, synchronize_data => true)",
        literal(&one.dsn())
    );
    let copied = format!("SELECT ha.sub_wait_for_sync({name}, '60 s')");
    two.exec(&create)?;
    two.expect(&copied, "t")?;
    expect_rows(two, "1")?;

    // Streams, in both directions.
    two.exec("SELECT ha.repset_add_tables('default', 'public.*')")?;
    cluster.subscribe(2, 1)?;
    one.exec(&insert(2))?;
    two.exec(&insert(3))?;
    cluster.sync_all()?;
    cluster.on_all(|node| expect_rows(node, "1 2 3"))?;

    // Conflicts: a counter, and an update of a deleted row whose large value has to be fetched.
    disable(&cluster, one, two)?;
    disable(&cluster, two, one)?;
    two.exec("UPDATE plain SET hits = hits + 2 WHERE id = 1")?;
    one.exec("UPDATE plain SET hits = hits + 3 WHERE id = 1")?;
    two.exec("DELETE FROM textual WHERE id = 2")?;
    one.exec("UPDATE textual SET t = t WHERE id = 2")?;
    enable(one, two)?;
    enable(two, one)?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT hits FROM plain WHERE id = 1", "5")?;
    let recorded = "SELECT remote_row ->> 't', remote_row #>> '{p,day}' FROM ha.conflicts
                     WHERE relation = 'textual'::regclass";
    two.expect(recorded, "Müller | 2024-02-03")?;

    // Quarantine and retry.
    two.exec("ALTER TABLE textual ADD CONSTRAINT small CHECK (id < 4)")?;
    one.exec(&insert(4))?;
    cluster.sync(1, 2)?;
    expect_rows(two, "1 2 3")?;
    two.exec("ALTER TABLE textual DROP CONSTRAINT small")?;
    two.expect("SELECT bool_and(ok) FROM ha.exception_retry()", "t")?;
    expect_rows(two, "1 2 3 4")?;

    for table in ["plain", "textual"] {
        two.exec(&format!("SELECT ha.sub_resync_table({name}, '{table}')"))?;
    }
    two.expect(&copied, "t")?;
    cluster.on_all(|node| expect_rows(node, "1 2 3 4"))?;
    // The name that synchronous_standby_names knows the subscription by.
    let named = format!("SELECT count(*) FROM pg_stat_replication WHERE application_name = {name}");
    one.expect(&named, "1")?;
    let differing = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND found LIKE '%merge rules%'";
    two.expect(differing, "0")?;

    two.exec(&format!("SELECT ha.sub_drop({name})"))?;
    wait::until("the provider's slot is gone", TIMEOUT, || {
        let slots = one.number("SELECT count(*) FROM pg_replication_slots WHERE plugin = 'pg_ha'")?;
        Ok(Probe::when(slots == 0, format!("{slots} slots")))
    })
}

fn failover(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, with_environment(group::plan(3), 3))?;
    let (first, database) = (cluster.node(1)?, cluster.database.as_str());
    first.exec("CREATE TABLE kept (id int PRIMARY KEY)")?;
    awkward_values::set_all(first, &format!("DATABASE {database}"))?;
    for node in cluster.nodes.iter().skip(1) {
        node.set_session_options(&first.session_options());
        group::join(&cluster, node)?;
    }
    group::wait_complete(&cluster)?;
    first.exec("INSERT INTO kept VALUES (1)")?;

    // It leaves WAL that no standby has, so that it must be rewound.
    group::kill_with_unreplicated_wal(&cluster, || Ok(()))?;
    group::other_primary(&cluster, first)?.exec("INSERT INTO kept VALUES (2)")?;
    first.launch()?;
    group::wait_complete(&cluster)?;
    wait::until("the old primary has both rows", TIMEOUT, || {
        let rows = first.number("SELECT count(*) FROM kept")?;
        Ok(Probe::when(rows == 2, format!("{rows} rows")))
    })
}

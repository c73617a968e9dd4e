//! Guards against joins and migrations that wait for a distant group once per table or step, and against shortcuts that
//! let a row cross DDL.

use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::proxy::{Link, Proxy};

use super::load::{SCHEMA, migrate_beside_writers};
use super::support::all_equal;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::TERMS;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_distant_pair",
        "a join or DDL needs round trips for each table or step",
        |stage| run(stage, 2),
    )
    .full_only(),
    Scenario::new(
        "ddl_distant_three",
        "the same, or a third group's rows cross DDL",
        |stage| run(stage, 3),
    )
    .full_only(),
];

const TABLES: &str = "CREATE ROLE app; CREATE SCHEMA AUTHORIZATION app; SET LOCAL ROLE app;
    DO $$ BEGIN FOR n IN 1..40 LOOP
        EXECUTE format('CREATE TABLE t%s (id serial PRIMARY KEY, v int); INSERT INTO t%1$s (v) VALUES (%1$s), (0)', n);
    END LOOP; END $$";

/// How many requests with each of these words a node gets during `work`.
fn requests<const N: usize>(
    node: &Node,
    words: [&str; N],
    work: impl FnOnce() -> Result<()>,
) -> Result<[usize; N]> {
    let position = node.log_position();
    work()?;
    let log = node.log_since(position)?;
    Ok(words.map(|word| {
        log.lines()
            .filter(|line| line.contains("statement: ") && line.contains(word))
            .count()
    }))
}

fn run(stage: &Stage, count: usize) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(count).with("log_statement", "all"))?;
    cluster.create_database()?;
    cluster.everywhere("CREATE EXTENSION IF NOT EXISTS pg_ha")?;
    let link = Link {
        latency: Duration::from_millis(10),
        bytes_per_second: u64::MAX,
    };
    let proxies: Vec<Proxy> = cluster
        .nodes
        .iter()
        .map(|node| Proxy::start(node.port, link))
        .collect::<Result<_>>()?;
    let dsn = |node: &Node| literal(&format!("{} port={}", node.dsn(), proxies[node.number - 1].port));
    let one = cluster.node(1)?;
    one.exec(&format!("{SCHEMA}; {TABLES}"))?;
    one.exec(&format!("SELECT ha.cluster_create('n1', {})", dsn(one)))?;
    for node in &cluster.nodes[1..] {
        // A table with tombstones leaves the pipeline.
        one.exec(&format!("DELETE FROM app.t{} WHERE v = 0", node.number))?;
        let [copies, comparisons] = requests(one, ["COPY ", "compare_rows"], || {
            node.exec(&format!(
                "SELECT ha.node_join({}, '{}', {}{TERMS})",
                dsn(one),
                node.name,
                dsn(node)
            ))?;
            node.expect("SELECT ha.wait_for_join('5 min')", "t")
        })?;
        ensure!(
            (1..15).contains(&copies) && comparisons == 1,
            "{copies} and {comparisons} requests for 42 tables"
        );
        ensure!(
            !node.log_since(0)?.contains("runs pg_dump here"),
            "the source has not dumped its schema"
        );
        node.expect(
            "SELECT state, count(*) FROM ha.comparisons WHERE relation::text !~ '^ha[.]' GROUP BY 1",
            "equal | 42",
        )?;
    }
    idle_migration(&cluster, count)?;
    migrate_beside_writers(&cluster, count)?;
    // A batch of small tables hides no difference.
    one.exec("SELECT ha.repset_remove_table('default', 'app.t7'); UPDATE app.t7 SET v = 8 WHERE v = 7")?;
    one.exec("SELECT ha.repset_add_table('default', 'app.t7')")?;
    one.expect(
        "SELECT DISTINCT relation, kind FROM ha.table_diff()",
        "app.t7 | differs",
    )
}

fn idle_migration(cluster: &Cluster, count: usize) -> Result<()> {
    let mut owner = cluster.node(1)?.session()?;
    owner.exec("SET ROLE app")?;
    // A slow machine makes a statement take the longer way, so the best one counts.
    let mut fewest = usize::MAX;
    for number in 1..=8 {
        let statement = format!("ALTER TABLE t{number} ADD c int DEFAULT 1");
        let [asked] = requests(cluster.node(2)?, ["ddl_request"], || owner.exec(&statement))?;
        fewest = fewest.min(asked);
    }
    ensure!(fewest == count + 1, "ADD COLUMN takes {fewest} round trips");
    owner.exec(
        "BEGIN; ALTER TABLE t9 DROP v; SAVEPOINT s; ALTER TABLE t10 DROP v; ROLLBACK TO s;
                ALTER TABLE t10 RENAME v TO w; CREATE INDEX ON t11 (v); COMMIT",
    )?;
    all_equal(cluster)
}

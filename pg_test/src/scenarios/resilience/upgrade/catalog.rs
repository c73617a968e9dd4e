//! The extension's scripts, without a cluster: each release's catalog updates to that of a new installation.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::conflicts::RULES;
use super::{CATALOG_VERSION, DB, PREVIOUS, RELEASES, lines, nothing_missing, sites};
use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::runner::scenario::Stage;

/// A local schema, and a table with a row filter and a column list.
const RESIDENCY: &str = "
    CREATE SCHEMA personal; SELECT ha.schema_set_residency('personal', 'local');
    CREATE TABLE personal.addresses (street text);
    CREATE TABLE people (id int PRIMARY KEY, card text); SELECT ha.table_set_consistency('people', 'eventual');
    SELECT ha.table_set_residency('people', 'shared', row_filter => 'id > 0', columns => '{id}')";

const SHOW_RULES: &str = "SELECT r::text FROM ha.conflict_resolvers r
    UNION ALL SELECT r::text FROM ha.column_merge_rules r
    UNION ALL SELECT r::text FROM ha.replication_set_tables r
    UNION ALL SELECT r::text FROM ha.rules_of('{}') r
    UNION ALL SELECT w::text FROM ha.write_sets w
    UNION ALL SELECT ha.write_set_of('numbered')
    UNION ALL SELECT ha.consistency()
    UNION ALL SELECT concat_ws(' ', relation, ha.residency_of(relation)) FROM ha.tables
    UNION ALL SELECT r::text FROM ha.residency_rules r
    UNION ALL SELECT s::text FROM ha.local_schemas s";

/// One of the views of catalog.sql.
fn describe(node: &Node, database: &str, view: &str) -> Result<BTreeSet<String>> {
    let views = include_str!("catalog.sql");
    let found = lines(node, database, &format!("{views} SELECT line FROM {view}"))?;
    ensure!(found.len() > 500, "{view} has only {} lines", found.len());
    Ok(found)
}

/// The extension in `DB` equals a new installation.
pub(super) fn equals_new_installation(node: &Node) -> Result<()> {
    node.on("postgres").exec("CREATE DATABASE fresh")?;
    node.on("fresh").exec("CREATE EXTENSION pg_ha")?;
    equals_fresh(node, DB)
}

fn equals_fresh(node: &Node, database: &str) -> Result<()> {
    let fresh = describe(node, "fresh", "definitions")?;
    let updated = describe(node, database, "definitions")?;
    nothing_missing("the updated extension", &fresh, &updated)?;
    nothing_missing("a new installation", &updated, &fresh)
}

/// A package made by cargo-pgrx has no install scripts of earlier versions.
pub(super) fn add_first_script(node: &Node) -> Result<()> {
    let script = include_str!("../../../../../sql/pg_ha--0.1.0.sql");
    node.install.add_extension_file("pg_ha--0.1.0.sql", script)
}

pub(super) fn updates(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1).private_copies(None))?;
    let node = cluster.node(1)?;
    add_first_script(node)?;
    cluster.create_database()?;
    node.exec(&format!("CREATE EXTENSION pg_ha VERSION '{PREVIOUS}'"))?;
    cluster.create_node(node)?;
    keeps_contract_and_rules(node)?;
    equals_new_installation(node)?;
    node.exec("SELECT ha.node_drop('n1'); DROP EXTENSION pg_ha")?;
    for release in RELEASES.into_iter().filter(|release| *release != PREVIOUS) {
        update_by_hand(node, release)?;
    }
    Ok(())
}

fn keeps_contract_and_rules(node: &Node) -> Result<()> {
    for statements in [
        RULES,
        "SELECT ha.set_schema_mode('automatic')",
        "CREATE TABLE numbered (id serial PRIMARY KEY); SELECT ha.replicate_large_objects()",
        "SELECT lo_from_bytea(0, 'kept')",
        "SELECT ha.table_set_consistency('numbered', 'strict', 'numbers')",
        RESIDENCY,
        "SELECT ha.table_set_consistency('contested', 'eventual'); SELECT ha.set_consistency('synchronous')",
    ] {
        node.exec(statements)?;
    }
    let show_rules = format!("{SHOW_RULES} UNION ALL {}", sites::LABELS);
    let mut contract = describe(node, DB, "contract")?;
    // The changelog gives its arguments other defaults.
    contract.retain(|line| !line.contains("ha.backup_configure "));
    let rules = lines(node, DB, &show_rules)?;
    node.exec("ALTER EXTENSION pg_ha UPDATE")?;
    node.expect(CATALOG_VERSION, env!("CARGO_PKG_VERSION"))?;
    nothing_missing("the SQL interface", &contract, &describe(node, DB, "contract")?)?;
    nothing_missing("the list of rules", &rules, &lines(node, DB, &show_rules)?)
}

/// Nothing updates the catalog of a database that is no node.
fn update_by_hand(node: &Node, release: &str) -> Result<()> {
    let name = format!("of_{}", release.replace('.', "_"));
    node.on("postgres").exec(&format!("CREATE DATABASE {name}"))?;
    let database = node.on(&name);
    database.exec(&format!("CREATE EXTENSION pg_ha VERSION '{release}'"))?;
    database
        .exec("CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO plain VALUES (1); DELETE FROM plain")?;
    database.expect(
        "SELECT found, hint ~ 'ALTER EXTENSION' FROM ha.doctor() WHERE NOT ok",
        &format!("that of {release} | t"),
    )?;
    if release == "0.4.0" {
        // The labels that this script has left for the end would never be written.
        database.rejects("ALTER EXTENSION pg_ha UPDATE TO '0.5.0'", &["0A000"], &[PREVIOUS])?;
    }
    // With this publication, the event triggers of 0.1.0 fail on every ALTER TABLE.
    database.exec("CREATE PUBLICATION cdc FOR ALL TABLES")?;
    database.exec("ALTER EXTENSION pg_ha UPDATE")?;
    equals_fresh(node, &name)
}

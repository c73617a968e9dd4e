//! Guards against objects and rows that a join cannot copy: joins a node to the database that PostgreSQL's regression
//! suite leaves behind, and compares it with that database and with a restored dump of it.

use std::path::Path;

use anyhow::{Result, ensure};
use testkit::command::run;

use super::source;
use crate::harness::cluster::Plan;
use crate::harness::contents::{self, Contents, differing};
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::runner::scenario::Stage;
use crate::scenarios::membership::support::{TERMS, declare_replica_triggers};
use crate::scenarios::oracle::pair::DATABASE;

const LINK: &str = "CREATE ROLE ha_link LOGIN REPLICATION BYPASSRLS IN ROLE ha_replication, pg_read_all_data";

pub(super) fn join(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3)
        .database(DATABASE)
        .with("fsync", "off")
        .with("ha.sequence_stride", "1");
    let cluster = stage.cluster(
        plan.with("max_prepared_transactions", "10")
            .with("max_locks_per_transaction", "256"),
    )?;
    let (source, joined, restored) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let scratch = stage.install.base.join(stage.name).join("scratch");
    stage.install.private_directory(&scratch)?;
    fill(source, &source::directory(stage.install.major)?, &scratch)?;
    source.exec(&format!("CREATE EXTENSION pg_ha; {LINK}"))?;
    let dsn = |node: &Node| literal(&format!("{} user=ha_link", node.dsn()));
    source.exec(&format!("SELECT ha.cluster_create('n1', {})", dsn(source)))?;
    declare_replica_triggers(source)?;

    joined
        .on("postgres")
        .exec(&format!("CREATE DATABASE {DATABASE} TEMPLATE template0"))?;
    joined.exec(&format!("CREATE EXTENSION pg_ha; {LINK}"))?;
    let tablespaces = "SELECT format('CREATE TABLESPACE %I LOCATION ''''', spcname) FROM pg_tablespace WHERE spcname !~ '^pg_'";
    for statement in source.rows(tablespaces)?.iter().flatten().flatten() {
        for node in [joined, restored] {
            let mut session = node.on("postgres").session()?;
            session.exec("SET allow_in_place_tablespaces = on")?;
            session.exec(statement)?;
        }
    }
    joined.exec(&format!(
        "SELECT ha.node_join({}, 'n2', {}{TERMS})",
        dsn(source),
        dsn(joined)
    ))?;
    restore(source, restored, &scratch)?;
    joined.expect("SELECT ha.wait_for_join('5 min')", "t")?;

    let [original, found, wanted] = [source, joined, restored].map(contents_of);
    let (original, found, wanted) = (original?, found?, wanted?);
    ensure!(
        original.len() > 2000,
        "the suite has left only {} objects",
        original.len()
    );
    // A restore changes the text of a few definitions. A join may do the same.
    let differences: Vec<String> = differing(&found, &original)
        .intersection(&differing(&found, &wanted))
        .map(|name| {
            format!(
                "{name}\njoined: {:?}\nrestored: {:?}",
                found.get(*name),
                wanted.get(*name)
            )
        })
        .collect();
    ensure_rows!(differences.is_empty(), "{}", differences.join("\n"));
    let reports = "SELECT object, difference FROM ha.schema_diff()
                   UNION ALL SELECT kind, message FROM ha.events WHERE severity <> 'info'";
    joined.expect(reports, "(no rows)")
}

/// Runs the suite in a database without the extension. Its verdict does not matter here.
pub(super) fn fill(node: &Node, suite: &Path, scratch: &Path) -> Result<()> {
    node.on("postgres")
        .exec(&format!("CREATE DATABASE {DATABASE} TEMPLATE template0"))?;
    let mut command = node.client(&source::driver(node.install.major, "regress/pg_regress"));
    command.args(["--use-existing", "--max-connections=2", "--dbname", DATABASE]);
    let paths = [
        ("--bindir", node.install.bin.as_path()),
        ("--inputdir", suite),
        ("--dlpath", suite),
        ("--outputdir", scratch),
        ("--schedule", &suite.join("parallel_schedule")),
    ];
    for (option, path) in paths {
        command.arg(option).arg(path);
    }
    command.output()?;
    Ok(())
}

fn restore(from: &Node, to: &Node, scratch: &Path) -> Result<()> {
    let (roles, database) = (scratch.join("roles.sql"), scratch.join("database.sql"));
    run(from
        .client("pg_dumpall")
        .args(["--roles-only", "--file"])
        .arg(&roles))?;
    run(from
        .client("pg_dump")
        .args(["--create", DATABASE, "--file"])
        .arg(&database))?;
    for file in [roles, database] {
        run(to.client("psql").args(["-X", "-d", "postgres", "-f"]).arg(file))?;
    }
    Ok(())
}

fn contents_of(node: &Node) -> Result<Contents> {
    let tables =
        "SELECT format('%I.%I', nspname, relname) FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
                   WHERE relkind IN ('r', 'm') AND nspname !~ '^(pg_.*|information_schema|ha)$'";
    let tables = node.rows(tables)?;
    let mut all = contents::definitions(node, DATABASE)?;
    all.extend(contents::checksums(node, tables.iter().flatten().flatten())?);
    all.extend(contents::large_objects(node)?);
    Ok(all)
}

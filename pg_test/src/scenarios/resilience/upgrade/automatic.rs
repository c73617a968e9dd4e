//! The upgrade of a cluster that uses what 0.2.0 added: replicated DDL, interleaved sequences, routers, backups,
//! tombstone batches and large objects.

use anyhow::{Context, Result, bail};

use super::procedure::upgrade_from;
use super::purge::Purge;
use super::{
    CATALOG_VERSION, DB, check_end, expect, finish, first_backup, pairs, run_job, starts_with, sync_all,
    with_routers_and_archive,
};
use crate::harness::contents::{self, Contents, differing};
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::harness::region::{self, Region, Writer};
use crate::runner::scenario::Stage;

const SCHEMA: &str = "
    CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app;
    SET ROLE app;
    CREATE TABLE numbered (id serial PRIMARY KEY, object oid);
    CREATE TABLE keyless AS SELECT n % 2 AS n FROM generate_series(1, 4) n";

const MAKE_STRICT: &str = "SELECT ha.table_set_consistency('numbered', 'strict')";

/// A group of three (n1 to n3) with backups, and two single nodes (n4, n5).
pub(super) fn upgrade(stage: &Stage, release: &str) -> Result<()> {
    let files = release_files(release)?;
    let regions = region::start_as(stage, &[3, 1, 1], |plan| {
        with_routers_and_archive(plan.private_copies(Some(files)))
    })?;
    let settings = starts_with(&regions, release)?;
    for (here, from) in pairs(&regions) {
        here.subscribe(from)?;
    }
    sync_all(&regions)?;
    let group = &regions[0];
    for statement in [
        "SELECT ha.set_schema_mode('automatic')",
        SCHEMA,
        "SELECT ha.replicate_large_objects()",
    ] {
        group.primary()?.exec(statement)?;
    }
    let backup = first_backup(group.primary()?)?;
    let purge = Purge::create(&regions, "purged")?;
    purge.delete(&regions)?;
    let writers = (1..)
        .zip(&regions)
        .map(|(share, region)| Writer::start(region, share))
        .collect::<Result<Vec<_>>>()?;

    let mut rounds = 0;
    let unsent =
        |primary: &Node| primary.exec("INSERT INTO keyless VALUES (7); SELECT lo_from_bytea(0, 'unsent')");
    upgrade_from(release, stage, &regions, &[DB], unsent, |step| {
        rounds += 1;
        let progress = writers.iter().try_for_each(|writer| writer.wait_for_more(10));
        progress
            .and_then(|()| all_migrate(&regions, rounds))
            .with_context(|| format!("after {step}"))
    })?;
    group.primary()?.exec(MAKE_STRICT)?;
    all_migrate(&regions, 0)?;
    rounds += 1;
    let acknowledged = finish(stage, writers)?;

    // No two groups have drawn the same id or OID.
    let drawn = "SELECT count(*), count(DISTINCT lo_get(object)) FROM numbered";
    expect(&regions, drawn, &format!("{0} | {0}", rounds * regions.len()))?;
    purge.retry(&regions)?;
    equal(&regions, |node| contents::definitions(node, DB))?;
    // This restores the old version's backup, and replays the WAL of both versions.
    run_job(group.primary()?, &format!("ha.backup_verify({backup})"))?;
    run_job(group.primary()?, "ha.backup_start()")?;
    check_end(&regions, &acknowledged, &settings)
}

/// Each region in turn changes the schema and writes a large object.
fn all_migrate(regions: &[Region], round: usize) -> Result<()> {
    sync_all(regions)?;
    let is_0_2 = regions[0].primary()?.text(CATALOG_VERSION)? == "0.2.0";
    for (index, region) in regions.iter().enumerate() {
        migrate(region.primary()?, &format!("t{round}_{index}"), is_0_2)?;
        for other in regions.iter().filter(|other| !std::ptr::eq(*other, region)) {
            other.sync(region)?;
        }
    }
    equal(regions, |node| {
        let mut tables = contents::change_marks(node)?;
        tables
            .retain(|name, _| !["public.written", "public.noted", "public.counted"].contains(&name.as_str()));
        let mut all = contents::checksums(node, tables.keys())?;
        all.extend(contents::large_objects(node)?);
        Ok(all)
    })
}

fn migrate(node: &Node, table: &str, is_0_2: bool) -> Result<()> {
    let mut session = node.session()?;
    if !is_0_2 {
        // This freezes a table that the clients of all regions are writing.
        session.exec("ALTER TABLE written ADD CHECK (id > 0)")?;
    }
    session.exec(&format!(
        "SET ROLE app;
         CREATE TABLE {table} (id serial PRIMARY KEY, n int);
         INSERT INTO {table} (n) VALUES (1), (2);
         CREATE TABLE {table}_copy AS SELECT n FROM {table};
         INSERT INTO numbered (object) VALUES (lo_from_bytea(0, '{table}'));
         SELECT lo_put(min(object), 20, '{table}') FROM numbered"
    ))?;
    for statement in [
        format!("ALTER TABLE {table} ALTER n TYPE bigint, ADD at timestamptz DEFAULT now()"),
        format!("ALTER TABLE {table} ADD chance float8 DEFAULT random()"),
        format!("CREATE MATERIALIZED VIEW {table}_sum AS SELECT sum(n) FROM {table}"),
        format!("CREATE INDEX CONCURRENTLY ON {table} (n)"),
        format!("GRANT SELECT ON {table} TO PUBLIC"),
    ] {
        session.exec(&statement)?;
    }
    if is_0_2 {
        return Ok(());
    }
    // The first needs the table in the set `default`, to which the update of the catalog has moved it.
    for statement in [
        "UPDATE keyless SET n = n + 1".to_owned(),
        format!("DELETE FROM {table}_copy WHERE n = 1"),
        format!("ALTER TABLE {table}_copy ADD id bigserial PRIMARY KEY"),
        format!("CREATE TABLE {table}_small (id smallserial); INSERT INTO {table}_small DEFAULT VALUES"),
    ] {
        session.exec(&statement)?;
    }
    Ok(())
}

/// Fails unless the primaries of all regions have the same contents.
fn equal(regions: &[Region], read: impl Fn(&Node) -> Result<Contents>) -> Result<()> {
    let first = regions[0].primary()?;
    let expected = read(first)?;
    for region in &regions[1..] {
        let node = region.primary()?;
        let found = read(node)?;
        if let Some(name) = differing(&expected, &found).first() {
            let (here, there) = (expected.get(*name), found.get(*name));
            bail!(
                "{name} is {here:?} on {}, and {there:?} on {}",
                first.name,
                node.name
            );
        }
    }
    Ok(())
}

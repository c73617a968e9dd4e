//! The upgrade of a cluster that uses what 0.4.0 added: the consistency synchronous, residency rules, and tombstones
//! with packed keys.

use anyhow::{Context, Result, ensure};

use super::procedure::upgrade_from;
use super::purge::Purge;
use super::{DB, check_end, expect, finish, pairs, starts_with, sync_all};
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::harness::region::{self, Region, Writer};
use crate::runner::scenario::Stage;
use crate::scenarios::consistency::history::History;
use crate::scenarios::residency::support::files_with;

/// Each kind of rule: a column list, a row filter, a local table and a local schema. A partial table cannot be strict,
/// nor can one with a merge column.
const SCHEMA: &str = "
    CREATE TABLE counter (id int PRIMARY KEY, n int); INSERT INTO counter VALUES (1, 0);
    CREATE TABLE accounts (id serial PRIMARY KEY, secret text);
    CREATE TABLE people (id serial, is_public boolean, secret text, PRIMARY KEY (id, is_public));
    CREATE TABLE notes (account int REFERENCES accounts ON DELETE CASCADE, secret text);
    CREATE SCHEMA personal; CREATE TABLE personal.addresses (secret text);
    SELECT ha.table_set_consistency(t, 'eventual') FROM unnest('{accounts,people,notes,counted}'::regclass[]) t;
    SELECT ha.table_set_residency('accounts', 'shared', columns => '{id}');
    SELECT ha.table_set_residency('people', 'shared', row_filter => 'is_public');
    SELECT ha.table_set_residency('notes', 'local');
    SELECT ha.schema_set_residency('personal', 'local')";

/// The accounts from -1 downwards have a note in each region. Each round erases one, so this is more than the rounds.
const ERASABLE: usize = 20;

const LEVEL: &str = "SELECT ha.consistency(), current_setting('ha.commit_groups')";

/// A group of three (n1 to n3) and two single nodes (n4, n5). All regions write to the same strict tables, and clients on
/// all servers check that a read under a lease misses no commit.
pub(super) fn upgrade(stage: &Stage, release: &str) -> Result<()> {
    let files = release_files(release)?;
    let regions = region::start_as(stage, &[3, 1, 1], |plan| {
        plan.private_copies(Some(files)).with("ha.router", "transaction")
    })?;
    let settings = starts_with(&regions, release)?;
    set_up(&regions)?;
    // The first purge waits for the end. Each other waits for the next step, so both versions read each other's.
    let (first, mut latest) = (purge(&regions, 0)?, None::<Purge>);
    let writers = (1..)
        .zip(&regions)
        .map(|(share, region)| Writer::start(region, share))
        .collect::<Result<Vec<_>>>()?;

    History::during(stage, &regions, |history| {
        let mut round = 0;
        let mut check = || {
            round += 1;
            writers.iter().try_for_each(|writer| writer.wait_for_more(10))?;
            expect(&regions, LEVEL, "synchronous | live")?;
            history.wait_for_all_regions()?;
            keep_private(&regions, round)?;
            let before = latest.replace(purge(&regions, round)?);
            before.map_or(Ok(()), |purge| purge.retry(&regions))
        };
        // Only the rules of the old catalog keep these values out of the stream.
        let unsent = |primary: &Node| {
            primary.exec(&format!(
                "UPDATE accounts SET secret = secret; UPDATE notes SET secret = secret;
                 INSERT INTO people (is_public, secret) VALUES (false, '{}');
                 DELETE FROM people WHERE id = lastval()",
                secret(&regions[0])?
            ))
        };
        upgrade_from(release, stage, &regions, &[DB], unsent, |step| {
            check().with_context(|| format!("after {step}"))
        })
    })?;
    let acknowledged = finish(stage, writers)?;

    for purge in latest.into_iter().chain([first]) {
        purge.retry(&regions)?;
    }
    secrets_stay(&regions)?;
    check_end(&regions, &acknowledged, &settings)
}

fn set_up(regions: &[Region]) -> Result<()> {
    for (here, from) in pairs(regions) {
        here.subscribe(from)?;
    }
    sync_all(regions)?;
    for statement in [
        "SELECT ha.set_schema_mode('automatic')",
        SCHEMA,
        &format!("INSERT INTO accounts SELECT -generate_series(1, {ERASABLE})"),
        "SELECT ha.set_consistency('synchronous')",
    ] {
        regions[0].primary()?.exec(statement)?;
    }
    sync_all(regions)?;
    for region in regions {
        let notes = format!("INSERT INTO notes SELECT id, '{}' FROM accounts", secret(region)?);
        region.primary()?.exec(&notes)?;
    }
    Ok(())
}

fn purge(regions: &[Region], round: usize) -> Result<Purge> {
    let purge = Purge::create(regions, &format!("purged{round}"))?;
    // A quarantined change of a strict table would cost the group its lease.
    let relax = format!("SELECT ha.table_set_consistency('{}', 'eventual')", purge.table);
    regions[0].primary()?.exec(&relax)?;
    purge.delete(regions)?;
    purge.has_packed_keys(regions)?;
    Ok(purge)
}

/// The value of all private data of a region.
fn secret(region: &Region) -> Result<String> {
    Ok(format!("secret-of-{}", region.first_member()?.name))
}

/// Each region writes under the old rules and under a new one, and adds a constraint that the others try on their
/// private rows. One erases an account. Each must then have all shared data, and only its own private data.
fn keep_private(regions: &[Region], round: usize) -> Result<()> {
    let table = |index: usize| format!("own{round}_{index}");
    for (index, region) in regions.iter().enumerate() {
        let (here, secret, table) = (region.primary()?, secret(region)?, table(index));
        here.exec(&format!(
            "CREATE TABLE {table} (secret text); SELECT ha.table_set_residency('{table}', 'local')"
        ))?;
        here.exec("ALTER TABLE notes ADD CHECK (secret <> '')")?;
        here.exec(&format!(
            "INSERT INTO accounts (secret) VALUES ('{secret}');
             INSERT INTO people (is_public, secret) VALUES (true, NULL), (false, '{secret}');
             INSERT INTO personal.addresses VALUES ('{secret}');
             INSERT INTO {table} VALUES ('{secret}')"
        ))?;
    }
    let erasing = regions[round % regions.len()].primary()?;
    erasing.exec(&format!("DELETE FROM accounts WHERE id = -{round}"))?;
    sync_all(regions)?;

    let (shared, left) = (round * regions.len(), ERASABLE - round);
    for (index, region) in regions.iter().enumerate() {
        let (here, secret) = (region.primary()?, secret(region)?);
        // A table's rows, and how many of them have a secret.
        let mut wanted = vec![
            ("accounts".to_owned(), left + shared, round),
            ("people".to_owned(), shared + round, round),
            ("notes".to_owned(), left, left),
            ("personal.addresses".to_owned(), round, round),
        ];
        wanted.extend((0..regions.len()).map(|writer| {
            let own = usize::from(writer == index);
            (table(writer), own, own)
        }));
        for (table, rows, secrets) in wanted {
            here.expect(
                &format!(
                    "SELECT count(*), count(secret), count(*) FILTER (WHERE secret = '{secret}') FROM {table}"
                ),
                &format!("{rows} | {secrets} | {secrets}"),
            )?;
        }
    }
    Ok(())
}

/// Each region's secret is in its own files, and in no table, WAL or log of another region.
fn secrets_stay(regions: &[Region]) -> Result<()> {
    for region in regions {
        let primary = region.primary()?;
        primary.exec("CHECKPOINT")?;
        let own = files_with(&primary.directory, &secret(region)?)?;
        ensure!(
            !own.is_empty(),
            "the search misses the own secret of {}",
            primary.name
        );
    }
    for (here, other) in pairs(regions) {
        let secret = secret(other)?;
        for node in here.nodes()? {
            let files = files_with(&node.directory, &secret)?;
            ensure_rows!(files.is_empty(), "{secret} is in {files}");
        }
    }
    Ok(())
}

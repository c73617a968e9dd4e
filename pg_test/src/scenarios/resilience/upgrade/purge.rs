//! A purge: a large delete in the first region, which has quarantined updates of two of the rows. Only the tombstones
//! keep a retry from restoring those rows, so a retry shows whether another version can read them.

use anyhow::{Result, ensure};

use super::{DB, expect, lines, sync_all};
use crate::harness::region::Region;

/// A transaction stores its first 64 tombstones singly, and the others in batches. Here is a key of each kind.
const UPDATED: [i32; 2] = [10, 700];

/// The table of a purge, in schema mode automatic.
pub(super) struct Purge {
    pub(super) table: String,
}

impl Purge {
    pub(super) fn create(regions: &[Region], table: &str) -> Result<Self> {
        regions[0].primary()?.exec(&format!(
            "CREATE TABLE {table} AS SELECT id, 0 AS amount FROM generate_series(1, 2000) id;
             ALTER TABLE {table} ADD PRIMARY KEY (id)"
        ))?;
        Ok(Self {
            table: table.to_owned(),
        })
    }

    /// Quarantines the updates, and then deletes all rows but one.
    pub(super) fn delete(&self, regions: &[Region]) -> Result<()> {
        let (here, there, table) = (regions[0].primary()?, regions[1].primary()?, &self.table);
        sync_all(regions)?;
        here.exec(&format!(
            "SET ha.replicate_ddl = off; ALTER TABLE {table} ADD CONSTRAINT small CHECK (amount < 100)"
        ))?;
        for id in UPDATED {
            there.exec(&format!("UPDATE {table} SET amount = 100 WHERE id = {id}"))?;
        }
        sync_all(regions)?;
        here.exec(&format!("DELETE FROM {table} WHERE id > 1"))?;
        sync_all(regions)?;
        self.has_entry(regions, "octet_length(keys) > 16")
    }

    /// The tombstones must have the formats of 0.4.0: batches of packed keys, which have seven zero bytes after their
    /// bucket, and single ones that are indexed by their transaction id.
    pub(super) fn has_packed_keys(&self, regions: &[Region]) -> Result<()> {
        self.has_entry(
            regions,
            "octet_length(keys) > 16 AND substr(keys, 2, 7) = decode('00000000000000', 'hex')",
        )?;
        self.has_entry(regions, "octet_length(keys) = 16 AND octet_length(key) = 8")
    }

    fn has_entry(&self, regions: &[Region], condition: &str) -> Result<()> {
        let entries = format!("ha.dead_row_entries WHERE relation = '{}'::regclass", self.table);
        expect(
            &regions[..1],
            &format!("SELECT count(*) > 0 FROM {entries} AND {condition}"),
            "t",
        )
    }

    /// Retries the updates. The rows must stay deleted.
    pub(super) fn retry(self, regions: &[Region]) -> Result<()> {
        let (here, table) = (regions[0].primary()?, &self.table);
        let pending = format!(
            "SELECT exception_id FROM ha.exceptions WHERE state = 'pending' AND relation = 'public.{table}'"
        );
        let pending = lines(here, DB, &pending)?;
        ensure!(
            pending.len() == UPDATED.len(),
            "{table} has the quarantined changes {pending:?}"
        );
        here.exec(&format!(
            "SET ha.replicate_ddl = off; ALTER TABLE {table} DROP CONSTRAINT small"
        ))?;
        for id in pending {
            here.expect(&format!("SELECT ok FROM ha.exception_retry({id})"), "t")?;
        }
        sync_all(regions)?;
        expect(regions, &format!("SELECT id FROM {table}"), "1")
    }
}

//! Finding the local state of a change's key: its row, a parked row, or tombstones.
#![allow(unsafe_code)]

use std::hash::Hasher;

use pg_ha_replication::protocol::codec::{OldKind, Tuple};
use pgrx::pg_sys;
use rustc_hash::FxHasher;

use super::applying::Applying;
use super::build_tuple::datum_of;
use super::lookup::{self, OpenIndex};
use super::row_key;
use super::target::{LookupKey, Target};
use super::tid_cache::RowSearch;
use super::{ApplyError, CommitInfo, ConflictResolver, LookupResult};
use crate::logical::conflict::commit_info;
use crate::logical::conflict::parked_rows::{self, RowIdentity};
use crate::logical::conflict::{commit_ts_cache, tombstones};
use crate::pg::stored_row::StoredRow;
use crate::shmem::tombstone_hints;

impl Applying<'_> {
    /// Finds the row with the key of `row`, optionally locks it, and stores it in `local_row`.
    pub(crate) fn find(
        &mut self,
        kind: OldKind,
        row: &Tuple<'_>,
        lock: bool,
    ) -> Result<LookupResult, ApplyError> {
        self.find_for((kind, row), lock, None)
    }

    /// Like [`Self::find`]. With a resolver, the row's version is only as exact as the decision requires.
    pub(super) fn find_for(
        &mut self,
        (kind, row): (OldKind, &Tuple<'_>),
        lock: bool,
        resolver: Option<&mut dyn ConflictResolver>,
    ) -> Result<LookupResult, ApplyError> {
        let target = self.target;
        self.parked = None;
        // A change of another row generation is always a conflict, and its report needs the exact version.
        let resolver = resolver.filter(|_| target.merges.is_empty() || self.tombstone_count() == 0);
        let version = |row| match resolver {
            Some(resolver) => commit_ts_cache::version_for(row, |commit| resolver.follows(commit)),
            None => commit_info::version_of(row),
        };
        // SAFETY: keys are decoded into the per-tuple memory, which outlives the search.
        unsafe {
            let found = match &target.key {
                LookupKey::Index {
                    oid,
                    columns,
                    scan_keys,
                } if !target.partitioned => {
                    let keys = core::slice::from_raw_parts_mut(*scan_keys, columns.len());
                    let Some(hash) = set_keys(target, columns, keys, (kind, row))? else {
                        return Ok(LookupResult::Missing);
                    };
                    self.table.search = RowSearch { hash, buffer: 0 };
                    let numbers = columns
                        .iter()
                        .map(|position| target.columns[*position].index as i16 + 1);
                    if !lock
                        && self.table.search.fetch_cached(self.relation, self.local_row)
                        && lookup::has_values(
                            self.local_row,
                            numbers.zip(keys.iter().map(|key| key.sk_argument)),
                        )
                    {
                        return Ok(LookupResult::Row(version(StoredRow::new(self.local_row))));
                    }
                    let table = &mut *self.table;
                    let index = match &mut table.index {
                        Some(index) => index,
                        none => {
                            let previous = pg_sys::MemoryContextSwitchTo((*table.estate).es_query_cxt);
                            let opened = OpenIndex::open(table.relation, *oid, *scan_keys, columns.len());
                            pg_sys::MemoryContextSwitchTo(previous);
                            none.insert(opened)
                        }
                    };
                    // The scan keeps what it allocates from row to row.
                    let previous = pg_sys::MemoryContextSwitchTo((*table.estate).es_query_cxt);
                    let found = lookup::by_index(table.relation, index, table.local_row, lock);
                    pg_sys::MemoryContextSwitchTo(previous);
                    table.search.buffer = index.buffer();
                    found
                }
                LookupKey::Full => {
                    self.fill(row, self.search_row, false)?;
                    let found = self.table.finder.find(
                        self.relation,
                        &target.search_plan,
                        self.search_row,
                        self.local_row,
                    );
                    // Identical rows are counted: the change applies whatever version this one has.
                    return Ok(if found {
                        LookupResult::Row(CommitInfo::CurrentTransaction)
                    } else {
                        LookupResult::Missing
                    });
                }
                _ => return Err(target.no_key()),
            };
            if found {
                return Ok(LookupResult::Row(version(StoredRow::new(self.local_row))));
            }
            if self.has_parked() {
                return self.find_parked((kind, row), lock);
            }
            Ok(LookupResult::Missing)
        }
    }

    /// Searches the parked rows for a key that is not in the table.
    fn find_parked(&mut self, row: (OldKind, &Tuple<'_>), lock: bool) -> Result<LookupResult, ApplyError> {
        let (relation, estate, local_row) = (self.relation, self.estate, self.local_row);
        let (Some((root, key)), Some(index)) =
            (row_key::name_as_owner(self.target, row)?, &mut self.table.index)
        else {
            return Ok(LookupResult::Missing);
        };
        let name = RowIdentity { root, key: &key };
        // SAFETY: the index and the slot are the open relation's. An index is open only with its scan keys set.
        unsafe {
            for moves in [false, true] {
                parked_rows::lock(root, moves);
                // The row may have just been unparked.
                let previous = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
                let found = lookup::by_index(relation, index, local_row, lock);
                pg_sys::MemoryContextSwitchTo(previous);
                if found {
                    return Ok(LookupResult::Row(commit_info::version_of(StoredRow::new(
                        local_row,
                    ))));
                }
                let Some(parked) = parked_rows::load(name, relation, local_row) else {
                    return Ok(LookupResult::Missing);
                };
                if moves {
                    parked_rows::mark_touched();
                    let commit = parked.commit;
                    self.parked = Some(parked);
                    return Ok(LookupResult::Row(commit));
                }
            }
        }
        Ok(LookupResult::Missing)
    }

    /// A counter that changes when a tombstone is recorded for the table; 0 while there is none.
    pub(crate) fn tombstone_count(&self) -> u64 {
        let target = self.target;
        self.root.map_or(0, |root| {
            let whole = tombstone_hints::tombstone_count(target.oid.to_u32());
            if root == target.oid {
                whole
            } else {
                whole.wrapping_add(tombstone_hints::tombstone_count(root.to_u32()))
            }
        })
    }

    /// Adds the key's tombstones to a lookup result.
    pub(super) fn with_tombstones(
        &self,
        found: LookupResult,
        search: (OldKind, &Tuple<'_>),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<LookupResult, ApplyError> {
        if found.exists() && self.target.merges.is_empty() {
            return Ok(found);
        }
        let missing = self.missing(search, resolver)?;
        Ok(match (found, missing) {
            (LookupResult::Row(row), LookupResult::Deleted(deleted)) => {
                LookupResult::Reinserted(row, deleted)
            }
            (LookupResult::Missing, missing) => missing,
            (found, _) => found,
        })
    }

    /// The state of a key without a row: deleted if it has a tombstone, otherwise missing.
    pub(super) fn missing(
        &self,
        search: (OldKind, &Tuple<'_>),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<LookupResult, ApplyError> {
        let target = self.target;
        let (Some(root), true) = (self.root, self.tombstone_count() != 0) else {
            return Ok(LookupResult::Missing);
        };
        let Some((_, key)) = row_key::name_as_owner(target, search)? else {
            return Ok(LookupResult::Missing);
        };
        // Another stream may be recording a tombstone, whose time is known only after its commit.
        let mut newest = |one, other| resolver.newest(one, other);
        let tombstone = tombstones::newest_after_wait(root, target.oid, &key, &mut newest);
        Ok(tombstone.map_or(LookupResult::Missing, LookupResult::Deleted))
    }
}

/// Sets the scan keys from these remote columns and returns their hash. None if a value is null, which never matches.
pub(super) fn set_keys(
    target: &Target,
    columns: &[usize],
    keys: &mut [pg_sys::ScanKeyData],
    (kind, row): (OldKind, &Tuple<'_>),
) -> Result<Option<u32>, ApplyError> {
    let mut hash = FxHasher::default();
    hash.write_u32(target.oid.to_u32());
    let mut left = columns.len();
    for (position, value) in row.columns().enumerate() {
        // A key row has the key columns alone.
        let position = match kind {
            OldKind::Full => position,
            OldKind::Key => target.key_columns.get(position).copied().unwrap_or(usize::MAX),
        };
        if let Some(key_idx) = columns.iter().position(|remote| *remote == position) {
            let Some(datum) = (datum_of(target, &target.columns[position], &value))? else {
                return Ok(None);
            };
            keys[key_idx].sk_argument = datum;
            hash.write(value.bytes().unwrap_or_default());
            left -= 1;
            if left == 0 {
                break;
            }
        }
    }
    Ok(Some(hash.finish() as u32))
}

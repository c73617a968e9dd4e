//! Merge columns: computes each column's value from the plan, according to its type.
//!
//! Integers are added without intermediate overflow; only a result outside the type's range is an error. Other types
//! use their own operators. See docs/guides/conflicts.md for the meaning of NULL.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::{ColumnAction, MergeRule, Plan, Side, WriteAction, nullable_sum};
use pg_ha_replication::protocol::codec::{Column as Value, Prior, Tuple};
use pgrx::{FromDatum, PgRelation, pg_sys};

use super::applying::Applying;
use super::build_tuple::datum_of;
use super::table::KeyChange;
use super::target::Target;
use super::{ApplyError, ConflictResolver};
use crate::logical::catalog::merge_columns::{self, MergeColumn};
use crate::logical::conflict::row_versions;
use crate::pg::stored_row::StoredRow;

/// A merge column that the provider sends.
pub(crate) struct MappedMergeColumn {
    /// Its index among the remote columns.
    col_idx: usize,
    /// Its index in the local row, from 0.
    index: usize,
    typmod: i32,
    column: MergeColumn,
    /// The provider sends the column's old values. If not, it has no delta rule for the column, which is then treated
    /// as an ordinary one.
    pub(super) counted: bool,
}

/// The merge columns of a table that the provider sends. In a transaction. `indexes`: the local index and type modifier
/// of each remote column.
pub(crate) fn map_columns(
    relation: &PgRelation,
    indexes: impl Iterator<Item = (usize, i32)> + Clone,
) -> Vec<MappedMergeColumn> {
    // SAFETY: the relation is open.
    let columns = unsafe { merge_columns::of(relation.as_ptr()) };
    columns
        .iter()
        .filter_map(|column| {
            let (col_idx, (index, typmod)) = indexes
                .clone()
                .enumerate()
                .find(|(_, (index, _))| *index as i16 + 1 == column.number)?;
            Some(MappedMergeColumn {
                col_idx,
                index,
                typmod,
                column: *column,
                counted: true,
            })
        })
        .collect()
}

impl MappedMergeColumn {
    /// Its index among the remote columns.
    pub(crate) fn col_idx(&self) -> usize {
        self.col_idx
    }

    fn out_of_range(&self, target: &Target) -> ApplyError {
        ApplyError::SumOutOfRange {
            table: target.name.clone(),
            column: target.columns[self.col_idx].name.clone(),
        }
    }
}

impl Applying<'_> {
    /// Builds the row that a plan writes, including merged values.
    pub(super) fn build_planned_row(
        &mut self,
        plan: &Plan,
        change: KeyChange<'_, '_, '_>,
        new: &Tuple<'_>,
        resolver: &dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let over = plan.write == WriteAction::Update;

        if over && plan.plain == Side::Local {
            self.keep_local();
        } else {
            self.build_row(new, over)?;
        }
        self.merge(plan, change, new, resolver)
    }

    /// Stores the merged values in the new row's slot.
    pub(super) fn merge(
        &mut self,
        plan: &Plan,
        change: KeyChange<'_, '_, '_>,
        new: &Tuple<'_>,
        resolver: &dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let target = self.target;
        self.null_columns.clear();
        if resolver.is_unparking() {
            let parked = self.parked.as_ref();
            self.null_columns = parked.map_or_else(Vec::new, |parked| parked.null_columns.clone());
            return Ok(());
        }
        if target.merges.is_empty() {
            return Ok(());
        }
        self.table.includes_local_counts = plan.merge_local;
        // Delta columns that are NULL in the newest version so far but hold a number.
        let recorded_null = if plan.plain == Side::Local && plan.write == WriteAction::Update {
            match &self.parked {
                Some(parked) => parked.null_columns.clone(),
                // SAFETY: a row that is not parked was read from the table.
                None => row_versions::recorded_nulls(unsafe { StoredRow::new(self.found_row()) }),
            }
        } else {
            Vec::new()
        };
        for merged in &target.merges {
            let pre_image = resolver.pre_image();
            // SAFETY: the slots have as many columns as the table; datums live as long as the per-tuple memory.
            unsafe {
                let recorded_null = recorded_null.contains(&merged.column.number);
                let value = self.merged(merged, plan, change, new, (pre_image.as_ref(), recorded_null))?;
                let slot = self.new_row;
                *(*slot).tts_isnull.add(merged.index) = value.is_none();
                *(*slot).tts_values.add(merged.index) = value.unwrap_or(pg_sys::Datum::from(0));
            }
        }
        Ok(())
    }

    fn merged(
        &mut self,
        merged: &MappedMergeColumn,
        plan: &Plan,
        change: KeyChange<'_, '_, '_>,
        new: &Tuple<'_>,
        (pre_image, recorded_null): (Option<&Prior<'_>>, bool),
    ) -> Result<Option<pg_sys::Datum>, ApplyError> {
        let target = self.target;
        let column = &target.columns[merged.col_idx];
        // SAFETY: values are of the column's type; if the plan reads the local row, that row is in its slot.
        unsafe {
            let here = plan.merge_local && plan.write == WriteAction::Update;
            let local = if here {
                self.local_value(merged.index)
            } else {
                None
            };
            let value = sent(new, merged.col_idx);
            // A value that was not sent is one that the writer left alone: it adds nothing.
            let unchanged = matches!(value, Value::Unchanged);
            let remote = datum_of(target, column, &value)?;
            let rule = match merged.column.rule {
                MergeRule::Delta if !merged.counted => MergeRule::LastUpdate,
                rule => rule,
            };
            match plan.column_action(change.kind, rule) {
                ColumnAction::Remote
                | ColumnAction::Greater
                | ColumnAction::Lesser
                | ColumnAction::Sum { .. }
                    if unchanged =>
                {
                    Ok(local)
                }
                ColumnAction::Remote => Ok(remote),
                ColumnAction::Local => Ok(local),
                ColumnAction::Greater => Ok(max_or_min(&merged.column, local, remote, true)),
                ColumnAction::Lesser => Ok(max_or_min(&merged.column, local, remote, false)),
                ColumnAction::Sum { minus_old, .. } => {
                    let old = match pre_image
                        .and_then(|pre_image| pre_image.old.as_ref())
                        .map(|old| sent(old, merged.col_idx))
                    {
                        _ if !minus_old => None,
                        None | Some(Value::Unchanged) => remote,
                        Some(old) => datum_of(target, column, &old)?,
                    };
                    if plan.plain == Side::Remote
                        && minus_old
                        && remote.is_some()
                        && same(&merged.column, local, old)
                    {
                        // The local value equals the writer's old value, so the remote value is the sum.
                        return Ok(remote);
                    }
                    let (sum, is_zero) =
                        sum(merged, local, remote, old).ok_or_else(|| merged.out_of_range(target))?;
                    let newest_is_null = match plan.plain {
                        Side::Remote => remote.is_none(),
                        Side::Local => local.is_none() || recorded_null,
                    };
                    if newest_is_null && !is_zero {
                        self.null_columns.push(merged.column.number);
                    }
                    Ok(nullable_sum(sum, is_zero, newest_is_null))
                }
            }
        }
    }

    /// For each delta column, by attribute number: the old value that gives a forwarded update the same delta as the
    /// new row has here. The update's new value is the row's, or NULL if its newest version has NULL. `replaces`: the
    /// new row replaces `local_row`.
    pub(super) fn old_counter_values(&mut self, replaces: bool) -> Vec<(u16, Option<Vec<u8>>)> {
        let target = self.target;
        let mut old_values = Vec::new();
        for merged in target
            .merges
            .iter()
            .filter(|merged| merged.column.rule == MergeRule::Delta)
        {
            // SAFETY: the slots' values are of the column's type.
            unsafe {
                let mut old = (replaces && self.includes_local_counts)
                    .then(|| self.local_value(merged.index))
                    .flatten();
                if self.null_columns.contains(&merged.column.number) {
                    let shown = *(*self.built_row()).tts_values.add(merged.index);
                    let Some((difference, _)) = sum(merged, old, None, Some(shown)) else {
                        let error = merged.out_of_range(target);
                        report!(ERRCODE_NUMERIC_VALUE_OUT_OF_RANGE, error.to_string())
                            .detail(error.detail().unwrap_or_default())
                            .hint(error.hint().unwrap_or_default())
                            .raise()
                    };
                    old = Some(difference);
                }
                old_values.push((
                    merged.column.number as u16,
                    old.map(|old| merged.column.raw(old).into_owned()),
                ));
            }
        }
        old_values
    }

    /// Builds the new row as a copy of the local row.
    fn keep_local(&mut self) {
        self.missing_column = None;
        // SAFETY: both slots have as many columns as the table.
        unsafe {
            let slot = self.new_row;
            pg_sys::ExecClearTuple(slot);
            pg_sys::slot_getallattrs(self.found_row());
            let count = (*(*slot).tts_tupleDescriptor).natts as usize;
            core::ptr::copy_nonoverlapping((*self.local_row).tts_values, (*slot).tts_values, count);
            core::ptr::copy_nonoverlapping((*self.local_row).tts_isnull, (*slot).tts_isnull, count);
            pg_sys::ExecStoreVirtualTuple(slot);
        }
    }

    fn local_value(&mut self, index: usize) -> Option<pg_sys::Datum> {
        let mut null = true;
        // SAFETY: the slot holds a row, and the index is that of one of its columns.
        let value = unsafe { pg_sys::slot_getattr(self.found_row(), index as i32 + 1, &mut null) };
        (!null).then_some(value)
    }
}

/// A column of a remote row.
fn sent<'a>(row: &Tuple<'a>, col_idx: usize) -> Value<'a> {
    row.columns().nth(col_idx).unwrap_or(Value::Unchanged)
}

/// # Safety
/// Both are values of the column.
unsafe fn same(column: &MergeColumn, one: Option<pg_sys::Datum>, other: Option<pg_sys::Datum>) -> bool {
    match (one, other) {
        (None, None) => true,
        // SAFETY: both datums have the column's type.
        (Some(one), Some(other)) => unsafe { column.raw(one) == column.raw(other) },
        _ => false,
    }
}

/// The greater or lesser; NULL is no value.
///
/// # Safety
/// Both are values of the column.
unsafe fn max_or_min(
    column: &MergeColumn,
    local: Option<pg_sys::Datum>,
    remote: Option<pg_sys::Datum>,
    greater: bool,
) -> Option<pg_sys::Datum> {
    match (local, remote) {
        (Some(local), Some(remote)) => {
            // SAFETY: both datums have the type that the column's comparison function takes.
            let order = unsafe { column.compare(local, remote) };
            Some(if order.is_lt() == greater { remote } else { local })
        }
        (local, remote) => local.or(remote),
    }
}

// Functions of the server, by their numbers in pg_proc, which all versions share.
const NUMERIC_ADD: u32 = 1724;
const NUMERIC_SUB: u32 = 1725;
const NUMERIC_EQ: u32 = 1718;
const NUMERIC_OF_LENGTH: u32 = 1703;
const NUMERIC_OF_INT4: u32 = 1740;
const INTERVAL_ADD: u32 = 1169;
const INTERVAL_SUB: u32 = 1170;

/// local + new - old, where NULL counts as 0, and whether that is 0. None: it leaves the type's range.
///
/// # Safety
/// Values are of the column's type; in a transaction.
unsafe fn sum(
    merged: &MappedMergeColumn,
    local: Option<pg_sys::Datum>,
    new: Option<pg_sys::Datum>,
    old: Option<pg_sys::Datum>,
) -> Option<(pg_sys::Datum, bool)> {
    let whole = |number: fn(pg_sys::Datum) -> i64| {
        let number = |value: Option<pg_sys::Datum>| i128::from(value.map_or(0, number));
        number(local) + number(new) - number(old)
    };
    // SAFETY: the caller's promise; functions are called with values of their types.
    unsafe {
        match merged.column.type_oid {
            pg_sys::INT2OID => {
                let sum = i16::try_from(whole(|value| i64::from(value.value() as i16))).ok()?;
                Some((pg_sys::Datum::from(sum), sum == 0))
            }
            pg_sys::INT4OID => {
                let sum = i32::try_from(whole(|value| i64::from(value.value() as i32))).ok()?;
                Some((pg_sys::Datum::from(sum), sum == 0))
            }
            // Money is a number of the smallest units.
            pg_sys::INT8OID | pg_sys::MONEYOID => {
                let sum = i64::try_from(whole(|value| value.value() as i64)).ok()?;
                Some((pg_sys::Datum::from(sum), sum == 0))
            }
            pg_sys::FLOAT4OID => {
                let number = |value: Option<pg_sys::Datum>| {
                    value.map_or(0.0, |value| f32::from_bits(value.value() as u32))
                };
                let (local, new, old) = (number(local), number(new), number(old));
                let sum = (f64::from(local) + f64::from(new) - f64::from(old)) as f32;
                let overflows = sum.is_infinite() && [local, new, old].iter().all(|part| part.is_finite());
                (!overflows).then(|| (pg_sys::Datum::from(sum.to_bits()), sum == 0.0))
            }
            pg_sys::FLOAT8OID => {
                let number = |value: Option<pg_sys::Datum>| {
                    value.map_or(0.0, |value| f64::from_bits(value.value() as u64))
                };
                let (local, new, old) = (number(local), number(new), number(old));
                let sum = local + new - old;
                let overflows = sum.is_infinite() && [local, new, old].iter().all(|part| part.is_finite());
                (!overflows).then(|| (pg_sys::Datum::from(sum.to_bits() as i64), sum == 0.0))
            }
            pg_sys::NUMERICOID => {
                let zero = call(NUMERIC_OF_INT4, &[pg_sys::Datum::from(0)]);
                let mut sum = call(NUMERIC_ADD, &[local.unwrap_or(zero), new.unwrap_or(zero)]);
                sum = call(NUMERIC_SUB, &[sum, old.unwrap_or(zero)]);
                if merged.typmod >= 0 {
                    sum = call(NUMERIC_OF_LENGTH, &[sum, pg_sys::Datum::from(merged.typmod)]);
                }
                let is_zero = bool::from_datum(call(NUMERIC_EQ, &[sum, zero]), false)?;
                Some((sum, is_zero))
            }
            _ => {
                let mut zero = pg_sys::Interval::default();
                let zero = pg_sys::Datum::from(&raw mut zero);
                let mut sum = call(INTERVAL_ADD, &[local.unwrap_or(zero), new.unwrap_or(zero)]);
                sum = call(INTERVAL_SUB, &[sum, old.unwrap_or(zero)]);
                let is_zero = merged.column.raw(sum).iter().all(|byte| *byte == 0);
                Some((sum, is_zero))
            }
        }
    }
}

/// # Safety
/// The function exists and takes these values.
unsafe fn call(function: u32, arguments: &[pg_sys::Datum]) -> pg_sys::Datum {
    let function = pg_sys::Oid::from_u32(function);
    // SAFETY: the function takes as many arguments as are given, of their types.
    unsafe {
        match arguments {
            [one] => pg_sys::OidFunctionCall1Coll(function, pg_sys::InvalidOid, *one),
            [one, other, ..] => pg_sys::OidFunctionCall2Coll(function, pg_sys::InvalidOid, *one, *other),
            [] => pg_sys::Datum::from(0),
        }
    }
}

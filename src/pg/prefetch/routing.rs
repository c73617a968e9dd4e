//! Partition routing that locks nothing and evaluates no expression. The executor's routing does both.

use pgrx::pg_sys;

use crate::pg::compat::partition::PartitionKey;

/// The attribute numbers of a table's partition key; 0 stands for an expression. None if this process has not loaded the
/// key yet: loading it could run the owner's functions.
///
/// # Safety
/// The relation is open and locked.
pub(crate) unsafe fn key_attributes(relation: pg_sys::Relation) -> Option<Vec<i16>> {
    // SAFETY: the key lives as long as the relation is open, and has as many attributes as it says.
    unsafe {
        let key = PartitionKey::loaded(relation)?;
        Some(core::slice::from_raw_parts(key.attributes, key.count as usize).to_vec())
    }
}

/// The partition for these values of the partition key, if there is one.
///
/// # Safety
/// The relation is open and locked, and a snapshot active. `values` has a value of the right type for each of its
/// [`key_attributes`].
pub(crate) unsafe fn partition_for(
    relation: pg_sys::Relation,
    values: &mut [pg_sys::Datum],
) -> Option<pg_sys::Oid> {
    // SAFETY: as get_partition_for_tuple() of the server; the descriptor lives as long as the relation is open.
    unsafe {
        let key = PartitionKey::loaded(relation)?;
        let partitions = pg_sys::RelationGetPartitionDesc(relation, true).as_ref()?;
        let info = partitions.boundinfo;
        let bounds = info.as_ref()?;
        let (functions, collations) = (key.functions, key.collations);
        let (count, mut equal) = (i32::from(key.count), false);
        let bound = match key.strategy() {
            b'h' => {
                let mut nulls = vec![false; values.len()];
                let (values, nulls) = (values.as_mut_ptr(), nulls.as_mut_ptr());
                let hash = pg_sys::compute_partition_hash_value(count, functions, collations, values, nulls);
                hash.checked_rem(bounds.nindexes as u64)? as i32
            }
            b'l' => {
                let found =
                    pg_sys::partition_list_bsearch(functions, collations, info, values[0], &mut equal);
                if equal { found } else { -1 }
            }
            _ => {
                let values = values.as_mut_ptr();
                pg_sys::partition_range_datum_bsearch(functions, collations, info, count, values, &mut equal)
                    + 1
            }
        };
        let number = if (0..bounds.nindexes).contains(&bound) {
            *bounds.indexes.add(bound as usize)
        } else {
            -1
        };
        let number = if number < 0 { bounds.default_index } else { number };
        (0..partitions.nparts)
            .contains(&number)
            .then(|| *partitions.oids.add(number as usize))
    }
}

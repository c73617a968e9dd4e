//! Block ranges of a table copy: how a large table is split, and how many workers read it.

/// The blocks of one range: 8 MB with the usual block size. Small ranges balance the workers' load, and keep the rows
/// near their order on the provider.
const RANGE_BLOCKS: u32 = 1024;

/// A smaller table is copied before its workers have paid for their start.
pub const MIN_TABLE_BYTES: i64 = 32 << 20;

/// Background workers and walsenders that a copy leaves free, so that a stream or a standby can still start.
const SPARE_SLOTS: usize = 2;

/// The default never exceeds this: one process inserts all rows, and more workers would only wait for it.
const MAX_DEFAULT_WORKERS: usize = 4;

/// The most workers for one table. `setting` is None for the default, which depends on the number of cores.
#[must_use]
pub fn worker_limit(setting: Option<usize>, cores: usize) -> usize {
    match setting {
        Some(limit) => limit,
        // The inserting process and the server's other work need cores too.
        None if cores < 4 => 0,
        None => (cores / 2).min(MAX_DEFAULT_WORKERS),
    }
}

/// One copy's share of `free` background workers or walsenders, while `copies` are running.
#[must_use]
pub fn share_of(free: usize, copies: usize) -> usize {
    free.saturating_sub(SPARE_SLOTS) / copies.max(1)
}

/// The number of ranges of a table with this many blocks; at least one.
#[must_use]
pub fn count(blocks: u32) -> u32 {
    blocks.div_ceil(RANGE_BLOCKS).max(1)
}

/// The SQL condition for the rows of a range, counted from 0; None past the last one. The last range has no end.
#[must_use]
pub fn condition(blocks: u32, range: u32) -> Option<String> {
    let (first, end) = bounds(blocks, range)?;
    Some(match end {
        Some(end) => format!("ctid >= '({first},0)' AND ctid < '({end},0)'"),
        None => format!("ctid >= '({first},0)'"),
    })
}

fn bounds(blocks: u32, range: u32) -> Option<(u32, Option<u32>)> {
    let last = count(blocks) - 1;
    (range <= last).then(|| {
        (
            range * RANGE_BLOCKS,
            (range < last).then(|| (range + 1) * RANGE_BLOCKS),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_every_block_once() {
        for blocks in [0, 1, 1023, 1024, 1025, 4096, 100_000, u32::MAX] {
            let mut next = Some(0);
            for range in 0..count(blocks) {
                let (first, end) = bounds(blocks, range).unwrap();
                assert_eq!(Some(first), next, "{blocks} blocks, range {range}");
                next = end;
            }
            assert_eq!(next, None, "the last range of {blocks} blocks has an end");
            assert_eq!(condition(blocks, count(blocks)), None);
        }
    }

    #[test]
    fn conditions_name_the_bounds() {
        assert_eq!(
            condition(1025, 0).unwrap(),
            "ctid >= '(0,0)' AND ctid < '(1024,0)'"
        );
        assert_eq!(condition(1025, 1).unwrap(), "ctid >= '(1024,0)'");
    }

    #[test]
    fn the_default_needs_cores() {
        assert_eq!(
            [1, 3, 4, 6, 64].map(|cores| worker_limit(None, cores)),
            [0, 0, 2, 3, 4]
        );
        assert_eq!(worker_limit(Some(8), 2), 8);
        assert_eq!(worker_limit(Some(0), 64), 0);
    }

    #[test]
    fn copies_together_leave_slots_free() {
        assert_eq!([0, 2, 3, 10].map(|free| share_of(free, 1)), [0, 0, 1, 8]);
        assert_eq!(share_of(9, 2), 3);
    }
}

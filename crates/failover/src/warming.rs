//! Warming: a standby that could be promoted reads ahead what the primary has in memory, so that it does not begin with a
//! cold cache. This is the list of those pages, and the limits of the reading.

use std::ops::Range;
use std::time::Duration;

/// The most pages of one request to the kernel, which reads only the start of a long one.
const REQUEST_PAGES: u32 = 16;
/// A standby makes at most this many requests in a second, and reads at most this many pages. Replay needs the disk too.
const REQUESTS_PER_SECOND: u32 = 2000;
const PAGES_PER_SECOND: u32 = 8192;

/// The runs of consecutive numbers among these, which ascend.
pub fn runs(blocks: impl IntoIterator<Item = u32>) -> Vec<Range<u32>> {
    let mut runs: Vec<Range<u32>> = Vec::new();
    for block in blocks {
        match runs.last_mut() {
            Some(last) if last.end >= block => last.end = block.saturating_add(1),
            _ => runs.push(block..block.saturating_add(1)),
        }
    }
    runs
}

/// Ascending runs as bytes: the distance to each start and each end, seven bits at a time.
pub fn encode(runs: &[Range<u32>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut last = 0;
    for bound in runs.iter().flat_map(|run| [run.start, run.end]) {
        let mut distance = bound - std::mem::replace(&mut last, bound);
        while distance >= 128 {
            bytes.push(distance as u8 | 128);
            distance >>= 7;
        }
        bytes.push(distance as u8);
    }
    bytes
}

/// The reverse of [`encode`]. It ends where the bytes are malformed, or go beyond `limit`.
pub fn decode(bytes: &[u8], limit: u32) -> Vec<Range<u32>> {
    let bounds = bytes
        .split_inclusive(|byte| *byte < 128)
        .scan(0_u32, |last, digits| {
            let add = |number: u32, digit: &u8| number.checked_mul(128)?.checked_add(u32::from(digit & 127));
            *last = last.checked_add(digits.iter().rev().try_fold(0, add)?)?;
            Some(*last).filter(|bound| *bound <= limit)
        });
    let bounds = Vec::from_iter(bounds);
    Vec::from_iter(bounds.as_chunks().0.iter().map(|[start, end]| *start..*end))
}

/// The requests that read the `wanted` pages of a file. `cached` says for each of its pages whether the kernel has it.
pub fn requests(wanted: &[Range<u32>], cached: &[bool]) -> Vec<Range<u32>> {
    let pages = wanted.iter().cloned().flatten();
    let absent = runs(pages.filter(|page| cached.get(*page as usize) == Some(&false)));
    let split = |run: Range<u32>| {
        let end = run.end;
        run.step_by(REQUEST_PAGES as usize)
            .map(move |start| start..end.min(start + REQUEST_PAGES))
    };
    absent.into_iter().flat_map(split).collect()
}

/// The time that a request of so many pages uses up.
pub fn cost(pages: u32) -> Duration {
    let second = Duration::from_secs(1);
    (second / REQUESTS_PER_SECOND).max(second * pages / PAGES_PER_SECOND)
}

/// The bytes that a standby may have read ahead, if it may use `memory` and its server's shared memory takes `shared`. A
/// fifth of the rest is left for its processes and the WAL.
pub fn room(memory: u64, shared: u64) -> u64 {
    memory.saturating_sub(shared) / 5 * 4
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn only_absent_pages_are_read_in_short_requests() {
        let mut cached = vec![false; 45];
        cached[3] = true;
        assert_eq!(
            requests(&[1..5, 10..50], &cached),
            [1..3, 4..5, 10..26, 26..42, 42..45]
        );
        assert_eq!(requests(&[0..9, 20..30], &[true; 30]), []);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_list_comes_back(blocks in prop::collection::btree_set(0..131_072_u32, 0..300)) {
            let list = decode(&encode(&runs(blocks.iter().copied())), 131_072);
            prop_assert!(list.into_iter().flatten().eq(blocks));
        }

        #[test]
        fn any_bytes_give_runs_within_the_limit(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
            prop_assert!(decode(&bytes, 1000).iter().all(|run| run.start <= run.end && run.end <= 1000));
        }
    }
}

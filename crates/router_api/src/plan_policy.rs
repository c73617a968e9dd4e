//! When a router's backend keeps the plan of an unnamed statement, and for how long.

/// A statement is examined once it has been seen this often.
const SIGHTINGS: u8 = 2;
/// So many plans for given values must then have the same shape as the one for any values.
pub const TRIALS: u32 = 3;
/// A plan, or the decision against one, lasts for this many uses.
pub const MAX_USES: u32 = 1000;
/// A plan that is dropped before this many uses has cost more than it has saved. Its statement rests for the second number.
const FEW_USES: u32 = 5;
const SHORT_REST: u32 = 100;
/// Above this estimated cost, planning is a small part of a statement.
pub const MAX_COST: f64 = 2000.0;
/// The limits of one backend: the statements that it follows, and the memory of their plans.
pub const MAX_STATEMENTS: usize = 512;
/// See [`MAX_STATEMENTS`].
pub const MAX_BYTES: usize = 4 << 20;

/// The estimates for two values of an even column differ from the average by at most this factor.
const EVEN_FACTOR: f64 = 3.0;

/// How often statements have been seen, in a table of fixed size. Two that share a place make each other count anew.
#[derive(Debug)]
pub struct Sightings([(u16, u8); 4096]);

impl Sightings {
    /// No statement has been seen.
    pub const NONE: Sightings = Sightings([(0, 0); 4096]);

    /// Counts the statement with this digest, and returns whether it has been seen often enough.
    pub fn note(&mut self, digest: u64) -> bool {
        let tag = (digest >> 48) as u16;
        let place = &mut self.0[(digest >> 32) as usize % self.0.len()];
        *place = (
            tag,
            if place.0 == tag {
                place.1.saturating_add(1)
            } else {
                1
            },
        );
        place.1 >= SIGHTINGS
    }
}

/// For how many uses a statement is planned as usual, after its plan was dropped.
pub fn rest_after(uses: u32) -> u32 {
    if uses < FEW_USES { SHORT_REST } else { 0 }
}

/// Whether a table that had `planned` pages has changed enough for another plan to be better.
pub fn has_resized(planned: u32, present: u32) -> bool {
    let planned = u64::from(planned);
    let present = u64::from(present);
    present * 4 > planned * 5 || present * 2 < planned
}

/// What `ANALYZE` knows of a column.
#[derive(Debug, Clone, Copy)]
pub struct ColumnStatistics<'a> {
    /// The number of different values.
    pub distinct: f64,
    /// The part of the rows that is null.
    pub null_part: f64,
    /// The part of the rows that has each of the most common values.
    pub common: &'a [f32],
    /// The rows of its sample.
    pub sampled: f64,
}

impl ColumnStatistics<'_> {
    /// Whether the planner expects about as many rows for each value, also for one that the column does not have.
    pub fn is_even(&self) -> bool {
        if self.distinct < 1.0 {
            return false;
        }
        let average = (1.0 - self.null_part) / self.distinct;
        let common = self.common.iter().map(|part| f64::from(*part));
        let rest = 1.0 - self.null_part - common.clone().sum::<f64>();
        let other = rest / (self.distinct - self.common.len() as f64).max(1.0);
        let most = average * EVEN_FACTOR.max(self.factor_by_chance(average));
        common
            .chain([other])
            .all(|part| (average / EVEN_FACTOR..=most).contains(&part))
    }

    /// How far above the average the sample may have some value of a column whose values are all equally common. This is
    /// Bernstein's bound. In a sample that misses most values, chance and skew look the same, so the factor is then 1.
    fn factor_by_chance(&self, average: f64) -> f64 {
        let (expected, logarithm) = (average * self.sampled, self.distinct.ln());
        if expected < 1.0 {
            return 1.0;
        }
        1.0 + ((2.0 * expected * logarithm).sqrt() + logarithm / 3.0) / expected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_even(distinct: f64, common: &[f32]) -> bool {
        let null_part = 0.0;
        ColumnStatistics {
            distinct,
            null_part,
            common,
            sampled: 30_000.0,
        }
        .is_even()
    }

    #[test]
    fn a_column_is_even_if_no_value_stands_out() {
        assert!(is_even(1e6, &[]) && is_even(1000.0, &[0.002, 0.0015]));
        assert!(!is_even(1000.0, &[0.5]) && !is_even(0.0, &[]));
        // For a fifth value the planner would expect no row, and take an index.
        assert!(!is_even(4.0, &[0.25; 4]));
    }

    #[test]
    fn a_value_may_be_common_in_the_sample_by_chance() {
        let seen = |times: f32| [times / 30_000.0];
        assert!(is_even(20_000.0, &seen(5.0)) && !is_even(20_000.0, &seen(15.0)));
        assert!(!is_even(2e7, &seen(5.0)) && !is_even(100.0, &seen(1000.0)));
    }

    #[test]
    fn a_small_table_is_resized_by_one_page() {
        assert!(has_resized(0, 1) && has_resized(1, 2) && has_resized(100, 49));
        assert!(!has_resized(0, 0) && !has_resized(100, 120) && !has_resized(100, 50));
    }

    #[test]
    fn statements_that_never_repeat_are_never_examined() {
        let mut sightings = Sightings::NONE;
        assert!((1..50_000_u64).all(|number| !sightings.note(number << 48 | number << 32)));
        assert!(!sightings.note(u64::MAX) && sightings.note(u64::MAX));
    }
}

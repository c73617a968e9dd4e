//! A ratio of pg_ha's figure to a peer's, with the range that its rounds allow.

use super::report::median;

/// The chance that the true median lies below the range, and also that it lies above.
const TAIL: f64 = 0.05;
/// A range that is no wider tells a ratio of 1.1 from 1.0.
const NARROW: f64 = 1.1;
/// The fewest rounds whose lowest and highest ratio leave no more than [`TAIL`] on each side.
const ROUNDS_FOR_NARROW: usize = 5;
/// A range that lies this far from 1 needs no more rounds, however wide it is.
const FAR: f64 = 1.25;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Ratio {
    pub(super) median: f64,
    pub(super) low: f64,
    pub(super) high: f64,
    rounds: usize,
}

impl Ratio {
    /// Divides round by round, so that a slow minute of the machine affects both sides. A peer that ran once is the
    /// divisor of every round. None if the peer has no figure, or one of zero.
    pub(super) fn of(ours: &[f64], theirs: &[f64]) -> Option<Self> {
        if theirs.iter().any(|value| *value <= 0.0) {
            return None;
        }
        let pairs = ours.iter().zip(theirs.iter().cycle());
        let mut ratios: Vec<f64> = pairs.map(|(ours, theirs)| ours / theirs).collect();
        ratios.sort_by(f64::total_cmp);
        let outside = outside(ratios.len());
        Some(Self {
            median: median(ratios.iter().copied()),
            low: *ratios.get(outside)?,
            high: *ratios.iter().nth_back(outside)?,
            rounds: ratios.len(),
        })
    }

    /// More rounds would not change what the ratio says.
    pub(super) fn is_settled(self) -> bool {
        let is_narrow = self.rounds >= ROUNDS_FOR_NARROW && self.high <= self.low * NARROW;
        is_narrow || self.low >= FAR || self.high <= 1.0 / FAR
    }

    /// Such as `1.25 (1.21–1.30)`.
    pub(super) fn text(self) -> String {
        let [median, low, high] = [self.median, self.low, self.high].map(|value| format!("{value:.2}"));
        if low == high {
            median
        } else {
            format!("{median} ({low}–{high})")
        }
    }
}

/// How many of the sorted rounds lie outside the confidence interval of their median, at each end. This is the sign
/// test, which assumes no distribution.
fn outside(rounds: usize) -> usize {
    let mut exactly = 0.5_f64.powf(rounds as f64);
    let mut at_most = exactly;
    let mut count = 0;
    while count < rounds / 2 {
        exactly *= (rounds - count) as f64 / (count + 1) as f64;
        at_most += exactly;
        if at_most > TAIL {
            break;
        }
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    fn against_one(ours: &[f64]) -> Ratio {
        Ratio::of(ours, &[1.0]).unwrap()
    }

    #[test]
    fn the_interval_is_that_of_the_sign_test() {
        assert_eq!(
            [1, 3, 7, 8, 11, 13, 16, 30].map(outside),
            [0, 0, 0, 1, 2, 3, 4, 10]
        );
    }

    #[test]
    fn each_round_is_divided_by_its_own_peer() {
        let ratio = Ratio::of(&[12.0, 130.0, 1.1], &[10.0, 100.0, 1.0]).unwrap();
        assert_eq!(ratio.text(), "1.20 (1.10–1.30)");
    }

    #[test]
    fn one_outlier_of_eight_is_outside_the_range() {
        let ratio = against_one(&[1.0, 1.01, 1.02, 1.03, 1.03, 1.04, 1.05, 3.0]);
        assert_eq!(ratio.text(), "1.03 (1.01–1.05)");
    }

    #[test]
    fn a_peer_without_a_figure_gives_no_ratio() {
        assert_eq!(Ratio::of(&[1.0], &[]), None);
        assert_eq!(Ratio::of(&[0.0], &[0.0]), None);
    }

    #[test]
    fn a_ratio_is_settled_when_its_range_is_narrow_or_far_from_one() {
        assert!(against_one(&[1.0, 1.02, 1.04, 1.06, 1.08]).is_settled());
        assert!(!against_one(&[1.0, 1.02, 1.04]).is_settled());
        assert!(!against_one(&[1.0, 1.02, 1.04, 1.06, 1.2]).is_settled());
        assert!(against_one(&[1.3, 2.0, 5.0]).is_settled());
        assert!(against_one(&[0.1, 0.5, 0.7]).is_settled());
    }
}

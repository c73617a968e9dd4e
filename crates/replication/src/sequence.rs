//! Sequence replication: when a provider announces a sequence's value, and how subscribers apply it.
//!
//! Individual values are not in the change stream. The provider announces a value that is a buffer ahead of its own,
//! and announces again before the buffer is used up. A subscriber sets its sequence to at least that value. When the
//! subscriber takes over, its sequence therefore returns values that the provider has not returned, unless the provider
//! used half a buffer or more since its last check.

/// A sequence's increment and bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SequenceParams {
    /// Never 0; negative where it counts downwards.
    pub increment: i64,
    /// Its smallest value.
    pub min: i64,
    /// Its greatest value.
    pub max: i64,
}

/// A value announced to subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announcement {
    /// Subscribers may use the values beyond it.
    pub value: i64,
    /// How many values it was ahead.
    pub buffer: i64,
}

/// The most values that a buffer grows to where a sequence is used quickly.
pub const MAX_BUFFER: i64 = 1_000_000;

/// Provider and subscriber count in different directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the local sequence counts in the opposite direction")]
pub struct DirectionMismatch;

impl SequenceParams {
    fn is_ascending(self) -> bool {
        self.increment > 0
    }

    /// The value so many values after `last`, within the bounds.
    fn ahead(self, last: i64, values: i64) -> i64 {
        last.saturating_add(self.increment.saturating_mul(values))
            .clamp(self.min, self.max)
    }

    /// How many values there are from `last` to `to`; negative where that lies behind.
    fn values_between(self, last: i64, to: i64) -> i128 {
        (i128::from(to) - i128::from(last)) / i128::from(self.increment)
    }

    /// Whether `a` comes after `b`, or is `b`.
    fn reaches(self, a: i64, b: i64) -> bool {
        if self.is_ascending() { a >= b } else { a <= b }
    }
}

/// The value to announce, if any. With `now` a used sequence is always announced; otherwise only if the buffer needs
/// it.
///
/// `last`: the value returned last, if any. `received`: the value that another node set this sequence to; nothing is
/// announced until the sequence has advanced from there. `buffer`: the smallest buffer, at least 1.
pub fn next_announcement(
    params: SequenceParams,
    last: Option<i64>,
    announced: Option<Announcement>,
    received: Option<i64>,
    buffer: i64,
    now: bool,
) -> Option<Announcement> {
    let last = last?;
    let fresh = |buffer: i64| Announcement {
        value: params.ahead(last, buffer),
        buffer,
    };
    let known = match announced {
        None => return (now || received != Some(last)).then(|| fresh(buffer)),
        Some(known) => Announcement {
            buffer: known.buffer.max(buffer),
            ..known
        },
    };
    if now {
        return Some(fresh(known.buffer));
    }
    if received == Some(last) {
        return None;
    }
    let left = params.values_between(last, known.value);
    let went_back = left > i128::from(known.buffer);
    let next = if went_back {
        fresh(buffer)
    } else if left <= 0 {
        // The buffer was used up before this check, so make the next one larger.
        fresh(known.buffer.saturating_mul(2).min(MAX_BUFFER.max(buffer)))
    } else if left < i128::from(known.buffer / 2).max(1) {
        fresh(known.buffer)
    } else {
        return None;
    };
    // At its bound a sequence has nothing more to announce.
    (next.value != known.value).then_some(next)
}

/// The value to which a subscriber sets its sequence for an announced `value`, within its own bounds. None if the
/// sequence has already reached it.
///
/// # Errors
/// The local sequence counts in the opposite direction, so none of its values would be safe.
pub fn value_to_set(
    params: SequenceParams,
    last: Option<i64>,
    ascending: bool,
    value: i64,
) -> Result<Option<i64>, DirectionMismatch> {
    if params.is_ascending() != ascending {
        return Err(DirectionMismatch);
    }
    let value = value.clamp(params.min, params.max);
    Ok(match last {
        Some(last) if params.reaches(last, value) => None,
        _ => Some(value),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: SequenceParams = SequenceParams {
        increment: 1,
        min: 1,
        max: i64::MAX,
    };
    const DOWN: SequenceParams = SequenceParams {
        increment: -5,
        min: i64::MIN,
        max: -1,
    };

    fn announced(value: i64, buffer: i64) -> Option<Announcement> {
        Some(Announcement { value, buffer })
    }

    #[test]
    fn an_unused_sequence_is_not_announced() {
        assert_eq!(next_announcement(UP, None, None, None, 1000, true), None);
        assert_eq!(
            next_announcement(UP, None, announced(1001, 1000), None, 1000, false),
            None
        );
    }

    #[test]
    fn a_used_sequence_is_announced_with_a_buffer() {
        assert_eq!(
            next_announcement(UP, Some(1), None, None, 1000, false),
            announced(1001, 1000)
        );
        assert_eq!(
            next_announcement(DOWN, Some(-1), None, None, 100, false),
            announced(-501, 100)
        );
    }

    #[test]
    fn announced_again_when_half_of_the_buffer_is_used() {
        let known = announced(1001, 1000);
        assert_eq!(next_announcement(UP, Some(501), known, None, 1000, false), None);
        assert_eq!(
            next_announcement(UP, Some(502), known, None, 1000, false),
            announced(1502, 1000)
        );
        let known = announced(-501, 100);
        assert_eq!(next_announcement(DOWN, Some(-251), known, None, 100, false), None);
        assert_eq!(
            next_announcement(DOWN, Some(-256), known, None, 100, false),
            announced(-756, 100)
        );
    }

    #[test]
    fn a_buffer_that_was_used_up_grows_to_its_limit() {
        assert_eq!(
            next_announcement(UP, Some(5000), announced(1001, 1000), None, 1000, false),
            announced(7000, 2000)
        );
        let grown = next_announcement(
            UP,
            Some(9_000_000),
            announced(8_000_000, 900_000),
            None,
            1000,
            false,
        );
        assert_eq!(grown, announced(10_000_000, MAX_BUFFER));
    }

    #[test]
    fn a_restarted_sequence_is_announced_again() {
        assert_eq!(
            next_announcement(UP, Some(1), announced(9001, 1000), None, 1000, false),
            announced(1001, 1000)
        );
    }

    #[test]
    fn announced_at_once_on_request() {
        assert_eq!(
            next_announcement(UP, Some(2), announced(1001, 1000), None, 1000, true),
            announced(1002, 1000)
        );
        assert_eq!(
            next_announcement(UP, Some(7), None, Some(7), 1000, true),
            announced(1007, 1000)
        );
    }

    #[test]
    fn nodes_do_not_drive_each_other_on() {
        assert_eq!(
            next_announcement(UP, Some(1001), None, Some(1001), 1000, false),
            None
        );
        assert_eq!(
            next_announcement(UP, Some(1001), announced(5, 1000), Some(1001), 1000, false),
            None
        );
        assert!(next_announcement(UP, Some(1002), None, Some(1001), 1000, false).is_some());
    }

    #[test]
    fn announcements_stop_at_the_bound() {
        let small = SequenceParams {
            increment: 1,
            min: 1,
            max: 32_767,
        };
        assert_eq!(
            next_announcement(small, Some(32_000), None, None, 1000, false),
            announced(32_767, 1000)
        );
        let known = announced(32_767, 1000);
        assert_eq!(
            next_announcement(small, Some(32_700), known, None, 1000, false),
            None
        );
        assert_eq!(
            next_announcement(small, Some(32_767), known, None, 1000, false),
            None
        );
        let far = SequenceParams {
            increment: i64::MAX,
            ..UP
        };
        assert_eq!(
            next_announcement(far, Some(5), None, None, 1000, false),
            announced(i64::MAX, 1000)
        );
    }

    #[test]
    fn subscribers_only_go_forward_and_within_their_bounds() {
        assert_eq!(value_to_set(UP, None, true, 1001), Ok(Some(1001)));
        assert_eq!(value_to_set(UP, Some(7), true, 1001), Ok(Some(1001)));
        assert_eq!(value_to_set(UP, Some(1001), true, 1001), Ok(None));
        assert_eq!(value_to_set(UP, Some(5000), true, 1001), Ok(None));
        assert_eq!(value_to_set(DOWN, Some(-2), false, -501), Ok(Some(-501)));
        assert_eq!(value_to_set(DOWN, Some(-900), false, -501), Ok(None));
        let small = SequenceParams { max: 100, ..UP };
        assert_eq!(value_to_set(small, Some(7), true, 1001), Ok(Some(100)));
        assert_eq!(value_to_set(UP, Some(7), false, -501), Err(DirectionMismatch));
    }
}

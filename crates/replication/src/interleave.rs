//! Interleaved sequences: the arithmetic that gives each group its own values, and the assignment of slots to groups.
//!
//! The group in `slot` draws `base + step * (slot + stride * k)`. The server's own `nextval` does that once the
//! sequence's increment is `step * stride` and its position is one of those values.

use serde::{Deserialize, Serialize};

/// A sequence is not converted once this much of its range is used, and a converted one is reported from here on.
pub const CROWDED_PERCENT: i128 = 75;

/// The stride of a cluster that interleaves nothing. Its groups share the one slot, and take turns at inserting.
pub const NO_STRIDE: i32 = 1;

/// The values that all groups together draw from a sequence: `base + step * n`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Series {
    /// The increment that the application asked for. Never 0.
    pub step: i64,
    /// The first value of the series beyond zero.
    pub base: i64,
}

impl Series {
    /// The series of a sequence with this definition. An increment equal to the stride is what a dump of an interleaved
    /// sequence has, and is not multiplied again.
    pub fn of(increment: i64, start: i64, stride: i32) -> Series {
        let step = if increment.unsigned_abs() == u64::from(stride.unsigned_abs()) {
            increment.signum()
        } else {
            increment
        };
        Series::with_step(step, start)
    }

    /// The series with this step that passes through `start`.
    pub fn with_step(step: i64, start: i64) -> Series {
        let wide = i128::from(step.signum());
        let base = wide * ((wide * i128::from(start) - 1).rem_euclid(i128::from(step).abs().max(1)) + 1);
        Series {
            step,
            base: i64::try_from(base).unwrap_or(step),
        }
    }
}

/// The comment of an interleaved sequence whose step is not 1 or -1. A dump has only the multiplied increment, which could
/// as well be an application's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepComment {
    /// The increment that the application asked for.
    pub step: i64,
    /// What it was multiplied by.
    pub stride: i32,
}

impl StepComment {
    /// None for any other comment.
    pub fn parse(comment: &str) -> Option<StepComment> {
        let numbers = comment
            .strip_prefix("pg_ha: INCREMENT BY ")?
            .strip_suffix(" groups")?;
        let (step, stride) = numbers.split_once(", interleaved for ")?;
        Some(StepComment {
            step: step.parse().ok()?,
            stride: stride.parse().ok()?,
        })
    }

    /// The step, if this comment is about a sequence with this increment.
    pub fn step_of(self, increment: i64) -> Option<i64> {
        (self.stride > 0 && self.step.checked_mul(self.stride.into()) == Some(increment)).then_some(self.step)
    }
}

impl std::fmt::Display for StepComment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "pg_ha: INCREMENT BY {}, interleaved for {} groups",
            self.step, self.stride
        )
    }
}

/// A sequence's state, as `setval` takes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// `last_value`.
    pub value: i64,
    /// Whether `value` is used already.
    pub is_called: bool,
}

impl Position {
    /// The position after `value` was drawn.
    pub fn after(value: i64) -> Position {
        Position {
            value,
            is_called: true,
        }
    }

    /// This position for a sequence with new bounds. Beyond the end it is exhausted, and before the beginning unused.
    #[must_use]
    pub fn within(self, min: i64, max: i64, increment: i64) -> Position {
        let value = self.value.max(min).min(max);
        match value.cmp(&self.value) {
            std::cmp::Ordering::Equal => self,
            moved => Position {
                value,
                is_called: moved == 0.cmp(&increment),
            },
        }
    }

    /// The one of the two that a sequence with this increment reaches later.
    #[must_use]
    pub fn furthest(self, other: Position, increment: i64) -> Position {
        let key = |at: &Position| {
            (
                i128::from(at.value) * i128::from(increment.signum()),
                at.is_called,
            )
        };
        std::cmp::max_by_key(self, other, key)
    }
}

/// The values that one group draws from a sequence: those that leave `offset` when divided by `increment`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// The increment of the server's sequence.
    pub increment: i64,
    /// One of the values.
    pub offset: i64,
}

impl Share {
    /// None if the increment does not fit into a bigint.
    pub fn new(series: Series, slot: i32, stride: i32) -> Option<Share> {
        Some(Share {
            increment: series.step.checked_mul(stride.into()).filter(|by| *by != 0)?,
            offset: series.step.checked_mul(slot.into())?.checked_add(series.base)?,
        })
    }

    /// How far it is from `value` to the next value of the share, in the sequence's direction.
    fn gap(self, value: i64) -> i128 {
        let sign = i128::from(self.increment.signum());
        let distance = sign * (i128::from(self.offset) - i128::from(value));
        sign * distance.rem_euclid(i128::from(self.increment).abs())
    }

    /// Whether the group may draw this value.
    pub fn contains(self, value: i64) -> bool {
        self.gap(value) == 0
    }

    /// The first position of the share at or beyond `at`. Without one up to `end`, the sequence is exhausted there.
    pub fn round(self, at: Position, end: i64) -> Position {
        let within = |value: &i64| {
            if self.increment > 0 {
                *value <= end
            } else {
                *value >= end
            }
        };
        match i64::try_from(i128::from(at.value) + self.gap(at.value))
            .ok()
            .filter(within)
        {
            Some(value) => Position { value, ..at },
            None => Position::after(end),
        }
    }

    /// The last value that must be drawn to get from `from` to `to`, if that takes between one and `limit` calls.
    pub fn last_draw(self, from: Position, to: Position, limit: i64) -> Option<i64> {
        let increment = i128::from(self.increment);
        let drawn = |at: Position| i128::from(at.value) - if at.is_called { 0 } else { increment };
        let calls = (drawn(to) - drawn(from)) / increment;
        let possible = self.contains(from.value) && self.contains(to.value);
        i64::try_from(drawn(to))
            .ok()
            .filter(|_| possible && (1..=i128::from(limit)).contains(&calls))
    }
}

/// The last key that another group may have drawn from a sequence that is at `from` here, and counts towards `end`.
///
/// Applications give special rows ids far ahead, such as 2147483647. Passing one would use the sequence up. So this stops
/// halfway to the end, and before the first of the known `placeholders` that is still ahead.
pub fn last_plausible(from: i64, end: i64, placeholders: &[i64]) -> i64 {
    let halfway = from.midpoint(end);
    let ahead = placeholders
        .iter()
        .filter(|key| key.cmp(&&from) == end.cmp(&from));
    match end.cmp(&from) {
        std::cmp::Ordering::Greater => ahead.map(|key| key - 1).fold(halfway, i64::min),
        std::cmp::Ordering::Less => ahead.map(|key| key + 1).fold(halfway, i64::max),
        std::cmp::Ordering::Equal => from,
    }
}

/// What is left of a sequence's range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// Rounded down.
    pub percent_used: i128,
    /// Values that each group can still draw.
    pub per_group: i128,
}

impl Room {
    /// For a sequence at `value` that runs from `begin` to `end` by `increment`.
    pub fn of(begin: i64, end: i64, value: i64, increment: i64) -> Room {
        let (begin, end, value) = (i128::from(begin), i128::from(end), i128::from(value));
        Room {
            percent_used: (100 * (value - begin)).checked_div(end - begin).unwrap_or(100),
            per_group: (end - value).checked_div(increment.into()).unwrap_or(0).max(0),
        }
    }

    /// Whether too little is left to divide it.
    pub fn is_crowded(self) -> bool {
        self.percent_used >= CROWDED_PERCENT || self.per_group == 0
    }
}

/// A slot that a group has, or had before it left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// From 0 to `stride - 1`.
    pub slot: i32,
    /// The number of slots in the cluster.
    pub stride: i32,
    /// The uid of the node that created the group.
    pub group_uid: String,
}

impl Slot {
    /// Whether the group that this node created draws in it.
    pub fn is_for(&self, group_uid: &str) -> bool {
        self.stride == NO_STRIDE || self.group_uid == group_uid
    }
}

/// A group that needs a slot.
#[derive(Debug, Clone, Copy)]
pub struct Claim<'a> {
    /// The uid of the node that created the group.
    pub group_uid: &'a str,
    /// The slots that this group has on record.
    pub known: &'a [Slot],
    /// Without a slot, it takes the first unused one from here on.
    pub preferred: i32,
}

/// The error that there are more groups than slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("sequences are interleaved for at most {stride} groups")]
pub struct NoFreeSlot {
    /// The number of slots.
    pub stride: i32,
}

/// Gives each group a slot, and returns all slots that were ever used. A group keeps its own slot unless an earlier
/// claim has the same one or another stride. The slot of a group that has left is reused last.
///
/// # Errors
/// More groups than the stride, which is that of the first group with a slot, or else `default_stride`.
pub fn assign_slots(claims: &[Claim<'_>], default_stride: i32) -> Result<Vec<Slot>, NoFreeSlot> {
    let own = |claim: &Claim<'_>| {
        claim
            .known
            .iter()
            .find(|slot| slot.is_for(claim.group_uid))
            .cloned()
    };
    let stride = claims
        .iter()
        .find_map(own)
        .map_or(default_stride, |slot| slot.stride);
    if stride == NO_STRIDE {
        let first = claims.first().map(|claim| Slot {
            slot: 0,
            stride,
            group_uid: claim.group_uid.to_owned(),
        });
        return Ok(claims.iter().find_map(own).or(first).into_iter().collect());
    }
    let has = |slots: &[Slot], number: i32| slots.iter().any(|slot| slot.slot == number);
    let (mut slots, mut waiting) = (Vec::new(), Vec::new());
    for claim in claims {
        match own(claim) {
            Some(slot) if slot.stride == stride && !has(&slots, slot.slot) => slots.push(slot),
            _ => waiting.push(claim),
        }
    }
    let is_member = |slot: &Slot| claims.iter().any(|claim| claim.group_uid == slot.group_uid);
    let known = claims.iter().flat_map(|claim| claim.known);
    let former: Vec<Slot> = known
        .filter(|slot| slot.stride == stride && !is_member(slot))
        .cloned()
        .collect();
    for claim in waiting {
        let free = (0..stride)
            .map(|distance| (claim.preferred + distance).rem_euclid(stride))
            .filter(|number| !has(&slots, *number));
        let slot = free
            .min_by_key(|number| has(&former, *number))
            .ok_or(NoFreeSlot { stride })?;
        slots.push(Slot {
            slot,
            stride,
            group_uid: claim.group_uid.to_owned(),
        });
    }
    for slot in former {
        if slots
            .iter()
            .all(|other| other.slot != slot.slot && other.group_uid != slot.group_uid)
        {
            slots.push(slot);
        }
    }
    slots.sort_by_key(|slot| slot.slot);
    Ok(slots)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(increment: i64, start: i64, slot: i32) -> Share {
        Share::new(Series::of(increment, start, 16), slot, 16).unwrap()
    }

    fn before(value: i64) -> Position {
        Position {
            value,
            is_called: false,
        }
    }

    #[test]
    fn placeholders_are_not_plausible() {
        assert_eq!(last_plausible(1, i32::MAX.into(), &[]), 1 << 30);
        assert_eq!(last_plausible(100, i64::MAX, &[5, 100, 9999, i64::MAX]), 9998);
        assert_eq!(
            last_plausible(-100, i64::MIN, &[i64::MIN, -9999, -5, i64::MAX]),
            -9998
        );
        assert_eq!(last_plausible(7, 7, &[7]), 7);
    }

    #[test]
    fn each_value_of_the_original_sequence_belongs_to_one_group() {
        for (increment, start) in [(1, 1), (1, 1000), (50, 1), (10, 10), (2, -7), (-1, -1), (-5, 12)] {
            for value in (0..100).map(|n| start + n * increment) {
                let owners = (0..16).filter(|slot| share(increment, start, *slot).contains(value));
                assert_eq!(owners.count(), 1, "{value} of {increment} from {start}");
            }
        }
    }

    #[test]
    fn a_dumped_increment_is_not_multiplied_again() {
        assert_eq!(share(16, 1, 3), share(1, 1, 3));
        assert_eq!(share(-16, -1, 3), share(-1, -1, 3));
        assert_eq!(share(50, 1, 3).increment, 800);
        assert_eq!(Share::new(Series::of(i64::MIN, 1, 16), 0, 16), None);
    }

    #[test]
    fn a_comment_gives_the_step_of_its_own_increment_only() {
        let comment = StepComment::parse("pg_ha: INCREMENT BY -50, interleaved for 16 groups").unwrap();
        assert_eq!(StepComment::parse(&comment.to_string()), Some(comment));
        assert_eq!(
            [-800, 800, -50].map(|by| comment.step_of(by)),
            [Some(-50), None, None]
        );
        assert_eq!(StepComment { step: 5, stride: -2 }.step_of(-10), None);
        assert_eq!(
            StepComment::parse("pg_ha: INCREMENT BY many, interleaved for 16 groups"),
            None
        );
    }

    #[test]
    fn rounding_goes_forward_and_stops_at_the_end() {
        let up = share(1, 1, 2);
        assert_eq!(up.round(Position::after(100), 1000), Position::after(115));
        assert_eq!(up.round(before(115), 1000), before(115));
        assert_eq!(up.round(before(996), 1000), Position::after(1000));
        assert_eq!(up.round(before(i64::MAX), i64::MAX), Position::after(i64::MAX));
        assert_eq!(share(-1, -1, 2).round(before(-4), i64::MIN), before(-19));
    }

    #[test]
    fn new_bounds_exhaust_or_restart_a_position_outside_them() {
        assert_eq!(Position::after(50).within(1, 40, 16), Position::after(40));
        assert_eq!(before(50).within(1, 40, 16), Position::after(40));
        assert_eq!(Position::after(2).within(10, 40, 16), before(10));
        assert_eq!(before(20).within(10, 40, 16), before(20));
        assert_eq!(before(-50).within(-40, -10, -16), Position::after(-40));
        assert_eq!(Position::after(-2).within(-40, -10, -16), before(-10));
    }

    #[test]
    fn a_short_distance_is_drawn() {
        let up = share(1, 1, 2);
        assert_eq!(up.last_draw(before(3), Position::after(3), 10), Some(3));
        assert_eq!(up.last_draw(before(3), before(35), 10), Some(19));
        assert_eq!(up.last_draw(before(3), Position::after(163), 10), None);
        assert_eq!(up.last_draw(before(4), Position::after(19), 10), None);
    }

    #[test]
    fn room_is_counted_per_group() {
        let int4 = |value| Room::of(1, i32::MAX.into(), value, 16);
        assert_eq!(int4(1).per_group, 134_217_727);
        assert!(!int4(1_500_000_000).is_crowded());
        assert!(int4(1_700_000_000).is_crowded());
        assert!(Room::of(1, 10, 1, 16).is_crowded());
        assert!(!Room::of(-1, i64::MIN, -5, -16).is_crowded());
    }

    fn assign(groups: &[(&str, &[Slot])], stride: i32) -> Result<Vec<Slot>, NoFreeSlot> {
        let claims = groups.iter().map(|(group_uid, known)| Claim {
            group_uid,
            known,
            preferred: 0,
        });
        assign_slots(&claims.collect::<Vec<_>>(), stride)
    }

    fn owners(slots: &[Slot]) -> String {
        slots.iter().map(|slot| slot.group_uid.as_str()).collect()
    }

    #[test]
    fn the_slot_of_a_parted_group_is_reused_last() {
        let two = assign(&[("a", &[]), ("b", &[])], 3).unwrap();
        let three = assign(&[("b", &two), ("c", &[])], 16).unwrap();
        assert_eq!(owners(&three), "abc");
        let full = assign(&[("b", &three), ("c", &three), ("d", &[])], 16).unwrap();
        assert_eq!(owners(&full), "dbc");
        let more = assign(&[("b", &full), ("c", &full), ("d", &full), ("e", &[])], 16);
        assert_eq!(more, Err(NoFreeSlot { stride: 3 }));
    }

    #[test]
    fn without_a_stride_all_groups_share_one_slot() {
        let two = assign(&[("a", &[]), ("b", &[])], NO_STRIDE).unwrap();
        assert!(two.len() == 1 && two[0].is_for("b"));
        assert_eq!(assign(&[("b", &two), ("c", &[])], 16), Ok(two));
    }

    #[test]
    fn groups_that_chose_the_same_slot_alone_are_separated() {
        let (a, b) = (
            assign(&[("a", &[])], 4).unwrap(),
            assign(&[("b", &[])], 4).unwrap(),
        );
        assert_eq!(owners(&assign(&[("a", &a), ("b", &b)], 4).unwrap()), "ab");
    }
}

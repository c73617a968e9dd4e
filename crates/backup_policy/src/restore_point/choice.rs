//! The choice of a restore point from one group's WAL.
//!
//! The WAL is read in *stretches*, each from the end of a backup to the end of the next, and the newest first. The
//! choice depends on the labels alone, and not on where a group's backups lie, so all groups choose alike.

use std::collections::BTreeMap;

use pg_ha_model::Millis;

use super::parse_label;
use crate::scan::Record;

/// `ha.restore_point_create()` writes the user's name right after the label. A name that comes later than this is from
/// `pg_create_restore_point()`, which marks one group only.
const NAME_DELAY: Millis = Millis(5_000);

/// The point that the user asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    Last,
    /// The last one up to this time, in microseconds.
    Time(i64),
    /// The one whose label has this time, in milliseconds.
    Label(i64),
    /// The last one that the user has given this name.
    Name(String),
}

impl Wanted {
    /// For a label or a user's name.
    #[must_use]
    pub fn named(name: &str) -> Wanted {
        parse_label(name).map_or_else(|| Wanted::Name(name.to_owned()), Wanted::Label)
    }
}

/// A label's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point {
    pub lsn: u64,
    /// The time in the label.
    pub millis: i64,
}

/// Why no point was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoPoint {
    /// No point precedes the wanted one. An earlier stretch may have it.
    TooEarly { first: Option<Point> },
    /// The WAL passes or ends without the label.
    Absent { before: Point },
    /// The point may be in or behind a segment that the archive lacks.
    Gap { segment: String, before: Option<Point> },
    /// No record has the name. An earlier stretch may have it.
    UnknownName,
    /// The name marks this group only. Without `before`, an earlier stretch may have its label.
    Unlabeled { before: Option<Point> },
}

#[derive(Debug)]
enum Entry {
    /// With the time of the record, by the group's own clock.
    Label {
        millis: i64,
        written: i64,
    },
    /// The wanted name.
    Name {
        written: i64,
    },
    Gap(String),
}

/// Collects what the stretches have.
#[derive(Debug)]
pub struct Choice {
    wanted: Wanted,
    entries: BTreeMap<u64, Entry>,
}

/// The time of the label that a record has, in milliseconds.
#[must_use]
pub fn label_of(record: &Record) -> Option<i64> {
    match record {
        Record::RestorePoint { name, .. } => parse_label(str::from_utf8(name).ok()?),
        _ => None,
    }
}

impl Choice {
    #[must_use]
    pub fn new(wanted: Wanted) -> Choice {
        Choice {
            wanted,
            entries: BTreeMap::new(),
        }
    }

    /// Takes the next record of a stretch. False: the rest of the stretch does not matter.
    pub fn read(&mut self, lsn: u64, record: &Record) -> bool {
        let Record::RestorePoint { name, time: written } = record else {
            return true;
        };
        let written = *written;
        let Some(millis) = label_of(record) else {
            if matches!(&self.wanted, Wanted::Name(wanted) if wanted.as_bytes() == name) {
                self.entries.insert(lsn, Entry::Name { written });
            }
            return true;
        };
        self.entries.insert(lsn, Entry::Label { millis, written });
        match self.wanted {
            Wanted::Time(time) => millis * 1000 <= time,
            Wanted::Label(wanted) => millis < wanted,
            Wanted::Last | Wanted::Name(_) => true,
        }
    }

    /// Ends a stretch at a segment that is missing although the archive goes on. `lsn` is the first unread position.
    pub fn gap(&mut self, lsn: u64, segment: String) {
        self.entries.insert(lsn, Entry::Gap(segment));
    }

    /// The points that were read, oldest first.
    pub fn points(&self) -> impl DoubleEndedIterator<Item = Point> {
        self.entries.iter().filter_map(|(&lsn, entry)| match *entry {
            Entry::Label { millis, .. } => Some(Point { lsn, millis }),
            _ => None,
        })
    }

    /// Whether no earlier stretch can change the [`Choice::result`].
    #[must_use]
    pub fn is_final(&self) -> bool {
        !matches!(
            self.result(),
            Err(NoPoint::TooEarly { .. }
                | NoPoint::UnknownName
                | NoPoint::Gap { before: None, .. }
                | NoPoint::Unlabeled { before: None })
        )
    }

    /// The choice from the stretches that were read.
    pub fn result(&self) -> Result<Point, NoPoint> {
        let limit = match self.wanted {
            Wanted::Last => i64::MAX,
            Wanted::Time(time) => time.div_euclid(1000),
            Wanted::Label(millis) => millis,
            Wanted::Name(_) => return self.named(),
        };
        let before = self.points().rfind(|point| point.millis <= limit);
        let next = self
            .entries
            .range(before.map_or(0, |point| point.lsn + 1)..)
            .next();
        match (before, next) {
            (Some(point), _) if point.millis == limit => Ok(point),
            (_, Some((_, Entry::Gap(segment)))) => Err(NoPoint::Gap {
                segment: segment.clone(),
                before,
            }),
            (Some(before), _) if matches!(self.wanted, Wanted::Label(_)) => Err(NoPoint::Absent { before }),
            (Some(point), _) => Ok(point),
            (None, _) => Err(NoPoint::TooEarly {
                first: self.points().next(),
            }),
        }
    }

    fn named(&self) -> Result<Point, NoPoint> {
        let mut newest_first = self.entries.iter().rev();
        let Some(named_at) = newest_first.find_map(|(_, entry)| match entry {
            Entry::Name { written } => Some(*written),
            _ => None,
        }) else {
            return Err(NoPoint::UnknownName);
        };
        match newest_first.find(|(_, entry)| !matches!(entry, Entry::Name { .. })) {
            Some((&lsn, &Entry::Label { millis, written })) => {
                let point = Point { lsn, millis };
                if named_at.saturating_sub(written) <= NAME_DELAY.micros() {
                    Ok(point)
                } else {
                    Err(NoPoint::Unlabeled { before: Some(point) })
                }
            }
            _ => Err(NoPoint::Unlabeled { before: None }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore_point::label;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn record(name: &str, millis: i64) -> Record {
        Record::RestorePoint {
            name: name.into(),
            time: millis * 1000,
        }
    }

    fn point(millis: i64) -> Record {
        record(&label(millis), millis)
    }

    /// A record's position is its index, and `Irreversible` stands for a missing segment. Backups end at `ends`.
    fn choose(wanted: Wanted, wal: &[Record], ends: &[usize]) -> Result<i64, NoPoint> {
        let (mut choice, mut limit) = (Choice::new(wanted), wal.len());
        for &end in ends.iter().rev() {
            for (lsn, record) in (0..).zip(wal).take(limit).skip(end) {
                if *record == Record::Irreversible {
                    choice.gap(lsn, "gone".to_owned());
                    break;
                } else if !choice.read(lsn, record) {
                    break;
                }
            }
            limit = end;
            if choice.is_final() {
                break;
            }
        }
        choice.result().map(|point| point.millis)
    }

    #[test]
    fn a_target_leads_to_a_label() {
        let wal = [point(10), Record::Commit(11), point(20), point(30)];
        let chosen = |wanted| choose(wanted, &wal, &[0, 3]);
        assert_eq!(chosen(Wanted::Last), Ok(30));
        assert_eq!(chosen(Wanted::Time(29_999)), Ok(20));
        assert_eq!(chosen(Wanted::Time(30_000)), Ok(30));
        assert_eq!(chosen(Wanted::named(&label(10))), Ok(10));
        let (first, before) = (Some(Point { lsn: 0, millis: 10 }), Point { lsn: 2, millis: 20 });
        assert_eq!(chosen(Wanted::Time(9_999)), Err(NoPoint::TooEarly { first }));
        assert_eq!(chosen(Wanted::Label(25)), Err(NoPoint::Absent { before }));
        assert_eq!(chosen(Wanted::named("x")), Err(NoPoint::UnknownName));
        assert_eq!(
            choose(Wanted::Last, &[], &[0]),
            Err(NoPoint::TooEarly { first: None })
        );
    }

    #[test]
    fn a_name_stands_for_the_label_that_it_follows() {
        let wal = [
            record("early", 0),
            point(10),
            record("twice", 10),
            point(20),
            record("twice", 21),
            record("local", 9000),
        ];
        let chosen = |name| choose(Wanted::named(name), &wal, &[0, 4]);
        assert_eq!(chosen("twice"), Ok(20));
        let before = Some(Point { lsn: 3, millis: 20 });
        assert_eq!(chosen("local"), Err(NoPoint::Unlabeled { before }));
        assert_eq!(chosen("early"), Err(NoPoint::Unlabeled { before: None }));
    }

    #[test]
    fn a_gap_is_not_taken_for_the_end() {
        let wal = [point(10), point(20), Record::Irreversible, point(30), point(40)];
        let gap = Err(NoPoint::Gap {
            segment: "gone".to_owned(),
            before: Some(Point { lsn: 1, millis: 20 }),
        });
        assert_eq!(choose(Wanted::Last, &wal, &[0]), gap);
        assert_eq!(choose(Wanted::Time(35_000), &wal, &[0, 4]), gap);
        assert_eq!(choose(Wanted::Time(15_000), &wal, &[0, 2]), Ok(10));
        assert_eq!(choose(Wanted::Label(20), &wal, &[0]), Ok(20));
        assert_eq!(choose(Wanted::Last, &wal, &[0, 4]), Ok(40));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn groups_choose_alike_wherever_their_backups_end(
            points in prop::collection::btree_map(0..100i64, prop::option::of("[ab]"), 0..12),
            ends in prop::collection::btree_set(1..24usize, 0..6),
            skew in -60_000..60_000i64,
            millis in 0..100i64,
        ) {
            let mut wal = Vec::new();
            for (millis, name) in &points {
                wal.push(record(&label(*millis), millis + skew));
                wal.extend(name.iter().map(|name| record(name, millis + skew)));
            }
            let ends: Vec<usize> = [0].into_iter().chain(ends).collect();
            let chosen = |wanted| choose(wanted, &wal, &ends).ok();
            let times = || points.keys().copied();
            prop_assert_eq!(chosen(Wanted::Last), times().next_back());
            prop_assert_eq!(chosen(Wanted::Time(millis * 1000 + 999)), times().rfind(|time| *time <= millis));
            prop_assert_eq!(chosen(Wanted::Label(millis)), times().find(|time| *time == millis));
            prop_assert_eq!(chosen(Wanted::named("a")), times().rfind(|time| points[time].as_deref() == Some("a")));
        }
    }
}

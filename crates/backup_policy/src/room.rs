//! Room: the free space that a restore leaves on a volume, and whether a member's volumes can take the restored data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const MB: u64 = 1 << 20;
/// A recovery writes less than half of this between two looks at its volume, and a server refuses writes below that half.
const FLOOR: u64 = 128 * MB;
/// The value of `ha.min_free_space` that the command sets.
const SLOT_RESERVE: u64 = 4096 * MB;
/// A member needs this much to stop, to start, and to keep its vote.
const LEAST: u64 = 32 * MB;

/// The name of the [`Place`] that is the data directory itself.
pub const DATA: &str = ".";
/// The name of the [`Place`] that is the state directory.
pub const STATE: &str = "state";
const WAL: &str = "pg_wal";
const TABLESPACES: &str = "pg_tblspc/";

/// The free space below which a restore gives up, on a volume of `total` bytes. `wal` is the size of the WAL that running
/// servers have there. They give up a slot once less is free than it retains.
#[must_use]
pub fn floor(total: u64, wal: u64) -> u64 {
    let floor = FLOOR.min(total / 4);
    floor.max(wal.min(SLOT_RESERVE).min(total / 4) + floor / 2)
}

/// One of a member's directories, and its volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// [`DATA`], [`STATE`], or a path within the data directory, such as `base` or `pg_tblspc/16400`.
    pub name: String,
    pub path: String,
    pub device: u64,
    pub free: u64,
    pub total: u64,
    /// The size of the files that a restore replaces there.
    pub bytes: u64,
}

/// The sizes of a restored copy's directories, by the names of their [`Place`].
pub type Sizes = BTreeMap<String, u64>;

/// How a member gets the restored data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// It has the copy, and keeps its former data.
    Installed,
    /// It is rewound or re-cloned, which replaces its data.
    Rebuilt,
}

/// The directory on whose volume a place has its files, or else the data directory.
fn home<'a>(places: &'a [Place], name: &str) -> Option<&'a Place> {
    let named = |name: &str| places.iter().find(|place| place.name == name);
    named(name).or_else(|| named(DATA))
}

/// By how much the use of each device grows.
fn growth(places: &[Place], copy: &Sizes, change: Change) -> BTreeMap<u64, i128> {
    let data = home(places, DATA).map_or(0, |data| data.device);
    let mut growth = BTreeMap::new();
    let mut add = |device, bytes: i128| *growth.entry(device).or_default() += bytes;
    // An installation renames all else.
    let is_replaced = |name: &str, device: u64| match change {
        Change::Installed => device != data && !name.starts_with(TABLESPACES),
        Change::Rebuilt => name != WAL,
    };
    for place in places.iter().filter(|it| is_replaced(&it.name, it.device)) {
        add(place.device, -i128::from(place.bytes));
        if change == Change::Installed && place.name != WAL {
            add(data, place.bytes.into());
        }
    }
    for (name, bytes) in copy {
        if let Some(place) = home(places, name).filter(|it| is_replaced(name, it.device)) {
            add(place.device, (*bytes).into());
        }
    }
    growth
}

/// A place of a member whose volume is too small for the change, and the free space that it needs.
#[must_use]
pub fn shortage<'a>(places: &'a [Place], copy: &Sizes, change: Change) -> Option<(&'a Place, u64)> {
    let growth = growth(places, copy, change);
    places.iter().find_map(|place| {
        let more = growth.get(&place.device).copied().unwrap_or(0);
        let needed = LEAST.min(place.total / 8) + u64::try_from(more).unwrap_or(0);
        (place.free < needed).then_some((place, needed))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each place has a name, a device, its free megabytes and its own. Returns the place and the megabytes needed.
    fn short(
        places: &[(&str, u64, u64, u64)],
        copy: &[(&str, u64)],
        change: Change,
    ) -> Option<(String, u64)> {
        let place = |(name, device, free, bytes): &(&str, u64, u64, u64)| Place {
            name: (*name).to_owned(),
            path: String::new(),
            device: *device,
            free: free * MB,
            total: 10_000 * MB,
            bytes: bytes * MB,
        };
        let places = Vec::from_iter(places.iter().map(place));
        let copy = Sizes::from_iter(copy.iter().map(|(name, size)| ((*name).to_owned(), size * MB)));
        shortage(&places, &copy, change).map(|(place, needed)| (place.name.clone(), needed / MB))
    }

    #[test]
    fn the_floor_spares_the_slots_of_running_servers() {
        let floor = |total, wal| floor(total * MB, wal * MB) / MB;
        assert_eq!([floor(100_000, 0), floor(200, 0)], [128, 50]);
        assert_eq!([floor(100_000, 1000), floor(100_000, 50_000)], [1064, 4160]);
        assert_eq!(floor(2000, 1000), 564);
    }

    #[test]
    fn an_installation_needs_room_only_for_what_changes_its_volume() {
        let copy = [("base", 500), (WAL, 100), ("pg_tblspc/7", 900)];
        let with = |base, wal| {
            let places = [(DATA, 1, 40, 0), base, wal, ("pg_tblspc/7", 4, 40, 0)];
            short(&places, &copy, Change::Installed)
        };
        let base = ("base", 1, 40, 300);
        assert_eq!(with(base, (WAL, 2, 40, 400)), None);
        assert_eq!(with(base, (WAL, 2, 40, 48)), Some((WAL.to_owned(), 84)));
        assert_eq!(with(base, (WAL, 2, 0, 400)), Some((WAL.to_owned(), 32)));
        assert_eq!(
            with(("base", 3, 999, 300), (WAL, 1, 40, 400)),
            Some((DATA.to_owned(), 332))
        );
    }

    #[test]
    fn a_standby_needs_room_for_what_the_data_grow_by() {
        let places = [
            (DATA, 1, 100, 0),
            ("base", 1, 100, 300),
            ("pg_tblspc/7", 2, 50, 10),
        ];
        let with = |copy: &[(&str, u64)]| short(&places, copy, Change::Rebuilt);
        assert_eq!(with(&[("base", 360), (WAL, 900)]), None);
        assert_eq!(
            with(&[("base", 300), ("pg_tblspc/8", 100)]),
            Some((DATA.to_owned(), 132))
        );
        assert_eq!(
            with(&[("pg_tblspc/7", 110)]),
            Some(("pg_tblspc/7".to_owned(), 132))
        );
    }
}

//! The registry: the group's entries that say which logical slots exist, and which catalog rows are kept for them. The WAL
//! has neither. A chosen member has applied them, whatever it has missed of the last primary.
//!
//! | Key | Value |
//! |---|---|
//! | `logical_slots` | The horizon. Without this entry the others do not count |
//! | `logical_slots.NAME` | `DATABASE SINCE valid PLUGIN`, or `lost` for `valid`; for a while after a drop, `dropped TIME` |

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::Lsn;
use pg_ha_model::group::{Command, Entries};

use super::protocol::KnownSlot;
use super::{LogicalSlot, precedes};

/// The key of the horizon. A group has it while it has several members.
pub const KEY: &str = "logical_slots";
const PREFIX: &str = "logical_slots.";
const DROPPED: &str = "dropped ";

/// A slot in the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Registration {
    pub(crate) slot: KnownSlot,
    /// Its first restart LSN. A copy that restarts earlier is of a dropped slot with the same name.
    pub(crate) since: Lsn,
}

impl Registration {
    fn parse(name: &str, value: &str) -> Option<Registration> {
        let mut words = value.splitn(4, ' ');
        let database = words.next()?.parse().ok()?;
        let since = words.next()?.parse().ok()?;
        let slot = KnownSlot {
            name: name.to_owned(),
            database,
            is_lost: words.next()? == "lost",
            plugin: words.next()?.to_owned(),
        };
        Some(Registration { slot, since })
    }

    fn value(&self) -> String {
        let state = if self.slot.is_lost { "lost" } else { "valid" };
        format!(
            "{} {} {state} {}",
            self.slot.database, self.since, self.slot.plugin
        )
    }

    /// Whether this is the slot that was registered, or a copy of it.
    pub(crate) fn is_of(&self, slot: &LogicalSlot) -> bool {
        self.slot.plugin == slot.plugin
            && self.slot.database == slot.database
            && slot.position.restart >= self.since
    }
}

/// The registry of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Registry {
    /// Every member retains the catalog rows from this transaction on; 0: none. None: the group keeps no registry.
    pub(crate) horizon: Option<u32>,
    pub(crate) slots: BTreeMap<String, Registration>,
    /// The names that were just dropped, and when. A registration that is still on its way fails on this tombstone.
    pub(crate) dropped: BTreeMap<String, i64>,
}

impl Registry {
    pub(crate) fn of(entries: &Entries) -> Registry {
        let slots = entries.iter().filter_map(|(key, value)| {
            let name = key.strip_prefix(PREFIX)?;
            Some((name.to_owned(), Registration::parse(name, value)?))
        });
        let dropped = entries.iter().filter_map(|(key, value)| {
            Some((
                key.strip_prefix(PREFIX)?.to_owned(),
                value.strip_prefix(DROPPED)?.parse().ok()?,
            ))
        });
        Registry {
            dropped: dropped.collect(),
            horizon: entries.get(KEY).and_then(|value| value.parse().ok()),
            slots: slots.collect(),
        }
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.horizon.is_some()
    }

    /// The group's slots; None without a registry.
    pub(crate) fn known_slots(&self) -> Option<Vec<KnownSlot>> {
        let slots = self.slots.values().map(|registered| registered.slot.clone());
        self.is_kept().then(|| slots.collect())
    }

    /// Whether a copy that starts here is of a registered slot, and has its catalog rows. Without a registry any is.
    pub(crate) fn covers(&self, name: &str, restart: Lsn, catalog_xmin: u32) -> bool {
        self.horizon.is_none_or(|horizon| {
            let is_registered = self.slots.get(name).is_some_and(|slot| restart >= slot.since);
            is_registered && horizon != 0 && !precedes(catalog_xmin, horizon)
        })
    }

    /// The same for a copy on this server.
    pub(crate) fn covers_copy(&self, copy: &LogicalSlot) -> bool {
        self.covers(&copy.name, copy.position.restart, copy.position.catalog_xmin)
            && !self.is_superseded(copy)
    }

    /// Whether another slot has taken the name of this one.
    pub(crate) fn is_superseded(&self, slot: &LogicalSlot) -> bool {
        self.is_kept() && self.slots.get(&slot.name).is_some_and(|other| !other.is_of(slot))
    }

    /// The names that have an entry.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        self.slots.keys().chain(self.dropped.keys())
    }

    fn value(&self, name: &str) -> Option<String> {
        let tombstone = || self.dropped.get(name).map(|at| format!("{DROPPED}{at}"));
        self.slots.get(name).map(Registration::value).or_else(tombstone)
    }

    /// The commands that lead from here to `wanted`. The horizon is the last entry to come, and the first to go.
    pub(crate) fn changes(&self, wanted: &Registry) -> Vec<Command> {
        let text = |horizon: Option<u32>| horizon.map(|horizon| horizon.to_string());
        let horizon = change(KEY.to_owned(), text(self.horizon), text(wanted.horizon));
        if self.is_kept() && !wanted.is_kept() {
            return Vec::from_iter(horizon);
        }
        let names = BTreeSet::from_iter(self.names().chain(wanted.names()));
        let changes = names
            .into_iter()
            .filter_map(|name| change(format!("{PREFIX}{name}"), self.value(name), wanted.value(name)));
        let mut commands = Vec::from_iter(changes);
        if self.is_kept() || commands.is_empty() {
            commands.extend(horizon);
        }
        commands
    }
}

fn change(key: String, expected: Option<String>, value: Option<String>) -> Option<Command> {
    (expected != value).then_some(Command::SetEntry { key, expected, value })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entries(pairs: &[(&str, &str)]) -> Entries {
        Entries::of(
            pairs
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string())),
        )
        .unwrap()
    }

    #[test]
    fn a_copy_counts_if_its_slot_is_registered_and_its_rows_are_kept() {
        let slot = ("logical_slots.feed", "5 0/64 valid pgoutput");
        let registry = Registry::of(&entries(&[slot, (KEY, "700")]));
        assert!(registry.covers("feed", Lsn(100), 700));
        assert!(!registry.covers("feed", Lsn(99), 700));
        assert!(!registry.covers("feed", Lsn(100), 699));
        assert!(!registry.covers("other", Lsn(100), 700));
        assert!(!Registry::of(&entries(&[slot, (KEY, "0")])).covers("feed", Lsn(100), 700));
        assert!(Registry::of(&entries(&[slot])).covers("other", Lsn(1), 3));
    }

    fn registries() -> impl Strategy<Value = Registry> {
        let slots = prop::collection::btree_map("[a-c]", (".{0,9}", 0..3_u32, 0..3_u64, any::<bool>()), 0..3);
        (prop::option::of(0..3_u32), slots).prop_map(|(horizon, slots)| {
            let slots = slots
                .into_iter()
                .map(|(name, (plugin, database, since, is_lost))| {
                    let slot = KnownSlot {
                        name: name.clone(),
                        plugin,
                        database,
                        is_lost,
                    };
                    (
                        name,
                        Registration {
                            slot,
                            since: Lsn(since << 31),
                        },
                    )
                });
            Registry {
                horizon,
                dropped: horizon
                    .map(|at| ("d".to_owned(), i64::from(at)))
                    .into_iter()
                    .collect(),
                slots: slots.collect(),
            }
        })
    }

    proptest! {
        #[test]
        fn changes_reach_any_registry_and_none_begins_incomplete(goals in prop::collection::vec(registries(), 3)) {
            let mut entries = Entries::default();
            for wanted in goals {
                let was_kept = Registry::of(&entries).is_kept();
                for _ in 0..2 {
                    for command in Registry::of(&entries).changes(&wanted) {
                        let Command::SetEntry { key, expected, value } = command else { unreachable!() };
                        entries.replace(&key, expected.as_deref(), value.as_deref()).unwrap();
                        let now = Registry::of(&entries);
                        prop_assert!(was_kept || !now.is_kept() || now == wanted);
                    }
                }
                prop_assert_eq!(Registry::of(&entries), wanted);
            }
        }
    }
}

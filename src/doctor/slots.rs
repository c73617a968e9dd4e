//! Checks of the WAL that this server retains for subscribers and members.

use pg_ha_model::{NodeId, slot_name};

use crate::group::consumers;
use crate::group::wal_space::{self, Outlook};
use crate::node::catalog::Node;
use crate::node::lost_slot;
use crate::node::prerequisites::Check;
use crate::pg::slot::logical::{self, LogicalSlot};
use crate::pg::{server, wal};
use crate::shmem::databases;

const WANTED: &str = "a subscriber that keeps up";

/// The start of the names of the checks for the slots that this group reads from.
pub(super) fn name_prefix(origin: &Node) -> Option<String> {
    let prefix = slot_name::prefix(NodeId::try_from(origin.node_id).ok()?);
    Some(format!("slot \"{prefix}"))
}

pub(super) fn is_lost(check: &Check) -> bool {
    check.found.starts_with("lost")
}

/// One check for each subscriber's slot, on a primary.
pub(super) fn checks() -> Vec<Check> {
    let name = |slot: &str| format!("slot \"{slot}\"");
    let mut slots = logical::logical_slots();
    // A further database checks its own, and the first one all others.
    let further = databases::further();
    let is_elsewhere = |slot: &&LogicalSlot| match databases::is_further() {
        true => slot.database != server::database_oid(),
        false => further.iter().any(|known| known.oid == slot.database),
    };
    let elsewhere: Vec<String> = slots
        .iter()
        .filter(is_elsewhere)
        .map(|slot| slot.name.clone())
        .collect();
    slots.retain(|slot| !elsewhere.contains(&slot.name));
    let (own, foreign): (Vec<_>, Vec<_>) = slots.iter().partition(|slot| slot.plugin == "pg_ha");
    let refused = foreign.into_iter().filter_map(|slot| {
        let wanted = "a consumer that has not read beyond the fork";
        Some(Check::failed(
            name(&slot.name),
            wanted,
            &consumers::refusal(slot)?,
        ))
    });
    let lost = own.into_iter().filter(|slot| !slot.valid).map(|slot| {
        let found = "lost the WAL that its subscriber needs";
        Check::new(
            name(&slot.name),
            false,
            found,
            WANTED,
            lost_slot::advice_for_slot(&slot.name),
        )
    });
    let mut outlooks = wal_space::outlooks();
    outlooks.retain(|outlook| {
        outlook.slot.has_subscriber && !outlook.slot.temporary && !elsewhere.contains(&outlook.slot.name)
    });
    let others = outlooks.iter().map(|outlook| {
        let is_abandoned = outlook.slot.reader.is_none() && outlook.retained > wal::segment_size();
        let is_half_way = outlook.is_behind && outlook.retained > outlook.bytes_left;
        Check::new(
            name(&outlook.slot.name),
            !is_abandoned && !is_half_way,
            outlook.describe(),
            WANTED,
            "Every member of this group retains that WAL. Find the cause in the subscriber's ha.status_subscriptions, \
             or make more room. If the subscriber is gone for good, remove it with ha.node_part().",
        )
    });
    refused.chain(lost).chain(others).collect()
}

/// What a slot retains and how long that can go on, if it is behind.
pub(super) fn describe(slot: &str) -> Option<String> {
    let is_wanted = |outlook: &&Outlook| outlook.slot.name == slot && outlook.is_behind;
    wal_space::outlooks()
        .iter()
        .find(is_wanted)
        .map(Outlook::describe)
}

/// What a member's slot retains and how long that can go on, if it is behind.
pub(super) fn describe_member(node: &Node) -> Option<String> {
    describe(&slot_name::of_standby(NodeId::try_from(node.node_id).ok()?))
}

//! Checks of the WAL that this server retains for subscribers and members, and of the standbys' copies of its slots.

use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, slot_name};

use crate::group::consumers;
use crate::group::slot_sync::{state, wal as slot_wal};
use crate::group::wal_space::{self, Outlook};
use crate::node::catalog::Node;
use crate::node::lost_slot;
use crate::node::prerequisites::Check;
use crate::pg::slot::logical::{self, LogicalSlot};
use crate::pg::{latch, server, wal};
use crate::shmem::databases;
use crate::shmem::mailbox::request::{self, MemberInfo};

const WANTED: &str = "a subscriber that keeps up";
/// How long the doctor waits for copies that are on their way.
const COPY_WAIT: Duration = Duration::from_secs(3);

const LOST: &str = "lost the WAL that its subscriber needs";

/// The start of the names of the checks for the slots that this group reads from.
pub(super) fn name_prefix(origin: &Node) -> Option<String> {
    let prefix = slot_name::prefix(NodeId::try_from(origin.node_id).ok()?);
    Some(format!("slot \"{prefix}"))
}

pub(super) fn is_lost(check: &Check) -> bool {
    check.found == LOST
}

/// One check for each subscriber's slot, on a primary.
pub(super) fn checks() -> Vec<Check> {
    let name = |slot: &str| format!("slot \"{slot}\"");
    // Before the slots, which may advance and let WAL go meanwhile.
    let local_wal = slot_wal::read();
    let mut slots = logical::logical_slots();
    // A further database checks its own, and the first one all others.
    let further = databases::further();
    let is_elsewhere = |slot: &&LogicalSlot| {
        if databases::is_further() {
            slot.database != server::database_oid()
        } else {
            further.iter().any(|known| known.oid == slot.database)
        }
    };
    let elsewhere: Vec<String> = slots
        .iter()
        .filter(is_elsewhere)
        .map(|slot| slot.name.clone())
        .collect();
    slots.retain(|slot| !elsewhere.contains(&slot.name));
    let foreign = slots.iter().filter(|slot| slot.plugin != "pg_ha" && slot.valid);
    let refused = foreign.filter_map(|slot| {
        let wanted = "a consumer that has not read beyond the fork";
        Some(Check::failed(
            name(&slot.name),
            wanted,
            &consumers::refusal(slot)?,
        ))
    });
    let lost = slots.iter().filter_map(|slot| {
        let restart = slot.position.restart;
        let lacks_wal = !slot.valid
            || local_wal
                .as_ref()
                .is_some_and(|wal| wal.missing_bytes(restart) > 0);
        if lacks_wal {
            return Some(Check::new(
                name(&slot.name),
                false,
                LOST,
                WANTED,
                lost_slot::advice_for_slot(&slot.name),
            ));
        }
        let is_refused = restart < slot_wal::sendable_from() && wal::slot_position(&slot.name) == restart;
        let found = "has WAL that the server had removed, and sends only after a restart";
        let hint = "Restart this member with ha.restart().";
        is_refused.then(|| Check::new(name(&slot.name), false, found, WANTED, hint))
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

/// One check for each standby that could not continue a logical slot. The copies of a new slot get a moment.
pub(super) fn copies(members: &[MemberInfo]) -> Vec<Check> {
    let mut members = members.to_vec();
    let is_settled = |member: &MemberInfo| member.slots.as_ref().is_none_or(|slots| slots.is_lasting);
    let started = Instant::now();
    while !members.iter().all(is_settled) && started.elapsed() < COPY_WAIT {
        latch::pause(Duration::from_millis(100));
        let Ok(current) = request::members() else { break };
        members = current;
    }
    let check = |member: MemberInfo| {
        let slots = member.slots?;
        Some(Check::new(
            format!("member \"{}\": slots", member.name),
            false,
            slots.reason,
            "a complete copy of each logical slot",
            format!(
                "A failover to this member would cut the consumer off. {}",
                slots.hint
            ),
        ))
    };
    members.into_iter().filter_map(check).collect()
}

/// The same for this server, on a standby.
pub(super) fn own_copies() -> Vec<Check> {
    if !server::in_recovery() || state::primary_slots().is_none_or(|slots| slots.is_empty()) {
        return Vec::new();
    }
    // A controller that does not answer has a finding of its own.
    copies(&request::members().unwrap_or_default())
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

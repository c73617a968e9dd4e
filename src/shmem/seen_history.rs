//! Version vector history: decides whether the writer of a local row had seen a change that arrives only now. This is
//! [`pg_ha_replication::conflict::SeenHistory`], shared by all appliers of this server.
//!
//! One applier writes the vectors from its provider's stream, and all read them. An overwritten entry counts as not
//! seen: a change made in turn may then be reported as a conflict, but no conflict is ever missed.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use pg_ha_model::{NodeId, PgTimestamp};

use super::layout::{SEEN_ENTRIES, SeenHistory};

fn key(node: NodeId, origin: NodeId) -> u32 {
    u32::from(node.get()) << 16 | u32::from(origin.get())
}

fn find(node: NodeId, origin: NodeId, take: bool) -> Option<&'static SeenHistory> {
    let histories = &super::database()?.seen_histories;
    let key = key(node, origin);
    for candidate in histories {
        match candidate.key.load(Acquire) {
            found if found == key => return Some(candidate),
            0 if !take => return None,
            0 => match candidate.key.compare_exchange(0, key, AcqRel, Acquire) {
                Ok(_) => return Some(candidate),
                Err(found) if found == key => return Some(candidate),
                Err(_) => {}
            },
            _ => {}
        }
    }
    None
}

/// Records that the node's commit at `at` was the first to report the origin as applied up to `reached`.
pub(crate) fn record(node: NodeId, origin: NodeId, at: PgTimestamp, reached: PgTimestamp) {
    let Some(history) = find(node, origin, true) else {
        return;
    };
    let written = history.written.load(Acquire);
    let entry_at = |number: u64| &history.entries[number as usize % SEEN_ENTRIES];
    if written > 0 && entry_at(written - 1).reached.load(Acquire) >= reached.0 {
        return;
    }
    let entry = entry_at(written);
    entry.reached.store(0, Release);
    entry.at.store(at.0, Release);
    entry.reached.store(reached.0, Release);
    history.written.store(written + 1, Release);
}

/// Whether the node, when it committed at `at`, had seen what the origin committed at `change`.
pub(crate) fn saw(node: NodeId, at: PgTimestamp, origin: NodeId, change: PgTimestamp) -> bool {
    let Some(history) = find(node, origin, false) else {
        return false;
    };
    let written = history.written.load(Acquire);
    for number in (written.saturating_sub(SEEN_ENTRIES as u64)..written).rev() {
        let entry = &history.entries[number as usize % SEEN_ENTRIES];
        let reached = entry.reached.load(Acquire);
        let recorded_at = entry.at.load(Acquire);
        // The ring buffer wrapped around meanwhile.
        if reached == 0 || entry.reached.load(Acquire) != reached {
            return false;
        }
        if recorded_at <= at.0 {
            return change.0 <= reached;
        }
        if reached < change.0 {
            return false;
        }
    }
    false
}

/// The node's last reported version vector, from which a restarted applier continues.
pub(crate) fn last(node: NodeId) -> Vec<(NodeId, PgTimestamp)> {
    let Some(database) = super::database() else {
        return Vec::new();
    };
    let of_node = |history: &&SeenHistory| history.key.load(Acquire) >> 16 == u32::from(node.get());
    database
        .seen_histories
        .iter()
        .filter(of_node)
        .filter_map(|history| {
            let origin = NodeId::new(history.key.load(Acquire) & 0xFFFF).ok()?;
            let newest = history.written.load(Acquire).checked_sub(1)?;
            let reached = history.entries[newest as usize % SEEN_ENTRIES]
                .reached
                .load(Acquire);
            (reached != 0).then_some((origin, PgTimestamp(reached)))
        })
        .collect()
}

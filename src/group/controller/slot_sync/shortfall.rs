//! Shortfalls: why a standby could not continue a slot, and how the status and the doctor say so.

use pg_ha_failover::slots::CANNOT_CONTINUE;
use pg_ha_failover::slots::wal::WalLimit;
use pg_ha_model::group::MemberKind;
use pg_ha_model::{NodeId, text};

use super::super::View;
use super::SlotSync;
use crate::pg::error::quoted_list;
use crate::shmem::mailbox::request::SlotShortfall;

/// The most slots that a finding names.
const MAX_NAMED: usize = 5;

/// Why a copy is missing or incomplete. The later ones need more of the operator.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// So many bytes are still to be fetched.
    Fetching(u64),
    FetchFails(u64),
    NeedsRestart,
    NoMappings,
    NoRoom(WalLimit),
    /// With the error's message.
    Failed(String),
}

impl Cause {
    /// Whether it ends when the primary's slot has advanced far enough.
    pub(super) fn ends_with_advance(&self) -> bool {
        !matches!(self, Cause::Failed(_))
    }

    /// As the member of this name reports it.
    pub(super) fn describe(&self, member: &str) -> SlotShortfall {
        let size = |bytes: &u64| text::bytes(bytes.cast_signed());
        let member = format!("'{}'", member.replace('\'', "''"));
        let (reason, hint) = match self {
            Cause::Fetching(bytes) => (
                format!("it has {} of WAL left to fetch", size(bytes)),
                "It does that by itself.".to_owned(),
            ),
            Cause::FetchFails(bytes) => (
                format!("it could not fetch {} of WAL", size(bytes)),
                "See its server log. It needs a free entry of \"max_worker_processes\", and its upstream one of \
                 \"max_wal_senders\"."
                    .to_owned(),
            ),
            Cause::NeedsRestart => (
                "its server sends WAL that it had removed only after a restart".to_owned(),
                format!("Restart it: SELECT ha.restart({member})"),
            ),
            Cause::NoMappings => (
                "it has removed the files that decoding needs after a VACUUM FULL of a catalog".to_owned(),
                format!("Let the consumer catch up, or re-create the member: SELECT ha.reinit({member})"),
            ),
            Cause::NoRoom(WalLimit::Disk) => (
                "its disk has no room for the WAL".to_owned(),
                "Let the consumer catch up, or make room on that disk.".to_owned(),
            ),
            Cause::NoRoom(WalLimit::KeepSize) => (
                "the WAL exceeds its max_slot_wal_keep_size".to_owned(),
                "Let the consumer catch up, or raise the setting on that member.".to_owned(),
            ),
            Cause::Failed(message) => (message.clone(), "See its server log.".to_owned()),
        };
        SlotShortfall {
            reason,
            hint,
            is_lasting: !matches!(self, Cause::Fetching(_)),
        }
    }
}

impl SlotSync {
    /// The slots that a standby could not continue, and why. A primary knows that of all standbys that answer, and a
    /// standby of itself.
    pub(in crate::group::controller) fn shortfall_of(
        &self,
        view: &View,
        node: NodeId,
    ) -> Option<SlotShortfall> {
        let local = view.local.as_ref()?;
        let state = local.state()?;
        let member = state.members.get(&node)?;
        if member.kind != MemberKind::Data || state.is_delayed(node) || state.is_reporting(node) {
            return None;
        }
        let (missing, reported) = if node == local.me.node {
            (self.missing_here().collect::<Vec<_>>(), self.shortfall.clone())
        } else {
            let report = self.current_report(view, node)?;
            let offered = self.offered.iter().flatten();
            let missing = offered.filter(|slot| !self.has_copy(view, node, slot));
            (
                missing.map(|slot| slot.name.as_str()).collect(),
                report.shortfall.clone(),
            )
        };
        let slots = match missing.len() {
            0 => return None,
            1 => format!("slot {}", quoted_list(missing)),
            2..=MAX_NAMED => format!("slots {}", quoted_list(missing)),
            count => format!("{count} slots"),
        };
        let shortfall = reported.unwrap_or_else(|| SlotShortfall {
            reason: "it has no copy yet".to_owned(),
            hint: "A copy needs a standby that replays WAL.".to_owned(),
            is_lasting: false,
        });
        Some(SlotShortfall {
            reason: format!("{CANNOT_CONTINUE} {slots}: {}", shortfall.reason),
            ..shortfall
        })
    }

    /// The same for `last_error` in `ha.status`, which leaves out the moment that every new slot takes.
    pub(in crate::group::controller) fn status_error(&self, view: &View, node: NodeId) -> Option<String> {
        let is_local = view.local.as_ref()?.me.node == node;
        let reported = if is_local {
            &self.shortfall
        } else {
            &self.current_report(view, node)?.shortfall
        };
        let cause = reported.as_ref()?;
        Some(self.shortfall_of(view, node).map_or_else(
            || format!("{CANNOT_CONTINUE} slots: {}", cause.reason),
            |shortfall| shortfall.reason,
        ))
    }
}

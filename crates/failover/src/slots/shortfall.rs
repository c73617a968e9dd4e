//! Shortfalls: why a standby could not continue a slot, and how the status and the doctor say so.

use pg_ha_model::text;

use super::CANNOT_CONTINUE;
use super::protocol::SlotShortfall;
use super::wal::WalLimit;

/// The most slots that a finding names.
const MAX_NAMED: usize = 5;

/// Why a copy is missing or incomplete. The later ones need more of the operator.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// So many bytes are still to be fetched.
    Fetching(u64),
    /// The last attempt to fetch them has failed.
    FetchFails(u64),
    /// The server had removed WAL that is back.
    NeedsRestart,
    /// The mapping files of a catalog's rewrite are gone.
    NoMappings,
    /// The WAL may not be retained.
    NoRoom(WalLimit),
    /// With the error's message.
    Failed(String),
}

impl Cause {
    /// Whether it ends when the primary's slot has advanced far enough.
    pub(crate) fn ends_with_advance(&self) -> bool {
        !matches!(self, Cause::Failed(_))
    }

    /// As the member of this name reports it.
    pub(crate) fn describe(&self, member: &str) -> SlotShortfall {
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

/// The finding on a standby that lacks these slots, with the cause that it has `reported`.
pub(crate) fn finding(missing: &[&str], reported: Option<SlotShortfall>) -> Option<SlotShortfall> {
    let names = Vec::from_iter(missing.iter().map(|name| format!("\"{name}\""))).join(", ");
    let slots = match missing.len() {
        0 => return None,
        1 => format!("slot {names}"),
        2..=MAX_NAMED => format!("slots {names}"),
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

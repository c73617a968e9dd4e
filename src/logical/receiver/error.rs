//! The reasons why a stream ends, with the message and the subscription status for each.

use std::sync::atomic::Ordering::Acquire;

use pg_ha_model::Lsn;
use pgrx::PgSqlErrorCode;

use crate::node::lost_slot;
use crate::pg::error::Report;
use crate::shmem::{self, Status, layout};

/// The reason why a stream ended.
#[derive(Debug)]
pub(super) enum StreamEnd {
    Unreachable(Report),
    /// The provider has refused the login.
    Rejected(Report),
    Refused(Report),
    SlotMissing(String),
    /// The slot was invalidated.
    LostSlot(String),
    /// The slot is valid, but the provider cannot read its WAL.
    WalRemoved(Report),
    Lost(Report),
    Closed,
    /// Another member of the provider's group is primary now.
    Moved,
    NoPrimary(String),
    /// The new primary's timeline forked before the position applied here.
    Forked {
        node: String,
        applied: Lsn,
        timeline: u32,
        fork: Lsn,
    },
    /// No message for this many seconds.
    Silent(u64),
    /// The provider answers new connections, but has not acknowledged what was sent on the stream.
    Stalled,
    ProviderStopping,
    ApplierGone,
    NoWorker,
    Catalog(Report),
}

const RECREATE: &str = "Drop the subscription, create it again with ha.sub_create(), and resynchronize its tables with \
                        ha.sub_resync_table().";

fn lost_slot_advice() -> String {
    match shmem::local_node() {
        Some(local) => lost_slot::advice_for_group(local.group_name.as_str()),
        None => RECREATE.to_owned(),
    }
}

impl StreamEnd {
    /// For an error of the provider or the connection during the stream.
    pub(super) fn of_stream(error: Report) -> StreamEnd {
        if error.code() == PgSqlErrorCode::ERRCODE_UNDEFINED_FILE {
            StreamEnd::WalRemoved(error)
        } else {
            StreamEnd::Lost(error)
        }
    }

    /// The reason as users see it.
    pub(super) fn into_report(self) -> Report {
        let down = |message: &str| report!(ERRCODE_CONNECTION_FAILURE, message);
        let broken =
            |message: String| report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message).hint(RECREATE);
        match self {
            StreamEnd::Unreachable(error) | StreamEnd::Rejected(error) => error.prefixed("could not connect to the provider"),
            StreamEnd::Refused(error) => error.prefixed("could not start streaming from the provider"),
            StreamEnd::WalRemoved(error) => error
                .prefixed("the provider has lost a file that the replication slot needs")
                .hint(format!("See ha.doctor() on the provider. If it names no cure: {}", lost_slot_advice())),
            StreamEnd::Lost(error) => error.prefixed("lost the connection to the provider"),
            StreamEnd::Catalog(error) => error.prefixed("could not read the subscription"),
            StreamEnd::SlotMissing(slot) => broken(format!("replication slot \"{slot}\" does not exist on the provider"))
                .detail("The changes that it retained are lost, and can no longer be sent.")
                .hint(lost_slot_advice()),
            StreamEnd::LostSlot(slot) => broken(format!("replication slot \"{slot}\" was invalidated on the provider"))
                .detail(
                    "It is lost: it retained more WAL than \"ha.max_slot_retained\", \"ha.min_free_space\" or \
                     \"max_slot_wal_keep_size\" allows, or a standby without a complete copy became the primary.",
                )
                .hint(lost_slot_advice()),
            StreamEnd::Forked { node, applied, timeline, fork } => {
                broken(format!("gap in the stream from new primary \"{node}\"")).detail(format!(
                    "The changes applied here end at {applied} on timeline {timeline}, but the new primary's WAL \
                     forked at {fork}. Its later changes cannot be distinguished from the lost ones."
                ))
            }
            StreamEnd::Closed => down("provider ended the stream"),
            StreamEnd::Moved => down("provider's group has a new primary"),
            StreamEnd::NoPrimary(reason) => down(&reason).prefixed("could not find the primary of the provider's group"),
            StreamEnd::Silent(seconds) => down("provider timed out")
                .detail(format!("No message has arrived for {seconds} s (\"wal_receiver_timeout\").")),
            StreamEnd::Stalled => down("reconnecting because packets of the stream were lost"),
            StreamEnd::ProviderStopping => down("disconnected because the provider is shutting down").detail(
                "The provider waits until all its changes are applied, but they are held up here by \"apply_delay\" \
                 or by a lock.",
            ),
            StreamEnd::ApplierGone => report!(ERRCODE_INTERNAL_ERROR, "the applier ended"),
            StreamEnd::NoWorker => report!(ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, "could not start the applier: out of background worker slots")
            .hint("Raise \"max_worker_processes\"."),
        }
    }

    /// Whether the network or a change of primary is the cause. The next attempt may succeed at any moment.
    pub(super) fn is_outage(&self) -> bool {
        matches!(
            self,
            StreamEnd::Unreachable(_)
                | StreamEnd::NoPrimary(_)
                | StreamEnd::Silent(_)
                | StreamEnd::Stalled
                | StreamEnd::Moved
        )
    }

    /// The subscription's new status; None leaves it unchanged.
    pub(super) fn status(&self, shared: &layout::Subscription) -> Option<Status> {
        match self {
            StreamEnd::Unreachable(_)
            | StreamEnd::Rejected(_)
            | StreamEnd::Stalled
            | StreamEnd::Lost(_)
            | StreamEnd::Closed
            | StreamEnd::Silent(_)
            | StreamEnd::ProviderStopping
            | StreamEnd::NoPrimary(_)
            | StreamEnd::Moved
            | StreamEnd::NoWorker => Some(Status::Down),
            StreamEnd::Refused(_)
            | StreamEnd::SlotMissing(_)
            | StreamEnd::LostSlot(_)
            | StreamEnd::WalRemoved(_)
            | StreamEnd::Forked { .. }
            | StreamEnd::Catalog(_) => Some(Status::Failed),
            // An applier that failed has set the status itself.
            StreamEnd::ApplierGone => (shared.failed_in_applier.load(Acquire) == 0).then_some(Status::Down),
        }
    }
}

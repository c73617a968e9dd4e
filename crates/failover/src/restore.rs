//! A restore of the whole group: each member's part in it. `docs/internals/group-restore.md` has the steps.
//!
//! While an attempt stops writes, no primary accepts commits, and failovers go on as ever. Once it is finished, the restored
//! member installs its copy and is chosen like any standby. The others report no WAL until they have been rebuilt.

use pg_ha_model::group::{Command, RestoreAttempt, RestoreCommand, Restored};

use crate::event::{FenceReason, Order};
use crate::message::ServerRole;
use crate::outbox::Outbox;
use crate::view::MemberView;

/// The order that replaces this member's data with its restored copy, if the log calls for that.
pub(crate) fn order_to_install(view: &MemberView) -> Option<Order> {
    let restored = Restored::unconfirmed(view.state.as_ref().filter(|_| !view.removed)?)?;
    let can_stop = !matches!(view.server.role, ServerRole::Stopping | ServerRole::Rejoining);
    let is_ready = restored.node == view.me && view.server.restored_copy == Some(restored.timeline);
    (can_stop && is_ready && view.fence.opened.is_none()).then_some(Order::Install(restored.timeline))
}

/// On the confirmed primary: records where its WAL ends, once it can acknowledge no further commit.
pub(crate) fn seal(view: &MemberView, outbox: &mut Outbox) {
    let Some(state) = &view.state else { return };
    let attempt = RestoreAttempt::last(state);
    let end = view.server.end;
    // After a failover, only the new primary's WAL is sure to be archived.
    let is_due = attempt.stops_writes()
        && attempt
            .sealed()
            .is_none_or(|sealed| sealed.timeline != end.timeline);
    if is_due && view.fence.reason == Some(FenceReason::Restoring) && view.fence.is_closed(&view.server) {
        let command = RestoreCommand::Seal {
            number: attempt.number,
            epoch: state.epoch,
            end,
        };
        outbox.propose(view, Command::Restore(command));
    }
}

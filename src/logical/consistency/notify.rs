//! Notifications for the listeners of other groups. They travel in the transaction, so a listener sees its rows.

use super::redirect;
use crate::guc;
use crate::logical::catalog::tokens::{self, NOTIFY_MESSAGE};
use crate::pg::notify;
use crate::pg::utility::{AfterStep, Statement};

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let (channel, payload) = notify::of(statement)?;
    Some(AfterStep::new(move || send(&channel, &payload)))
}

pub(super) fn is_on() -> bool {
    redirect::may_apply() && redirect::applies() && guc::replicates_notify()
}

/// Sends a notification that the server has accepted.
pub(crate) fn send(channel: &str, payload: &str) {
    if is_on() {
        tokens::emit(NOTIFY_MESSAGE, &(channel, payload), true);
    }
}

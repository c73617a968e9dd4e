//! The start of a change of a residency rule, which is logged like DDL.

use super::lock;
use crate::logical::catalog::dormancy::{self, State, UNCAPTURED_DDL};
use crate::logical::ddl::protocol::Request;
use crate::logical::ddl::{context, links, private, privileged};
use crate::pg::error::SqlResult;

/// Begins a change of a rule. Returns the other groups, under the DDL lock, or None if the change is not logged.
pub(crate) fn begin_change() -> SqlResult<Option<Vec<String>>> {
    if dormancy::state() == State::Dormant {
        UNCAPTURED_DDL.share(false);
        if dormancy::state() != State::Dormant {
            UNCAPTURED_DDL.unshare(false);
        }
    }
    if !context::is_users() || context::is_uncaptured() {
        return Ok(None);
    }
    if !context::is_automatic_for_session() {
        return private::note_own_choice().map(|()| None);
    }
    lock::acquire(None)?;
    // A rule must hold in every group from the start.
    let ask = |link: &mut links::Link| link.ask(&Request::Residency).map(|_| link.group.clone());
    privileged(|| links::with(|links| links.iter_mut().map(ask).collect())).map(Some)
}

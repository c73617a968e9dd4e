//! The start of a change of a residency rule, which is logged like DDL.

use pgrx::PgSqlErrorCode as Code;

use super::lock;
use crate::logical::catalog::dormancy::{self, State, UNCAPTURED_DDL};
use crate::logical::ddl::protocol::{Reply, Request};
use crate::logical::ddl::{context, links, private, privileged};
use crate::pg::error::{Report, SqlResult};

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
    let ask = |link: &mut links::Link| match link.ask(&Request::Residency) {
        Ok(Reply::Done) => Ok(link.group.clone()),
        Err(error) if error.code() != Code::ERRCODE_PROTOCOL_VIOLATION => Err(error),
        _ => Err(Report::new(
            Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            format!(
                "group \"{}\" runs a version of pg_ha that has no residency rules",
                link.group
            ),
        )
        .detail("It would go on sending its rows.")
        .hint("Install version 0.4.0 or later there, and run ALTER EXTENSION pg_ha UPDATE.")),
    };
    privileged(|| links::with(|links| links.iter_mut().map(ask).collect())).map(Some)
}

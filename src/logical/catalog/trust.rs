//! Whether an administrator lets the calling node change this one. Membership in `ha_replication` does not say so: updating
//! the extension must not give the role of an existing cluster's links the power of a superuser.

use pg_ha_model::Release;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use crate::node::release::catalog_has;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::as_extension_owner;
use crate::pg::{session, spi, subxact};

/// The SQL condition for the session's role. Only `ha.node_join` sets the groups of `ha.join_state`.
pub(crate) const IS_TRUSTED: &str = "(ha.schema_mode() = 'automatic' \
     OR EXISTS (SELECT FROM ha.join_state WHERE groups <> '{}') \
     OR has_function_privilege(session_user, 'ha.node_join(text, name, text, text)', 'EXECUTE'))";

/// Whether the session's role is a superuser, or [`IS_TRUSTED`] holds. Keeps no lock.
pub(crate) fn is_session_trusted() -> bool {
    let query = format!("SELECT WHERE {IS_TRUSTED}");
    let read = || or_raise(spi::read_one(&query, &[], |_| Ok(())).map_err(Report::from)).is_some();
    session::current_user().1
        || catalog_has(Release::V0_2) && subxact::run_and_unlock(|| as_extension_owner(read))
}

/// Fails unless [`IS_TRUSTED`] holds. In a `SECURITY DEFINER` function.
pub(crate) fn require_trusted(action: &str) -> SqlResult<()> {
    let query = format!("SELECT quote_ident(session_user) WHERE NOT {IS_TRUSTED}");
    let Some(role) = spi::read_one(&query, &[], |row| row.get::<String>(1))? else {
        return Ok(());
    };
    Err(Report::new(
        Code::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("permission denied to {action}"),
    )
    .detail(format!(
        "The node is in schema mode manual, and role {role} has not been allowed to manage it."
    ))
    .hint(format!(
        "If that role may have the power of a superuser, run on the primary of each group: \
         GRANT EXECUTE ON FUNCTION ha.node_join TO {role};"
    )))
}

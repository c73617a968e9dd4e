//! Whether an administrator lets the calling node change this one. Membership in `ha_replication` does not say so: updating
//! the extension must not give the role of an existing cluster's links the power of a superuser.

use crate::node::release::has_catalog;
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::utility::as_extension_owner;
use crate::pg::{scope, session, spi, subxact};

/// A [caller](scope::callers) that is not trusted. Only `ha.node_join` sets the groups of `ha.join_state`. Needs a superuser.
pub(crate) fn untrusted_caller() -> SqlResult<Option<String>> {
    let query = "SELECT caller::regrole::text FROM unnest($1) caller \
                  WHERE NOT (ha.schema_mode() = 'automatic' OR EXISTS (SELECT FROM ha.join_state WHERE groups <> '{}') \
                             OR has_function_privilege(caller, 'ha.node_join'::regproc, 'EXECUTE'))";
    Ok(spi::read_one(query, &[scope::callers().into()], |row| {
        row.get(1)
    })?)
}

/// Whether the session's role is a superuser, or is trusted. Keeps no lock.
pub(crate) fn is_session_trusted() -> bool {
    let read = || or_raise(untrusted_caller()).is_none();
    session::current_user().1 || has_catalog() && subxact::run_and_unlock(|| as_extension_owner(read))
}

/// Fails unless the caller is trusted. In a `SECURITY DEFINER` function.
pub(crate) fn require_trusted(action: &str) -> SqlResult<()> {
    let Some(role) = untrusted_caller()? else {
        return Ok(());
    };
    Err(
        report!(ERRCODE_INSUFFICIENT_PRIVILEGE, "permission denied to {action}")
            .detail(format!(
                "The node is in schema mode manual, and role {role} has not been allowed to manage it."
            ))
            .hint(format!(
                "If that role may have the power of a superuser, run on the primary of each group: \
         GRANT EXECUTE ON FUNCTION ha.node_join TO {role};"
            )),
    )
}

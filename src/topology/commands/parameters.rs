//! `ha.parameter_set` and `ha.parameters`.

use pg_ha_model::parameter::masked;

use crate::group::parameters;
use crate::pg::error::SqlResult;
use crate::pg::{parameter, spi};

/// Sets or resets a parameter for the group, if the caller could do so with `ALTER SYSTEM`.
pub(crate) fn set(name: &str, value: Option<String>) -> SqlResult<()> {
    let allowed = spi::read_one(
        "SELECT pg_catalog.has_parameter_privilege($1, 'ALTER SYSTEM')",
        &[name.into()],
        |row| row.get::<bool>(1),
    )?;
    if allowed != Some(true) {
        let message = format!("permission denied to set parameter \"{name}\"");
        return Err(report!(ERRCODE_INSUFFICIENT_PRIVILEGE, message)
            .hint("It needs a superuser, or GRANT ALTER SYSTEM ON PARAMETER."));
    }
    parameters::set(name, value.as_deref())
}

/// Name, masked value, and whether a change requires a restart.
pub(crate) fn rows() -> Vec<(String, String, bool)> {
    let row = |(name, value): (String, String)| {
        let (value, requires_restart) = (masked(&name, &value), parameter::requires_restart(&name));
        (name, value, requires_restart)
    };
    parameters::all().into_iter().map(row).collect()
}

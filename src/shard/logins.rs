//! Logins between groups. Citus connects as the client's role, and so needs that role's password.

use pg_ha_model::Conninfo;

use super::citus::{self, Login};
use super::prerequisites::require_coordinator;
use super::rows::one;
use super::{catalog, commands};
use crate::node::peer::connection::PeerError;
use crate::pg::error::SqlResult;
use crate::pg::session;

fn is_password_of(role: &str, password: &str) -> SqlResult<bool> {
    let query = "SELECT rolpassword FROM pg_authid WHERE rolname = $1::name";
    let secret: Option<String> = one(query, &[role.into()])?;
    Ok(secret.is_some_and(|secret| session::matches_secret(role, &secret, password)))
}

/// `ha.shard_set_password`. The other groups fetch the change with the directory.
pub(crate) fn set_password(role: &str, password: Option<&str>) -> SqlResult<()> {
    catalog::lock()?;
    let mut cluster = require_coordinator("ha.shard_set_password()")?;
    let mut authinfo = Conninfo::default();
    if let Some(password) = password {
        if session::find_role(role).is_none() {
            let message = format!("role \"{role}\" does not exist");
            return Err(report!(ERRCODE_UNDEFINED_OBJECT, message));
        }
        if !is_password_of(role, password)? {
            let message = format!("that is not the password of role \"{role}\"");
            return Err(report!(ERRCODE_INVALID_PASSWORD, message)
                .detail("This function stores a role's password for Citus, and does not change it.")
                .hint("Set it with ALTER ROLE first."));
        }
        authinfo.set("password", password).map_err(PeerError::from)?;
    }
    citus::set_login(role, password.map(|_| authinfo.to_conninfo()).as_deref())?;
    commands::publish(&mut cluster)
}

/// Makes the logins of this group those of the coordinator.
pub(super) fn replace(logins: &[Login]) -> SqlResult<()> {
    let stored = citus::logins()?;
    for gone in stored
        .iter()
        .filter(|old| logins.iter().all(|new| new.role != old.role))
    {
        citus::set_login(&gone.role, None)?;
    }
    let is_stored = |new: &Login| {
        stored
            .iter()
            .any(|old| (&old.role, &old.authinfo) == (&new.role, &new.authinfo))
    };
    let mut changed = logins.iter().filter(|new| !is_stored(new));
    changed.try_for_each(|new| citus::set_login(&new.role, Some(&new.authinfo)))
}

/// The roles whose stored password is missing, or is not theirs any more.
pub(crate) fn unusable() -> SqlResult<Vec<String>> {
    let mut roles = citus::roles_without_login()?;
    for Login { role, authinfo } in citus::logins()? {
        let stored = Conninfo::parse(&authinfo).unwrap_or_default();
        if let Some(password) = stored.get("password")
            && session::find_role(&role).is_some()
            && !is_password_of(&role, password)?
        {
            roles.push(role);
        }
    }
    Ok(roles)
}

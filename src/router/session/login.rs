//! What a backend takes from the catalogs only once, as it starts. A new client must get what its own login would.
#![allow(unsafe_code)]

use pg_ha_router_api::directive;
use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::pg_sys::{self, Oid};

use crate::pg::access_changes::DB_ROLE_SETTING;
use crate::pg::error::Report;
use crate::pg::{compat, encoding, systable};

const DB_ROLE_SETTING_INDEX: Oid = Oid::from_u32(2965);

/// A digest, never 0, of the role's attribute SUPERUSER and of the settings of role and database.
///
/// # Safety
/// In a transaction.
pub(super) unsafe fn digest() -> u64 {
    // SAFETY: catalog reads in the caller's transaction; the first column of the index is the database.
    unsafe {
        let user = pg_sys::GetAuthenticatedUserId();
        let mut facts = vec![pg_sys::superuser_arg(user).to_string()];
        for database in [pg_sys::InvalidOid, pg_sys::MyDatabaseId] {
            systable::scan(DB_ROLE_SETTING, DB_ROLE_SETTING_INDEX, Some(database), |row| {
                let role = Oid::from(row.integer(c"setrole").cast_unsigned());
                if role != user && role != pg_sys::InvalidOid {
                    return;
                }
                facts.push(format!("{}/{}", database != pg_sys::InvalidOid, role == user));
                for setting in row.names(c"setconfig").unwrap_or_default() {
                    // A login ignores a default role that it may not take.
                    if let Some(Ok(name)) = setting.strip_prefix("role=").map(encoding::c_string) {
                        let target = pg_sys::get_role_oid(name.as_ptr(), true);
                        facts.push(compat::session::may_set_role(user, target).to_string());
                        facts.push(pg_sys::superuser_arg(target).to_string());
                    }
                    facts.push(setting);
                }
            });
        }
        directive::digest(facts.join("\0").as_bytes()).max(1)
    }
}

/// Raises the error of a login if the role lacks the privilege CONNECT.
///
/// # Safety
/// In a transaction.
pub(super) unsafe fn check_connect() {
    // SAFETY: catalog reads in the caller's transaction; the database of a backend exists, so it has a name.
    unsafe {
        if !compat::session::may_connect(pg_sys::GetAuthenticatedUserId(), pg_sys::MyDatabaseId) {
            let name = std::ffi::CStr::from_ptr(pg_sys::get_database_name(pg_sys::MyDatabaseId));
            Report::new(
                PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
                format!(
                    "permission denied for database \"{}\"",
                    encoding::decode(name.to_bytes())
                ),
            )
            .detail("User does not have CONNECT privilege.")
            .raise();
        }
    }
}

//! What a backend takes from the catalogs only once, as it starts. A new client must get what its own login would.
#![allow(unsafe_code)]

use pg_ha_router_api::directive;
use pg_ha_router_api::standalone::LoginFacts;
use pgrx::pg_sys::{self, Oid};

use crate::pg::access_changes::DB_ROLE_SETTING;
use crate::pg::{compat, encoding, systable};

const DB_ROLE_SETTING_INDEX: Oid = Oid::from_u32(2965);
const PG_MONITOR: Oid = Oid::from_u32(3373);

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

/// What a standalone router must know about this backend's login.
///
/// # Safety
/// In a transaction.
pub(super) unsafe fn facts() -> LoginFacts {
    use pg_sys::SysCacheIdentifier::{AUTHOID, DATABASEOID};
    // SAFETY: catalog reads in the caller's transaction. Both columns are integers, which outlive their rows.
    unsafe {
        let user = pg_sys::GetAuthenticatedUserId();
        let is_superuser = pg_sys::superuser_arg(user);
        let limit = |cache: pg_sys::SysCacheIdentifier::Type, oid: Oid, column: u32| {
            let (row, mut is_null) = (pg_sys::SearchSysCache1(cache as _, oid.into()), true);
            if row.is_null() {
                return None;
            }
            let value = pg_sys::SysCacheGetAttr(cache as _, row, column as i16, &raw mut is_null);
            pg_sys::ReleaseSysCache(row);
            let limit = <i32 as pgrx::FromDatum>::from_datum(value, is_null)?;
            u32::try_from(limit).ok().filter(|_| !is_superuser)
        };
        LoginFacts {
            role_id: user.to_u32(),
            is_superuser,
            is_monitor: pg_sys::has_privs_of_role(user, PG_MONITOR),
            role_limit: limit(AUTHOID, user, pg_sys::Anum_pg_authid_rolconnlimit),
            database_limit: limit(
                DATABASEOID,
                pg_sys::MyDatabaseId,
                pg_sys::Anum_pg_database_datconnlimit,
            ),
        }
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
            report!(
                ERRCODE_INSUFFICIENT_PRIVILEGE,
                "permission denied for database \"{}\"",
                encoding::decode(name.to_bytes())
            )
            .detail("User does not have CONNECT privilege.")
            .raise();
        }
    }
}

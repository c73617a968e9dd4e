//! A password that is set again keeps its SCRAM secret.
//!
//! A router opens backends with the key that its clients have proved, and that key belongs to one salt. With a new salt
//! their next query could fail, although their password has not changed. Provisioning tools set passwords on each run.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};

use pgrx::pg_sys;

use crate::guc;
use crate::pg::server;
use crate::pg::utility::{AfterStep, Statement, members};

/// The text of the option PASSWORD in an ALTER ROLE.
///
/// # Safety
/// `alter` is a parse tree.
unsafe fn password(alter: *mut pg_sys::AlterRoleStmt) -> Option<*mut pg_sys::String> {
    // SAFETY: the grammar makes the options a list of DefElem, and the argument of PASSWORD null or a String.
    unsafe {
        let mut options = members((*alter).options).map(|option| &*option.cast::<pg_sys::DefElem>());
        let option = options.find(|option| CStr::from_ptr(option.defname) == c"password")?;
        (!option.arg.is_null()).then_some(option.arg.cast())
    }
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    // SAFETY: the statement is alive during the hook, and its tag gives its type. The secret is null or a copy in the
    // statement's memory.
    unsafe {
        // A module that checks passwords must see the clear text.
        if (*statement.tree()).type_ != pg_sys::NodeTag::T_AlterRoleStmt
            || !guc::router_is_wanted()
            || { pg_sys::check_password_hook }.is_some()
            || pg_sys::Password_encryption != pg_sys::PasswordType::PASSWORD_TYPE_SCRAM_SHA_256 as c_int
        {
            return None;
        }
        let alter = statement.tree().cast::<pg_sys::AlterRoleStmt>();
        let (text, user) = ((*password(alter)?).sval, pg_sys::GetUserId());
        let role = pg_sys::get_rolespec_oid((*alter).role, true);
        if role == pg_sys::InvalidOid || !(role == user || pg_sys::has_createrole_privilege(user)) {
            return None;
        }
        let (name, mut detail) = (pg_sys::GetUserNameFromId(role, false), std::ptr::null());
        let secret = pg_sys::get_role_password(name, &raw mut detail);
        let iterations = server::setting("scram_iterations").unwrap_or_else(|| "4096".to_owned());
        let form = format!("SCRAM-SHA-256${iterations}:");
        if !secret.is_null()
            && CStr::from_ptr(secret).to_bytes().starts_with(form.as_bytes())
            && pg_sys::plain_crypt_verify(name, secret, text, &raw mut detail) == 0
        {
            statement.make_writable();
            (*password(statement.tree().cast())?).sval = secret;
        }
    }
    None
}

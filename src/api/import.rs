//! The functions through which `pg_ha import` keeps the login to its source.

use pgrx::pg_extern;

use super::arguments::{optional, required};
use crate::group::import_login;
use crate::pg::error::or_raise;
use crate::pg::text::Text;

#[pg_extern(sql = false)]
fn import_login() -> Option<Text> {
    import_login::get().map(Text)
}

#[pg_extern(sql = false)]
fn import_login_set(dsn: Option<Text>, is_local: Option<bool>) {
    if required("is_local", is_local) {
        import_login::set_for_session(optional(dsn));
    } else {
        or_raise(import_login::set(optional(dsn).as_deref()));
    }
}

//! The verdict on a client of the router.

use pg_ha_router_api::login::{LoginQuestion, LoginVerdict};

pub(crate) fn reload() {}

pub(crate) fn decide(_question: &LoginQuestion) -> LoginVerdict {
    LoginVerdict {}
}

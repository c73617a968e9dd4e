//! Certificates.
#![allow(unsafe_code)]

use pgrx::pg_extern;
use serde_json::Value;

use super::arguments::{self, optional};
use crate::group::restart;
use crate::node::tls;
use crate::pg::error::or_raise;
use crate::pg::text::{Json, Text, TextArray};

#[pg_extern(sql = false)]
fn tls_install(names: Option<TextArray>, authority: Option<Text>) {
    let names = arguments::names("names", names);
    or_raise(tls::install(&names, optional(authority).as_deref()));
    restart::reload();
}

#[pg_extern(sql = false)]
fn tls_renew() {
    or_raise(tls::renew_now());
    restart::reload();
}

#[pg_extern(sql = false)]
fn tls_read() -> Json {
    Json(Value::Array(tls::rows()))
}

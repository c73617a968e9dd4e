//! The worker that ends the sessions which the access rules reject, after those rules have reached this member late.
#![allow(unsafe_code)]

use std::net::IpAddr;

use serde_json::json;

use super::hba;
use crate::node::events::{self, Severity};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, encoding, spi};

/// A physical walsender has no database.
const SESSIONS: &str = "\
    SELECT pid, pg_catalog.host(client_addr), usename::text, coalesce(datname::text, ''), ssl, client_dn IS NOT NULL \
      FROM pg_catalog.pg_stat_activity JOIN pg_catalog.pg_stat_ssl USING (pid) \
     WHERE client_addr IS NOT NULL AND usename IS NOT NULL AND backend_type IN ('client backend', 'walsender') \
       AND backend_start < timestamptz '2000-01-01 00:00+00' + $1 * interval '1 microsecond'";

struct Session {
    pid: i32,
    address: String,
    role: String,
    database: String,
    has_tls: bool,
    has_certificate: bool,
}

/// The worker's main function. `began_before` is a TimestampTz.
pub(crate) fn run(began_before: i64) {
    bgworker::connect_to_template();
    // The postmaster may not have loaded the new rules yet.
    hba::reload();
    match bgworker::read(|| end_rejected(began_before)) {
        Ok(0) => {}
        Ok(count) => {
            let message = format!(
                "ended {count} sessions that the access rules reject; this member had missed their change"
            );
            pgrx::log!("pg_ha: {message}");
            events::record(
                "access_rules_applied",
                Severity::Warning,
                &message,
                json!({"ended_sessions": count}),
            );
        }
        Err(error) => error.log(),
    }
}

fn end_rejected(began_before: i64) -> SqlResult<usize> {
    let mut sessions = spi::read(
        SESSIONS,
        &[began_before.into()],
        columns!(Session: pid, address, role, database, has_tls, has_certificate),
    )?;
    sessions.retain(is_rejected);
    for session in &sessions {
        let sql = "SELECT pg_catalog.pg_terminate_backend($1)";
        spi::read(sql, &[session.pid.into()], |row| row.get::<bool>(1))?;
    }
    Ok(sessions.len())
}

/// In a transaction.
fn is_rejected(session: &Session) -> bool {
    let [role, database] =
        [&session.role, &session.database].map(|name| encoding::c_string(name).unwrap_or_default());
    let Ok(address) = session.address.parse::<IpAddr>() else {
        return false;
    };
    // SAFETY: the worker's transaction is open. The server's lookup takes a client for a physical standby by this variable
    // of its own process; an error ends the worker.
    let rule = unsafe {
        pgrx::pg_sys::am_walsender = session.database.is_empty();
        let rule = hba::find(Some(address), &role, &database, session.has_tls);
        pgrx::pg_sys::am_walsender = false;
        rule
    };
    rule.is_some_and(|rule| {
        rule.is_implicit || rule.method() == "reject" || rule.needs_certificate && !session.has_certificate
    })
}

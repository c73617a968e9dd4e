//! The policy of a standalone router's logins, each of which a server checks with the client's password.

use pg_ha_router_api::backend::{MARKER, Setting};
use pg_ha_router_api::login::{ConsoleAccess, LocalRoute, LoginQuestion, LoginVerdict, Method, Secret};
use pg_ha_router_api::standalone::LoginFacts;

use crate::wire::SqlError;

/// Whether a server has rejected the role or the password.
pub fn is_about_login(error: &SqlError) -> bool {
    error.code.starts_with("28")
}

/// Whether the login waits on after this error.
pub fn is_transient(error: &SqlError) -> bool {
    ["08", "53", "57"]
        .iter()
        .any(|class| error.code.starts_with(class))
        && error.exceeded_limit.is_none()
}

/// An error after which the login waits on.
pub fn not_now(message: &str) -> SqlError {
    SqlError::new("57P03", message)
}

/// The verdict that asks a client for its password.
pub fn first_verdict(question: &LoginQuestion, settings: &[Setting]) -> Result<LoginVerdict, SqlError> {
    // As from a member's router. Otherwise a router that was given its own address would call itself without end.
    if settings.iter().any(|(name, _)| name == MARKER.as_bytes()) {
        return Err(SqlError::new(
            "55P02",
            format!("parameter \"{MARKER}\" cannot be set through a router"),
        ));
    }
    if !(question.tls || question.address.to_canonical().is_loopback()) {
        return Err(SqlError::new(
            "28000",
            "the router takes a password only on a loopback address or over TLS",
        )
        .detail("It must have the password in clear text, because a server checks it.")
        .hint(
            "Run the router on this client's host, or start it with --ssl-cert-file and set \"sslmode\".",
        ));
    }
    Ok(verdict(LoginFacts::default(), None))
}

/// The verdict on a login that a server has accepted.
pub fn verdict(facts: LoginFacts, console: Option<ConsoleAccess>) -> LoginVerdict {
    LoginVerdict {
        method: Method::Directory { uses_tls: false },
        secret: Secret::default(),
        mock_seed: Secret::default(),
        refusal: None,
        role_id: facts.role_id,
        is_connect_unchecked: false,
        role_limit: facts.role_limit,
        database_limit: facts.database_limit,
        pool_limit: 0,
        local_route: LocalRoute::default(),
        console,
        reusable_until: None,
    }
}

/// The error if a server has not asked for the password. Such a rule would admit the router's host or its user,
/// whatever the client has proved.
pub fn not_asked() -> SqlError {
    SqlError::new(
        "28000",
        "the router does not support authentication methods \"trust\", \"peer\" and \"ident\"",
    )
    .detail("The server has admitted the router without asking for the password.")
    .hint("Give the router's host a line of pg_hba.conf with the method scram-sha-256.")
}

/// What a role may do in the console.
pub fn console_access(facts: LoginFacts) -> Result<ConsoleAccess, SqlError> {
    if facts.is_superuser {
        Ok(ConsoleAccess::Admin)
    } else if facts.is_monitor {
        Ok(ConsoleAccess::Monitor)
    } else {
        Err(
            SqlError::new("42501", "permission denied for database \"pgbouncer\"")
                .hint("The console is for superusers and members of pg_monitor."),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_taken_only_on_loopback_or_over_tls_and_never_from_a_router() {
        for (address, tls, setting, code) in [
            ("127.0.0.1", false, "work_mem", None),
            ("::ffff:127.0.0.1", false, "work_mem", None),
            ("10.0.0.1", true, "work_mem", None),
            ("10.0.0.1", false, "work_mem", Some("28000")),
            ("127.0.0.1", true, MARKER, Some("55P02")),
        ] {
            let address = address.parse().unwrap();
            let question = LoginQuestion {
                address,
                user: Vec::new(),
                database: Vec::new(),
                tls,
                certificate: None,
                own_address: address,
            };
            let error = first_verdict(&question, &[(setting.into(), b"1".into())]).err();
            assert_eq!(error.map(|error| error.code).as_deref(), code, "{address}");
        }
    }

    #[test]
    fn a_login_waits_for_a_full_server_but_not_for_its_own_limit() {
        for (code, routine, waits) in [
            ("08001", "", true),
            ("57P03", "ProcessStartupPacket", true),
            ("53300", "InitProcess", true),
            ("53300", "InitializeSessionUserId", false),
            ("53300", "CheckMyDatabase", false),
            ("28P01", "auth_failed", false),
            ("3D000", "InitPostgres", false),
        ] {
            let error = SqlError::parse(format!("C{code}\0Min any language\0R{routine}\0\0").as_bytes());
            assert_eq!(is_transient(&error), waits, "{code} {routine}");
        }
    }

    #[test]
    fn the_console_is_for_superusers_and_monitors() {
        for (is_superuser, is_monitor, access) in [
            (true, true, Some(ConsoleAccess::Admin)),
            (false, true, Some(ConsoleAccess::Monitor)),
            (false, false, None),
        ] {
            assert_eq!(
                console_access(LoginFacts {
                    is_superuser,
                    is_monitor,
                    ..LoginFacts::default()
                })
                .ok(),
                access
            );
        }
    }
}

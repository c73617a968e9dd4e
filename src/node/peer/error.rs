//! The messages and SQLSTATEs that users see when a call to a peer fails.

use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::connection::PeerError;
use crate::pg::error::{Report, code_of_sqlstate, sentence};

const DSN_SYNTAX: &str =
    "Use libpq syntax: 'host=... port=... dbname=... user=...' or 'postgresql://user@host:port/dbname'.";

const PASSWORD: &str = "Check the user and password in the DSN. A password file must belong to the server's \
     operating system user.";

const PERMISSION: &str =
    "Allow connections to the database in that server's pg_hba.conf, and check the user and SSL options.";

impl From<PeerError> for Report {
    fn from(error: PeerError) -> Report {
        let summary = error.to_string();
        match error {
            PeerError::Dsn(reason) => report!(
                ERRCODE_INVALID_PARAMETER_VALUE,
                "DSN is not a valid connection string"
            )
            .detail(sentence(&reason.to_string()))
            .hint(DSN_SYNTAX),
            PeerError::Empty => report!(ERRCODE_INVALID_PARAMETER_VALUE, summary)
                .detail("It specifies neither a host nor a database.")
                .hint(DSN_SYNTAX),
            PeerError::Option(_) => report!(ERRCODE_INVALID_PARAMETER_VALUE, summary)
                .detail("pg_ha sets this option for each connection.")
                .hint("Remove it from the DSN."),
            PeerError::Connect {
                peer,
                sqlstate,
                message,
            } => connect(&peer, sqlstate.as_deref(), &message),
            PeerError::ConnectTimeout { peer, seconds } => report!(
                ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION,
                "could not connect to {peer}"
            )
            .detail(format!("The server did not respond within {seconds} s."))
            .hint("Check host, port and firewalls, or allow more time with ha.connect_timeout."),
            PeerError::Timeout { .. } => report!(ERRCODE_CONNECTION_FAILURE, summary)
                .hint("Check what is blocking that server, or raise ha.connect_timeout."),
            PeerError::Lost { peer, message } => {
                report!(ERRCODE_CONNECTION_FAILURE, "lost the connection to {peer}")
                    .detail(sentence(&message))
                    .hint("See that server's log.")
            }
            PeerError::Server { error: found, .. } => {
                let mut report = Report::new(code_of_sqlstate(&found.sqlstate), summary);
                if let Some(detail) = found.detail {
                    report = report.detail(detail);
                }
                if let Some(hint) = found.hint {
                    report = report.hint(hint);
                }
                report
            }
            PeerError::Interrupted { .. } => report!(ERRCODE_QUERY_CANCELED, summary),
            PeerError::Local { .. } => report!(ERRCODE_INSUFFICIENT_RESOURCES, summary),
        }
    }
}

/// Classifies a connection failure by the server's SQLSTATE, which is independent of its language, or else by libpq's
/// own message, which is always English.
fn connect(peer: &str, sqlstate: Option<&str>, message: &str) -> Report {
    let has = |text: &str| message.contains(text);
    let (code, hint) = match sqlstate {
        Some("28P01") => (Code::ERRCODE_INVALID_PASSWORD, PASSWORD),
        Some("28000") if has("pg_hba.conf") => {
            (Code::ERRCODE_INVALID_AUTHORIZATION_SPECIFICATION, PERMISSION)
        }
        Some("28000") => (
            Code::ERRCODE_INVALID_AUTHORIZATION_SPECIFICATION,
            "Create the role on that server with LOGIN and REPLICATION, as a member of ha_replication, and check its \
             method in pg_hba.conf.",
        ),
        Some("3D000") => (Code::ERRCODE_INVALID_CATALOG_NAME, "Check dbname in the DSN."),
        Some("53300") => (
            Code::ERRCODE_TOO_MANY_CONNECTIONS,
            "Raise max_connections on that server, or close connections.",
        ),
        Some("57P03") => (
            Code::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION,
            "Wait until that server accepts connections, then try again.",
        ),
        _ if has("no password supplied") => (Code::ERRCODE_INVALID_PASSWORD, PASSWORD),
        _ if has("could not translate host name") => (
            Code::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION,
            "Check the host name in the DSN, and that this server can resolve it.",
        ),
        _ if has("invalid response to SSL negotiation") => (
            Code::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION,
            "The service at that host and port is not a PostgreSQL server.",
        ),
        _ if has("authentication") || has("certificate") || has("SSL") => {
            (Code::ERRCODE_INVALID_AUTHORIZATION_SPECIFICATION, PERMISSION)
        }
        _ if has("invalid ") => (Code::ERRCODE_INVALID_PARAMETER_VALUE, "Correct the DSN."),
        _ => (
            Code::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION,
            "Check that a server runs at that host and port and accepts connections.",
        ),
    };
    Report::new(code, format!("could not connect to {peer}"))
        .detail(sentence(message))
        .hint(hint)
}

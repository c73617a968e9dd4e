//! A superuser's session, which most changes need.

use super::connection::Connection;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// Fails unless the session is a superuser's, and prepares it for changes that carry secrets.
pub(crate) fn require(connection: &Connection) -> Result<()> {
    if connection.exists("SELECT WHERE current_setting('is_superuser')::boolean", &[])? {
        // Connection strings travel as parameters, and must not reach the log.
        let sql = "SELECT set_config('log_parameter_max_length', '0', false), \
                   set_config('log_parameter_max_length_on_error', '0', false), \
                   set_config('default_transaction_read_only', 'off', false), set_config($1, 'on', false)";
        return connection.execute(sql, &[&pg_ha_model::marker::COMMAND]);
    }
    Err(
        Error::new(format!("role \"{}\" is not a superuser", connection.user()))
            .hint("Name a superuser in the connection string or in PGUSER."),
    )
}

/// New members fetch the certificate authority with channel binding, which an MD5 password lacks. Fails if standbys wait
/// to be adopted with one, and otherwise warns.
pub(crate) fn check_password(connection: &Connection) -> Result<()> {
    let sql = "SELECT FROM pg_authid WHERE rolname = session_user AND rolpassword LIKE 'md5%'";
    if !connection.exists(sql, &[])? {
        return Ok(());
    }
    let problem = format!("superuser \"{}\" has an MD5 password", connection.user());
    let consequence = "Further members need SCRAM to verify this server.";
    let hint = r"Set the same password again, in psql: SET password_encryption = 'scram-sha-256'; \password";
    if connection.exists("SELECT FROM pg_stat_replication", &[])? {
        return Err(Error::new(problem).detail(consequence).hint(hint));
    }
    output::warn(&format!("{problem}\n    {consequence} {hint}"));
    Ok(())
}

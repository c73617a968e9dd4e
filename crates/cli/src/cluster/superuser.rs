//! A superuser's session, which most changes need.

use super::connection::Connection;
use crate::terminal::error::{Error, Result};

/// Fails unless the session is a superuser's, and prepares it for changes that carry secrets.
pub(crate) fn require(connection: &Connection) -> Result<()> {
    if connection.exists("SELECT WHERE current_setting('is_superuser')::boolean", &[])? {
        // Connection strings travel as parameters, and must not reach the log.
        let sql = "SELECT set_config('log_parameter_max_length', '0', false), \
                   set_config('log_parameter_max_length_on_error', '0', false), \
                   set_config('default_transaction_read_only', 'off', false)";
        return connection.execute(sql, &[]);
    }
    Err(
        Error::new(format!("role \"{}\" is not a superuser", connection.user()))
            .hint("Name a superuser in the connection string or in PGUSER."),
    )
}

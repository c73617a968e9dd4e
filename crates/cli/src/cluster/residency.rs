//! Residency rules, as far as they matter when members come and go.

use super::session::Session;
use crate::terminal::error::Result;

/// Whether a rule of any replicated database keeps data in its group.
pub(crate) fn has_rules(session: &Session) -> Result<bool> {
    let sql = "SELECT FROM ha.residency_rules WHERE is_local OR row_filter IS NOT NULL OR columns IS NOT NULL \
               UNION ALL SELECT FROM ha.local_schemas LIMIT 1";
    for database in session.in_further_databases()?.iter().chain([session]) {
        if database.connection.exists(sql, &[])? {
            return Ok(true);
        }
    }
    Ok(false)
}

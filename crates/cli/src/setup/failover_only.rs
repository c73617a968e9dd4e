//! A failover-only group: it runs without the settings that only multi-master needs, until its first join restarts it.

use super::options::MemberOptions;
use super::source::Source;
use crate::cluster::connection::Connection;
use crate::cluster::operations;
use crate::host::settings::{FAILOVER_ONLY, MULTI_MASTER};
use crate::terminal::error::Result;

/// Whether the connected server runs in this way.
pub(crate) fn is_on(connection: &Connection) -> Result<bool> {
    let sql = "SELECT WHERE current_setting($1, true) = 'on' \
                  AND (current_setting('wal_level') <> 'logical' OR current_setting('track_commit_timestamp') <> 'on')";
    connection.exists(sql, &[&FAILOVER_ONLY])
}

/// Restarts the source's group with the settings of multi-master, if it lacks them. Returns its primary afterwards.
pub(crate) fn end(options: &MemberOptions, source: Source) -> Result<Source> {
    if !is_on(source.connection())? {
        return Ok(source);
    }
    let what = format!(
        "restart the members of group \"{}\" one at a time, with the settings of multi-master",
        source.session.group
    );
    options.server.step(&what, || {
        for (name, value) in MULTI_MASTER {
            source
                .connection()
                .execute("SELECT ha.parameter_set($1, $2)", &[&name, &value])?;
        }
        operations::run_plan(source.session.reopen()?, "SELECT ha.restart($1)", None, true)
    })?;
    if options.server.dry_run {
        Ok(source)
    } else {
        Source::open(&options.from)
    }
}

//! An import that is under way: its subscriptions, and the WAL that its source retains for them.

use crate::group::import_login;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::{server, spi};
use crate::shmem;

const HINT: &str = "The source retains its WAL meanwhile. \"pg_ha import --status\" shows the reason. If the source's schema \
                    has changed, run \"pg_ha import\". To give up, run \"pg_ha import --cancel\".";

/// The subscription of one imported database.
pub(crate) struct Import {
    pub(crate) database: String,
    /// A worker that fails is started again after some seconds, and so is missing nearly all the time.
    pub(crate) is_running: bool,
    pub(crate) errors: i64,
    dsn: String,
    slot: String,
}

/// The imports of all databases. A standby has none.
pub(crate) fn all() -> SqlResult<Vec<Import>> {
    if server::in_recovery() {
        return Ok(Vec::new());
    }
    let query = "SELECT datname::text, EXISTS (SELECT FROM pg_stat_subscription w \
                                                WHERE w.subid = s.oid AND relid IS NULL AND received_lsn IS NOT NULL), \
                        (SELECT coalesce(sum(value::bigint), 0)::bigint FROM pg_stat_subscription_stats t, jsonb_each_text(to_jsonb(t)) \
                          WHERE t.subid = s.oid AND key ~ '_error_count$'), \
                        subconninfo, coalesce(subslotname::text, '') \
                   FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid \
                  WHERE subname = 'pg_ha_import' AND subowner = to_regrole('ha_import') ORDER BY 1";
    Ok(spi::read(
        query,
        &[],
        columns!(Import: database, is_running, errors, dsn, slot),
    )?)
}

impl Import {
    /// Asks the source for the bytes of WAL that it keeps for the slot. `None` if it does not answer, or has lost the slot.
    pub(crate) fn retained_bytes(&self) -> Option<i64> {
        let query = "SELECT pg_catalog.pg_current_wal_lsn() - restart_lsn FROM pg_catalog.pg_replication_slots WHERE slot_name = $1";
        let dsn = import_login::reveal(&self.dsn).unwrap_or_else(|| self.dsn.clone());
        let mut source = Peer::connect(&dsn, Purpose::Sql, InterruptMode::Interruptible).ok()?;
        source.query(query, &[&self.slot]).ok()?.value()?.parse().ok()
    }

    fn check(&self, asks_source: bool) -> Check {
        let mut found = if self.is_running {
            "its subscription runs".to_owned()
        } else {
            format!("its subscription does not run, after {} errors", self.errors)
        };
        if asks_source {
            found += &match self.retained_bytes() {
                Some(bytes) => format!(
                    "; the source retains {:.1} MB of WAL",
                    bytes as f64 / f64::from(1 << 20)
                ),
                None => "; the source does not answer, or has lost the slot".to_owned(),
            };
        }
        let name = format!("import of database \"{}\"", self.database);
        Check::new(name, self.is_running, found, "a subscription that runs", HINT)
    }
}

/// The first database checks all subscriptions. Only a database itself can see its tables' copies.
pub(super) fn checks(asks_source: bool) -> SqlResult<Vec<Check>> {
    let imports = all()?;
    if imports.is_empty() {
        return Ok(Vec::new());
    }
    let own = imports.iter().filter(|_| !shmem::databases::is_further());
    let mut checks: Vec<Check> = own.map(|import| import.check(asks_source)).collect();
    let query = "SELECT count(*) FROM pg_subscription_rel r JOIN pg_stat_subscription_stats t ON subid = srsubid \
                  WHERE subname = 'pg_ha_import' AND srsubstate = 'd' \
                    AND coalesce(to_jsonb(t) ->> 'sync_error_count', to_jsonb(t) ->> 'sync_table_error_count') <> '0' \
                    AND NOT EXISTS (SELECT FROM pg_stat_subscription w WHERE (w.subid, relid) = (srsubid, srrelid))";
    let failing: Option<i64> = spi::read_one(query, &[], |row| row.get(1))?;
    checks.extend(failing.filter(|count| *count > 0).map(|count| {
        Check::new(
            "import: copies of tables",
            false,
            format!("{count} have failed"),
            "none that fails",
            HINT,
        )
    }));
    Ok(checks)
}

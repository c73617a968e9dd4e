//! The analyze worker. A standby counts no dead rows, so after its promotion autovacuum would leave every table alone.
//!
//! The worker only makes the tables of one database due. Autovacuum then analyzes them, which counts their dead rows: at
//! its own pace, with the owners' rights, and giving way to any lock.

use pgrx::pg_sys::Oid;

use crate::pg::{bgworker, relation, spi};

/// The tables that were not analyzed since a time, each with more changes than autovacuum waits for.
const OUTDATED: &str = "SELECT oid, (greatest(reltuples, 0) * (1 + current_setting('autovacuum_analyze_scale_factor')::real) \
                                     + current_setting('autovacuum_analyze_threshold')::real + 1)::bigint \
                          FROM pg_class \
                         WHERE relkind IN ('r', 'm') AND relpersistence = 'p' AND oid <> 'pg_statistic'::regclass \
                           AND NOT coalesce(greatest(pg_stat_get_last_analyze_time(oid), pg_stat_get_last_autoanalyze_time(oid)) \
                                            > timestamptz '2000-01-01 00:00+00' + $1 * interval '1 microsecond', false)";

/// The worker's main function. `promoted_at` is a TimestampTz.
pub(crate) fn run(database: u32, promoted_at: i64) {
    bgworker::connect(database);
    bgworker::set(c"lock_timeout", c"1s");
    let tables = bgworker::read(|| spi::read(OUTDATED, &[promoted_at.into()], columns!(Oid, i64)));
    for (table, rows) in tables.unwrap_or_default() {
        bgworker::handle_interrupts(0);
        // Whatever locks out readers rewrites, empties or drops the table.
        let _locked = bgworker::in_transaction(|| relation::count_changes(table, rows));
    }
}

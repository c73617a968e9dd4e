//! Forced promotion: its dry run, and the commits that it has lost.
#![allow(unsafe_code)]

use pgrx::datum::TimestampWithTimeZone;
use pgrx::pg_sys;

use crate::group::lost_commits;
use crate::pg::error::or_raise;
use crate::pg::text::Text;
use crate::topology::commands;

table_function! {
    fn explain_promotion() {
        for (kind, message) in or_raise(commands::explain_promotion());
        yield {
            kind: Text = Text(kind),
            message: Text = Text(message),
        }
    }
}

table_function! {
    fn lost_commits_read() {
        let are_readable = lost_commits::are_readable();
        let id = move |xid: u32| are_readable.then(|| pg_sys::TransactionId::from(xid));
        for row in or_raise(lost_commits::read()).map(or_raise);
        yield {
            xid: Option<pg_sys::TransactionId> = id(row.xid),
            lsn: i64 = row.lsn.0.cast_signed(),
            committed_at: Option<TimestampWithTimeZone> =
                TimestampWithTimeZone::try_from(row.committed_at.0).ok(),
            top_xid: Option<pg_sys::TransactionId> = id(row.top_xid),
            database_oid: pg_sys::Oid = pg_sys::Oid::from(row.database),
        }
    }
}

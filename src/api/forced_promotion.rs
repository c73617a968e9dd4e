//! Forced promotion: its dry run, and the commits that it has lost.
#![allow(unsafe_code)]

use pgrx::datum::TimestampWithTimeZone;
use pgrx::iter::TableIterator;
use pgrx::{name, pg_extern, pg_sys};

use crate::group::lost_commits;
use crate::pg::error::or_raise;
use crate::pg::text::Text;
use crate::topology::commands;

#[pg_extern(sql = false)]
fn explain_promotion() -> TableIterator<'static, (name!(kind, Text), name!(message, Text))> {
    let rows = or_raise(commands::explain_promotion()).into_iter();
    TableIterator::new(rows.map(|(kind, message)| (Text(kind), Text(message))))
}

#[pg_extern(sql = false)]
fn lost_commits_read() -> TableIterator<
    'static,
    (
        name!(xid, Option<pg_sys::TransactionId>),
        name!(lsn, i64),
        name!(committed_at, Option<TimestampWithTimeZone>),
        name!(top_xid, Option<pg_sys::TransactionId>),
        name!(database_oid, pg_sys::Oid),
    ),
> {
    let are_readable = lost_commits::are_readable();
    let id = move |xid: u32| are_readable.then(|| pg_sys::TransactionId::from(xid));
    TableIterator::new(or_raise(lost_commits::read()).map(or_raise).map(move |row| {
        (
            id(row.xid),
            row.lsn.0.cast_signed(),
            TimestampWithTimeZone::try_from(row.committed_at.0).ok(),
            id(row.top_xid),
            pg_sys::Oid::from(row.database),
        )
    }))
}

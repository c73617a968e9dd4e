//! The traits of this group that decide whether it tries the DDL of others.

use super::privileged;
use super::protocol::Traits;
use crate::node::release::has_catalog;
use crate::pg::error::SqlResult;
use crate::pg::{server, spi};

/// What sets this group apart. Needs a superuser.
pub(super) fn own() -> SqlResult<Traits> {
    // From PostgreSQL 19 on, a native subscription can depend on a foreign server.
    let sql = "SELECT EXISTS (SELECT FROM ha.local_ddl) OR EXISTS (SELECT FROM pg_catalog.pg_publication) \
                   OR EXISTS (SELECT FROM pg_catalog.pg_depend WHERE classid = 'pg_catalog.pg_subscription'::pg_catalog.regclass)";
    Ok(Traits {
        has_own_objects: spi::read_one(sql, &[], |row| row.get(1))? == Some(true),
        major_version: server::version_number() / 10_000,
    })
}

/// Records that DDL runs on this node alone.
pub(super) fn note_local_ddl() -> SqlResult<()> {
    if has_catalog() {
        let sql = "INSERT INTO ha.local_ddl SELECT now() WHERE NOT EXISTS (SELECT FROM ha.local_ddl)";
        privileged(|| Ok(spi::execute(sql, &[])?))?;
    }
    Ok(())
}

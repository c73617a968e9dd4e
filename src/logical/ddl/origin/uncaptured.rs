//! DDL while multi-master is dormant. It runs as on a plain server, under a shared lock that blocks nobody. Waking looks
//! at the holders of that lock, so that it misses no table or index of a transaction that began earlier.

use pg_ha_replication::ddl::tags::{self, Class};
use pgrx::pg_sys;

use super::unsupported;
use crate::logical::catalog::dormancy::{self, State, UNCAPTURED_DDL};
use crate::logical::ddl::context;
use crate::pg::compat::repack::Repack;
use crate::pg::utility::{AfterStep, Statement};

/// A feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let is_dormant = || dormancy::state() == State::Dormant;
    if !concerns_schema(statement) || !context::is_users() || !is_dormant() {
        return None;
    }
    // A statement such as CREATE INDEX CONCURRENTLY commits several times.
    let for_session = statement.may_commit();
    UNCAPTURED_DDL.share(for_session);
    if !is_dormant() {
        UNCAPTURED_DDL.unshare(for_session);
        return None;
    }
    for_session.then(|| {
        AfterStep::new(|| {
            UNCAPTURED_DDL.share(false);
            UNCAPTURED_DDL.unshare(true);
        })
    })
}

/// Whether [`capture`] may log or refuse the statement.
fn concerns_schema(statement: &Statement) -> bool {
    if statement.node::<pg_sys::TransactionStmt>().is_some() || statement.is_subcommand() {
        return false;
    }
    tags::class(statement.tag()) != Some(Class::Local)
        || statement.node::<Repack>().is_some()
        || statement.node::<pg_sys::ReindexStmt>().is_some()
        || unsupported::is_explained_creation(statement)
}

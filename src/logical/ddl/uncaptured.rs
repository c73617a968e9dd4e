//! DDL while multi-master is dormant. It runs as on a plain server, under a shared lock that blocks nobody. Waking looks
//! at the holders of that lock, so that it misses no table or index of a transaction that began earlier.

use pg_ha_replication::ddl::tags::{self, Class};
use pgrx::pg_sys;

use super::{capture, unsupported};
use crate::logical::catalog::dormancy::{self, State, UNCAPTURED_DDL};
use crate::pg::utility::{AfterStep, Statement};

/// A feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let is_dormant = || dormancy::state() == State::Dormant;
    if !concerns_schema(statement) || !capture::is_users() || !is_dormant() {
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

/// Whether this transaction's DDL stays uncaptured. It does until the transaction ends, or wakes multi-master itself.
pub(super) fn is_in_force() -> bool {
    UNCAPTURED_DDL.is_shared_here() && !UNCAPTURED_DDL.is_locked_here()
}

/// Whether [`capture`] may log or refuse the statement.
fn concerns_schema(statement: &Statement) -> bool {
    if statement.node::<pg_sys::TransactionStmt>().is_some() || statement.is_subcommand() {
        return false;
    }
    tags::class(statement.tag()) != Some(Class::Local)
        || statement.node::<pg_sys::ClusterStmt>().is_some()
        || statement.node::<pg_sys::ReindexStmt>().is_some()
        || unsupported::is_explained_creation(statement)
}

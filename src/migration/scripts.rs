//! The library's part in the extension's scripts. Released scripts call it on a catalog that is half updated, where it
//! cannot work. So that work waits for the end of the `CREATE EXTENSION` or `ALTER EXTENSION`.

use pg_ha_model::{CatalogState, Release};

use crate::logical::catalog::residency_labels::PROVIDER;
use crate::logical::ddl::privileged;
use crate::node::release::{catalog_state, has_catalog};
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{security_label, server, session, xact};
use crate::shmem;

type Work = fn() -> SqlResult<()>;

static DEFERRED: ProcessRefCell<Vec<Work>> = ProcessRefCell::new(Vec::new());

/// Runs the work of a function that a released script calls: at once, or when the catalog is complete.
pub(crate) fn run_or_defer(work: Work) -> SqlResult<()> {
    if has_catalog() || !server::runs_own_script() {
        return work();
    }
    DEFERRED.with_borrow_mut(|deferred| deferred.push(work));
    Ok(())
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    statement.extension().filter(|name| name == "pg_ha")?;
    // An update that has failed has left its work.
    DEFERRED.take();
    let is_new = catalog_state() == CatalogState::Absent;
    Some(AfterStep::new(move || or_raise(finish(is_new))))
}

fn finish(is_new: bool) -> SqlResult<()> {
    // Every process keeps the catalog's state until a relation changes, and a script need not change one.
    server::invalidate_all_relations();
    session::next_command();
    xact::after_commit(shmem::catalog_changed);
    let deferred = DEFERRED.take();
    if has_catalog() {
        return deferred.into_iter().try_for_each(privileged);
    }
    // A new catalog has nothing to work on but restored labels.
    if deferred.is_empty() || is_new && security_label::all(PROVIDER).is_empty() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot stop at a version of extension \"pg_ha\" before {}",
        Release::PREVIOUS
    )
    .detail("This library does not work on the catalog of such a version.")
    .hint("Leave out the version."))
}

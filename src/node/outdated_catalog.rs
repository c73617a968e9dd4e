//! What waits for the update of an outdated catalog. The hooks do nothing on such a catalog, so a statement that needs
//! them must not run yet. Reads never wait, and neither do `COMMIT PREPARED` and `ROLLBACK PREPARED`, whose locks can be
//! what holds up the update.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::{CatalogState, Release};
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::node::identity;
use crate::node::release::catalog_state;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{bgworker, latch, server, session, spi, systable};
use crate::{guc, shmem};

/// The longest wait of a statement.
const LIMIT: Duration = Duration::from_secs(20);

/// Shorter than the update waits for a lock.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Write {
    Rows,
    Definitions,
}

/// Whether the catalog is outdated, and this process is not one that updates it. In a transaction.
pub(crate) fn must_wait() -> bool {
    catalog_state() == CatalogState::Outdated && !server::runs_own_script() && !bgworker::is_own()
}

/// Holds a write back if pg_ha must see it: rows where there is another group, and DDL also where it is
/// replicated or rules must follow it.
pub(crate) fn before_write(write: Write) -> SqlResult<()> {
    let is_needed = match write {
        Write::Rows => has_other_group(),
        // The owner may have to drop an object that is in the update's way.
        Write::Definitions => {
            guc::replicate_ddl() && (has_other_group() || captures_ddl() || has_residency_rules())
        }
    };
    if is_needed { wait_for_update() } else { Ok(()) }
}

fn own_table(name: &str) -> Option<Oid> {
    session::find_relation("ha", name)
}

fn has_other_group() -> bool {
    let nodes = own_table("node_catalog");
    let groups = nodes.map(|nodes| systable::all(nodes, |row| row.name(c"group_name")));
    BTreeSet::from_iter(groups.unwrap_or_default()).len() > 1
}

fn captures_ddl() -> bool {
    own_table("schema_state").is_some_and(|state| {
        systable::all(state, |row| row.boolean(c"automatic") && !row.boolean(c"dormant")).contains(&true)
    })
}

fn has_residency_rules() -> bool {
    let tables = ["residency_rules", "local_schemas"].map(own_table);
    tables
        .into_iter()
        .flatten()
        .any(|table| !systable::all(table, |_| ()).is_empty())
}

/// Waits while the catalog is outdated. Fails at once where nothing updates it.
pub(crate) fn wait_for_update() -> SqlResult<()> {
    let began = Instant::now();
    while must_wait() {
        if identity::here()?.is_none() {
            return Err(outdated().hint("Run ALTER EXTENSION pg_ha UPDATE."));
        }
        if began.elapsed() > LIMIT {
            return Err(
                outdated().hint("The primary updates it by itself. ha.doctor() says what holds that up.")
            );
        }
        if blocks_update()? {
            return Err(outdated()
                .with_code(Code::ERRCODE_T_R_SERIALIZATION_FAILURE)
                .more_detail("This transaction holds a lock that its update needs.")
                .hint("Retry the transaction."));
        }
        latch::pause(POLL_INTERVAL);
        session::accept_catalog_changes();
    }
    Ok(())
}

fn blocks_update() -> SqlResult<bool> {
    let supervisor = shmem::database().map_or(0, |database| database.supervisor_pid.load(Acquire));
    let query = "SELECT WHERE pg_catalog.pg_backend_pid() OPERATOR(pg_catalog.=) ANY (pg_catalog.pg_blocking_pids($1))";
    Ok(!spi::look_up(query, &[supervisor.into()], |_| Ok(()))?.is_empty())
}

fn outdated() -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "the catalog of extension \"pg_ha\" is outdated in this database"
    )
    .detail(format!(
        "pg_ha {} works on the catalog of {} or later.",
        Release::CURRENT,
        Release::PREVIOUS
    ))
}

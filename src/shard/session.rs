//! A user's session in a sharded cluster: gives the shards its settings, and its commits two phases where Citus would use
//! one. It also keeps COPY from leaving out lost shards.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::sql::{quote_identifier, quote_literal};
use pgrx::pg_sys::{self, NodeTag, Oid};

use super::citus;
use crate::group::sharded;
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement, as_extension_owner};
use crate::pg::{bgworker, held_locks, relation, server, session, spi, xact};

/// The server's settings that change what a statement returns or stores. Those of applications and extensions may too.
const SENT: [&str; 21] = [
    "DateStyle",
    "IntervalStyle",
    "TimeZone",
    "array_nulls",
    "backslash_quote",
    "bytea_output",
    "default_table_access_method",
    "default_text_search_config",
    "default_toast_compression",
    "extra_float_digits",
    "gin_fuzzy_search_limit",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "quote_all_identifiers",
    "row_security",
    SEARCH_PATH,
    "timezone_abbreviations",
    "transform_null_equals",
    "xmlbinary",
    "xmloption",
];

const SEARCH_PATH: &str = "search_path";

thread_local! {
    /// The settings that this transaction has sent, each with the statement that holds on the shards, if that is known.
    static ON_SHARDS: RefCell<BTreeMap<String, Option<String>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Whether [`ON_SHARDS`] has an element.
static HAS_SENT: AtomicBool = AtomicBool::new(false);
/// The transaction has run a distributed query that writes.
static HAS_WRITTEN: AtomicBool = AtomicBool::new(false);

/// Whether [`before_run`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn must_prepare(plan: &pg_sys::PlannedStmt) -> bool {
    sharded::is_member() && citus::is_distributed(plan)
}

/// Before a distributed query runs. Returns whether it has begun an implicit transaction block: outside a block, Citus
/// sends no settings, and commits a write to one shard at once.
pub(crate) fn before_run(plan: &pg_sys::PlannedStmt) -> SqlResult<bool> {
    if spi::is_running() || server::in_parallel_mode() {
        return Ok(false);
    }
    let writes = plan.commandType != pg_sys::CmdType::CMD_SELECT || plan.hasModifyingCTE;
    HAS_WRITTEN.fetch_or(writes, Relaxed);
    let settings = settings();
    let has_block = (!settings.is_empty() || writes && xact::wrote()) && xact::begin_implicit_block();
    send(settings)?;
    Ok(has_block)
}

/// A feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if !sharded::is_member() {
        return None;
    }
    match statement.node_tag() {
        // The user may have Citus send it.
        NodeTag::T_VariableSetStmt => doubt_settings(),
        NodeTag::T_CopyStmt | NodeTag::T_AlterTableStmt | NodeTag::T_CreateStmt
            if !spi::is_running() && !statement.is_subcommand() && citus::is_created() =>
        {
            or_raise(before_statement(statement.copied_table()));
        }
        // A delegated call would run without the settings.
        NodeTag::T_CallStmt if !xact::is_in_block() && !settings().is_empty() && citus::is_created() => {
            let is_delegated = or_raise(citus::is_delegated(statement.called_procedure()?));
            if is_delegated && xact::begin_implicit_block() {
                return Some(AfterStep::new(xact::end_implicit_block));
            }
        }
        _ => {}
    }
    None
}

/// Before a statement that the shards may run too. `copied`: the table that it copies out.
fn before_statement(copied: Option<Oid>) -> SqlResult<()> {
    let copied = match copied {
        Some(table) => citus::first_managed(vec![table])?,
        None => None,
    };
    if let Some(table) = copied.as_ref().filter(|table| table.has_lost_shards) {
        return Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "table {} has lost shards", table.name)
        .detail("Their group was removed by force, so the copy would lack their rows.")
        .hint("Restore the whole cluster, or drop the table. The other shards can still be queried by their keys."));
    }
    let settings = settings();
    if settings.is_empty() {
        return Ok(());
    }
    let has_block = xact::begin_implicit_block();
    send(settings)?;
    // The other statements begin them by themselves.
    if let Some(table) = &copied {
        citus::begin_remote_blocks(table)?;
    }
    if has_block {
        xact::end_implicit_block();
    }
    Ok(())
}

fn is_sent(name: &str) -> bool {
    match name.split_once('.') {
        Some((prefix, _)) => !matches!(prefix, "citus" | "ha") && !prefix.starts_with("pg_ha"),
        None => SENT.contains(&name),
    }
}

/// The statement for each setting that the shards need. One that was sent may have been reset since.
fn settings() -> BTreeMap<String, String> {
    let mut names = session::chosen_settings();
    names.retain(|name| is_sent(name));
    ON_SHARDS.with_borrow(|sent| names.extend(sent.keys().cloned()));
    names
        .into_iter()
        .map(|name| (name.clone(), statement_for(&name)))
        .collect()
}

fn statement_for(name: &str) -> String {
    let value = if name == SEARCH_PATH {
        Some(session::resolved_search_path()).filter(|schemas| !schemas.is_empty())
    } else {
        server::setting(name).map(|value| quote_literal(&value))
    };
    format!(
        "SET LOCAL {} = {}",
        quote_identifier(name),
        value.as_deref().unwrap_or("''")
    )
}

/// Sends those that have changed. Needs a transaction block if there are any.
fn send(settings: BTreeMap<String, String>) -> SqlResult<()> {
    let changed: Vec<String> = ON_SHARDS.with_borrow(|sent| {
        let changed = settings
            .iter()
            .filter(|(name, statement)| sent.get(*name).and_then(Option::as_ref) != Some(*statement));
        changed.map(|(_, statement)| statement.clone()).collect()
    });
    if !changed.is_empty() {
        citus::set_on_shards(&changed)?;
        ON_SHARDS.set(
            settings
                .into_iter()
                .map(|(name, statement)| (name, Some(statement)))
                .collect(),
        );
        HAS_SENT.store(true, Relaxed);
    }
    Ok(())
}

/// After the end of a subtransaction, whose settings Citus forgets, and after a SET.
pub(crate) fn doubt_settings() {
    if HAS_SENT.load(Relaxed) {
        ON_SHARDS.with_borrow_mut(|sent| sent.values_mut().for_each(|statement| *statement = None));
    }
}

/// Whether [`on_transaction_event`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn is_active() -> bool {
    HAS_SENT.load(Relaxed) || HAS_WRITTEN.load(Relaxed)
}

/// Runs before Citus's callback.
pub(crate) fn on_transaction_event(event: pg_sys::XactEvent::Type) {
    // Citus does not see a write to a table that it does not manage, or to a large object.
    if HAS_WRITTEN.swap(false, Relaxed) && event == pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT && xact::wrote()
    {
        or_raise(bgworker::with_latest_snapshot(|| {
            as_extension_owner(use_two_phases)
        }));
    }
    HAS_SENT.store(false, Relaxed);
    ON_SHARDS.take();
}

fn use_two_phases() -> SqlResult<()> {
    let written = held_locks::relations(pg_sys::RowExclusiveLock, relation::is_users);
    citus::first_managed(written)?.map_or(Ok(()), |table| citus::use_two_phases(&table))
}

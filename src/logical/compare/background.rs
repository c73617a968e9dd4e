//! Comparisons in a worker: the one of a join, and the scheduled ones. They store counts in `ha.comparisons`.
//!
//! The worker is in no transaction while the nodes scan, so it holds no snapshot.

use std::collections::BTreeMap;

use pg_ha_join::step::is_transient;
use pg_ha_model::redaction;
use pg_ha_model::text::count;
use pg_ha_replication::compare::BACKGROUND_READS;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::json;

use super::cluster::{Cluster, IN_FLIGHT, LOCAL, Reach};
use super::comparison::{Comparison, REFUSAL};
use super::progress::Purpose;
use super::results::{self, Outcome};
use super::{foreign_keys, small_tables};
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::{bgworker, spi};
use crate::{guc, shmem};

/// A group that this node subscribes to.
struct Provider {
    id: i32,
    name: String,
    sets: Vec<String>,
}

/// The providers, except those whose tables are still being copied.
fn providers() -> SqlResult<Vec<Provider>> {
    const QUERY: &str = "\
        SELECT n.node_id, n.group_name::text, s.replication_sets::text[] \
          FROM ha.subscription_catalog s JOIN ha.node_catalog n ON n.node_id = s.provider_node_id \
         WHERE NOT EXISTS (SELECT FROM ha.subscription_tables t \
                            WHERE t.subscription_id = s.subscription_id AND t.state <> 'ready') \
         ORDER BY 1";
    bgworker::read(|| spi::read(QUERY, &[], columns!(Provider: id, name, sets)))
}

/// Compares a joining node with its source. Only an error that a retry can cure is returned: what differs, or cannot be
/// compared, must not hold up the join.
pub(crate) fn compare_for_join(source: &str) -> SqlResult<()> {
    let found = providers()?.into_iter().find(|provider| provider.name == source);
    let Some(provider) = found.filter(|_| guc::compare_on_join()) else {
        return Ok(());
    };
    match compare_with(&provider, Purpose::Join) {
        Err(error) if !is_transient(&sqlstate_text(error.code())) => record_failure(&provider, error),
        outcome => outcome,
    }
}

/// Stores and logs that a run has failed as a whole.
fn record_failure(provider: &Provider, error: Report) -> SqlResult<()> {
    let arguments = || [provider.id.into(), reason(&error).into()];
    bgworker::read(|| spi::execute("SELECT ha.compare_record($1, NULL, 0, 0, $2)", &arguments()))?;
    error.log_as(&format!(
        "pg_ha could not compare with node \"{}\"",
        provider.name
    ));
    Ok(())
}

/// The main function of the compare worker, which does one scheduled run and exits.
pub(crate) fn run_scheduled() {
    let Some(local) = shmem::local_node() else { return };
    bgworker::connect(local.database_oid);
    if let Err(error) = bgworker::catch(scheduled).map_err(Report::from).flatten() {
        error.log_as("pg_ha could not finish the scheduled comparison");
    }
}

fn scheduled() -> SqlResult<()> {
    // The results need not wait for a standby.
    bgworker::set(c"synchronous_commit", c"off");
    let providers = providers()?;
    for provider in &providers {
        match compare_with(provider, Purpose::Schedule) {
            Err(error) if error.code() == Code::ERRCODE_QUERY_CANCELED => return Err(error),
            Err(error) => record_failure(provider, error)?,
            Ok(()) => {}
        }
    }
    if providers.is_empty() {
        Ok(())
    } else {
        foreign_keys::find_orphans()
    }
}

/// Compares the tables that this node receives from a provider, and records an event.
fn compare_with(provider: &Provider, purpose: Purpose) -> SqlResult<()> {
    let reach = match purpose {
        Purpose::Join => Reach::All,
        _ => Reach::Group(&provider.name),
    };
    let (mut cluster, started) =
        bgworker::read(|| -> SqlResult<_> { Ok((Cluster::connect(reach, purpose)?, spi::now_text()?)) })?;
    let other = cluster.number_of(&provider.name)?;
    let tables = cluster.tables_of_sets(other, &provider.sets)?;
    let (mut filtered, mut equal, mut batches) = (0, BTreeMap::new(), tables.chunks(small_tables::BATCH));
    for (done, table) in tables.iter().enumerate() {
        bgworker::handle_interrupts(0);
        if purpose == Purpose::Join && !guc::compare_on_join() {
            return Ok(());
        }
        cluster.progress.set_tables(done, tables.len());
        if done % small_tables::BATCH == 0 {
            equal =
                small_tables::equal_among(&mut cluster, batches.next().unwrap_or_default(), [LOCAL, other])?;
            results::record(
                &mut cluster,
                other,
                equal.iter().map(|(table, found)| (table, &found.outcome)),
            )?;
        }
        if equal.contains_key(table) {
            continue;
        }
        match compare_or_explain(&mut cluster, other, table)? {
            Some(outcome) => results::record(&mut cluster, other, [(table, &outcome)])?,
            None => filtered += 1,
        }
    }
    let summaries = bgworker::read(|| {
        // Results of tables that are no longer received.
        spi::execute(
            "DELETE FROM ha.comparison_results WHERE node_id = $1 AND compared_at < $2::timestamptz",
            &[cluster.origin(other).into(), started.as_str().into()],
        )?;
        results::summaries()
    })?;
    let summary = summaries
        .into_iter()
        .find(|summary| summary.node_name == provider.name);
    let (is_ok, mut text) = summary.map_or((true, "no table".to_owned()), |found| (found.is_ok, found.text));
    if filtered > 0 {
        let tables = count(filtered, "table", "tables");
        text.push_str(&format!("; skipped {tables} with a row filter"));
    }
    events::record(
        "compare",
        if is_ok { Severity::Info } else { Severity::Warning },
        &format!("compared with node \"{}\": {text}", provider.name),
        json!({"node_name": provider.name, "join": purpose == Purpose::Join}),
    );
    Ok(())
}

/// Turns an error that concerns only this table into its outcome. `None`: the table has a row filter.
fn compare_or_explain(cluster: &mut Cluster, other: usize, table: &str) -> SqlResult<Option<Outcome>> {
    let mut is_retry = false;
    loop {
        let error = match compare_table(cluster, other, table) {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        if error.code() != Code::ERRCODE_LOCK_NOT_AVAILABLE && is_transient(&sqlstate_text(error.code())) {
            return Err(error);
        }
        cluster.reset()?;
        if std::mem::replace(&mut is_retry, true) {
            error.log_as(&format!("pg_ha could not compare table {table}"));
            return Ok(Some(Outcome {
                error: Some(reason(&error)),
                ..Outcome::default()
            }));
        }
        // DDL may have been on its way.
        cluster.barrier(&[LOCAL, other])?;
    }
}

fn compare_table(cluster: &mut Cluster, other: usize, table: &str) -> SqlResult<Option<Outcome>> {
    let mut comparison = Comparison::prepare(cluster, table, [LOCAL, other])?;
    if comparison.reject_filtered().is_err() {
        return Ok(None);
    }
    comparison.max_reads = BACKGROUND_READS;
    while comparison.next_batch(cluster)?.is_some() {
        bgworker::handle_interrupts(0);
    }
    Ok(Some(comparison.outcome))
}

/// An error as `pg_monitor` may see it. Only the comparison's own refusals and errors of servers are known to quote no row.
fn reason(error: &Report) -> String {
    let (message, whole) = (error.message(), error.to_string());
    match error.detail_text() {
        Some(detail) if message.starts_with(REFUSAL) => detail.to_owned(),
        Some(IN_FLIGHT) => message.to_owned(),
        _ if redaction::error(&whole) == whole => message.to_owned(),
        _ => format!(
            "error with SQLSTATE {}; see the server log",
            sqlstate_text(error.code())
        ),
    }
}

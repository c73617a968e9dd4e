//! Conflict reporting: writes `ha.conflict_history`, counts conflicts, and logs them at a limited rate.
//!
//! The history is written in the transaction that had the conflict, so it commits or aborts with it. Counters and log
//! messages follow after the commit.

use std::collections::HashMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use pg_ha_model::NodeId;
use pg_ha_replication::conflict::types::Version;
use pgrx::prelude::*;

use super::exec::target::Target;
use super::resolve::DetectedConflict;
use crate::guc;
use crate::logical::apply::history::{self, HistoryEntry, RowWriter};
use crate::node::events::{self, Severity};
use crate::pg::datum::to_server;
use crate::pg::spi;
use crate::shmem::layout::{self, Subscription, TableCounters};
use crate::shmem::{self};

/// Reports that the provider copied a table from another node, so that this node lacks those rows.
pub(super) fn copied_on_provider(shared: &Subscription, schema: &str, name: &str) {
    let subscription = shared.text.read(|text| text.name.as_str().to_owned());
    let table = pgrx::spi::quote_qualified_identifier(schema, name);
    let what = format!("table {table} of subscription \"{subscription}\" was copied on the provider");
    let detail = "The copied rows, and the changes made during the copy, were not forwarded.";
    let hint = "Run ha.sub_resync_table() to copy them to this node.";
    report!(ERRCODE_SUCCESSFUL_COMPLETION, "pg_ha {what}")
        .detail(detail)
        .hint(hint)
        .log();
    events::record(
        "table_copied_on_provider",
        Severity::Warning,
        &format!("{what}. {detail} {hint}"),
        serde_json::json!({ "subscription": subscription, "table": table }),
    );
}

/// Shortest time between log messages. The counters include all conflicts.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// A version for the log: the node's name, or its number if it is not known here, and the commit time.
fn describe(version: Version) -> String {
    let nodes = shmem::nodes();
    let node = nodes
        .iter()
        .find(|node| NodeId::new(node.node_id).ok() == Some(version.origin));
    let node = node.map_or_else(
        || version.origin.to_string(),
        |node| format!("\"{}\"", node.node_name.as_str()),
    );
    format!("of node {node} at {}", crate::pg::time_text(version.timestamp.0))
}

/// The size limit of a row in the conflict history, in bytes; None if no history is kept.
pub(super) fn row_size_limit() -> Option<usize> {
    (guc::max_conflicts() > 0).then(guc::conflict_max_row_size)
}

/// The conflicts of one subscription.
pub(super) struct ConflictLog {
    shared: &'static Subscription,
    last_line: Option<Instant>,
    unlogged: u64,
    /// The open transaction's number of conflicts, by table.
    of: Vec<(Option<&'static TableCounters>, u64)>,
    /// The log message for the first of them.
    line: Option<String>,
    subscription: Vec<u8>,
    /// Names of nodes in the server's encoding, as of a generation of the catalogs.
    names: HashMap<NodeId, Vec<u8>>,
    generation: u64,
}

impl ConflictLog {
    pub(super) fn new(shared: &'static Subscription, subscription: &str) -> ConflictLog {
        ConflictLog {
            shared,
            last_line: None,
            unlogged: 0,
            of: Vec::new(),
            line: None,
            subscription: to_server(subscription),
            names: HashMap::new(),
            generation: 0,
        }
    }

    /// Records a resolved conflict. `origin_lsn`: the end of the remote transaction on its origin.
    pub(super) fn record(
        &mut self,
        detected: &DetectedConflict,
        target: &Target,
        (remote, origin_lsn): (Version, u64),
        counters: Option<&'static TableCounters>,
    ) -> Result<(), spi::Error> {
        let (conflict, here) = (detected.conflict, detected.here);
        if let Some(rows) = &detected.rows {
            self.refresh_names();
            for version in here.iter().chain([&remote]) {
                self.names
                    .entry(version.origin)
                    .or_insert_with(|| to_server(&version.origin.to_string()));
            }
            let writer = |version: Version| RowWriter {
                node: self.names.get(&version.origin).map_or(&[], Vec::as_slice),
                time: version.timestamp.0,
            };
            let written = history::write(&HistoryEntry {
                subscription: &self.subscription,
                relation: target.oid,
                relation_name: &to_server(&target.name),
                conflict_type: conflict.kind.as_str(),
                resolution: conflict.resolution.as_str(),
                rows,
                local: here.map(writer),
                remote: writer(remote),
                remote_lsn: origin_lsn,
            });
            if !written {
                return Err(spi::Error::Content {
                    table: "ha.conflict_history",
                    reason: "it is missing or has other columns than this library knows".to_owned(),
                });
            }
        }
        let same = |known: Option<&'static TableCounters>| {
            known.map(std::ptr::from_ref) == counters.map(std::ptr::from_ref)
        };
        match self.of.iter_mut().rev().find(|(known, _)| same(*known)) {
            Some((_, count)) => *count += 1,
            None => self.of.push((counters, 1)),
        }
        if self.line.is_none() && self.last_line.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            let against = here.map_or_else(String::new, |here| format!(", local version {}", describe(here)));
            self.line = Some(format!(
                "pg_ha conflict {} on table {}: {} (remote change {}{against})",
                conflict.kind.as_str(),
                target.name,
                conflict.resolution.as_str(),
                describe(remote)
            ));
        }
        Ok(())
    }

    /// The transaction is committed.
    pub(super) fn publish(&mut self) {
        let mut count = 0;
        for (table, of_table) in self.of.drain(..) {
            count += of_table;
            if let Some(table) = table {
                table.conflicts.fetch_add(of_table, Relaxed);
            }
        }
        if count == 0 {
            return;
        }
        self.shared.conflicts.fetch_add(count, Relaxed);
        let Some(line) = self.line.take() else {
            self.unlogged += count;
            return;
        };
        let more = match core::mem::replace(&mut self.unlogged, count - 1) {
            0 => String::new(),
            unlogged => format!("; {unlogged} more since the last such line"),
        };
        log!("{line}{more}");
        self.last_line = Some(Instant::now());
    }

    /// Resets the transaction's state after an abort.
    pub(super) fn reset(&mut self) {
        self.of.clear();
        self.line = None;
    }

    fn refresh_names(&mut self) {
        let now = shmem::database().map_or(0, |database: &layout::Database| {
            database.seen_generation.load(Acquire)
        });
        if self.names.is_empty() || self.generation != now {
            self.generation = now;
            let nodes = shmem::nodes();
            self.names = nodes
                .iter()
                .filter_map(|view| {
                    let id = NodeId::new(view.node_id).ok()?;
                    Some((id, to_server(view.node_name.as_str())))
                })
                .collect();
        }
    }
}

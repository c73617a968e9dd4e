//! DDL that a failover under the policy `async` has lost.
//!
//! If another group has such an entry, the applier that waits for it fetches it. If none has, the votes still name its
//! position, and the next holder of the DDL lock goes on from the position that the groups really have.

use std::collections::BTreeMap;

use super::entry::replay;
use crate::logical::catalog::ddl_log::{self, Entry};
use crate::logical::catalog::membership::extension_relation;
use crate::logical::ddl::links::{self, Link};
use crate::logical::ddl::protocol::{Reply, Request};
use crate::logical::ddl::waits::{BLOCKER_CHECK_INTERVAL, Deadline};
use crate::logical::ddl::{bookkeeping, local_identity};
use crate::logical::wait::position;
use crate::node::catalog;
use crate::node::events::{self, Severity};
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::{bgworker, latch, server};

fn entries_after(link: &mut Link, after: i64) -> SqlResult<Vec<Entry>> {
    match link.ask(&Request::Entries { after })? {
        Reply::Entries(entries) => Ok(entries),
        _ => Err(link.unexpected()),
    }
}

fn warn(message: &str) {
    pgrx::log!("pg_ha: {message}");
    events::record("ddl", Severity::Warning, message, serde_json::json!({}));
}

/// Whether every group answers, and none has DDL after this position.
fn is_highest(position: i64, links: &mut [Link]) -> bool {
    // All are asked, since a group that has more also announces it in its stream.
    let is_level = |link: &mut Link| {
        !link.has_failed_recently() && entries_after(link, position).is_ok_and(|entries| entries.is_empty())
    };
    links.iter_mut().map(is_level).filter(|level| !level).count() == 0
}

/// The cluster's DDL position, if it is below `named`, which the votes name. For the holder of the DDL lock.
pub(crate) fn real_position(
    named: i64,
    links: &mut [Link],
    deadline: &mut Deadline,
) -> SqlResult<Option<i64>> {
    let position = ddl_log::position();
    if position >= named || !is_highest(position, links) {
        return Ok(None);
    }
    // A group may still be replaying what it received from the lost primary.
    let mut markers = BTreeMap::from([(local_identity()?.group_name, position::write_marker())]);
    let request = Request::Freeze {
        attempt: String::new(),
        tables: Vec::new(),
        terms: None,
    };
    for link in links.iter_mut() {
        let Reply::Frozen { marker, .. } = link.ask_until(&request, deadline)? else {
            return Err(link.unexpected());
        };
        markers.insert(link.group.clone(), marker);
    }
    let request = Request::Drain {
        markers: markers.clone(),
        cancel: false,
        terms: None,
    };
    for link in links.iter_mut() {
        let is_applied = || position::is_applied(link.subscription_id, markers[&link.group]);
        if !latch::poll(BLOCKER_CHECK_INTERVAL * 40, is_applied) {
            return Ok(None);
        }
        link.ask_until(&request, deadline)?;
    }
    if ddl_log::position() != position || !is_highest(position, links) {
        return Ok(None);
    }
    warn(&format!(
        "DDL {} to {named} was lost in a failover; no group has it",
        position + 1
    ));
    Ok(Some(position))
}

/// Applies the provider's entries up to a position that it has announced, as far as no stream can still bring them:
/// those of this group, and those of the provider, which precede the announcement. Between an applier's transactions.
pub(crate) fn fetch(subscription_id: i32, sets: &[String], announced: i64) -> SqlResult<()> {
    let entries = bgworker::read(|| {
        links::with_current(|links| {
            let others: Vec<String> = (links
                .iter()
                .filter(|link| link.subscription_id != subscription_id))
            .map(|link| link.group.clone())
            .collect();
            let Some(provider) = links
                .iter_mut()
                .find(|link| link.subscription_id == subscription_id)
            else {
                return Ok(Vec::new());
            };
            let nodes = catalog::all()?;
            let is_lost = |entry: &Entry| {
                let mut streamed = nodes.iter().filter(|node| others.contains(&node.group_name));
                entry.id <= Some(announced) && streamed.all(|node| node.node_name != entry.origin)
            };
            // The applier goes on waiting, and asks again.
            let entries = entries_after(provider, ddl_log::position()).unwrap_or_default();
            Ok(entries.into_iter().take_while(is_lost).collect())
        })
    })?;
    // The provider can have DDL of this group while its commit still waits for a synchronous subscriber.
    let is_quiet = || extension_relation(c"schema_state").is_some_and(server::try_lock_against_writers);
    if entries.is_empty() || !bgworker::in_transaction(is_quiet)? {
        return Ok(());
    }
    for entry in &entries {
        // Raised, so that the transaction aborts.
        let applied = bgworker::in_transaction(|| {
            let state = or_raise(replay(entry, entry.runs_in(sets)));
            bookkeeping::announce_position();
            state
        })?;
        if applied.is_some() {
            warn(&format!(
                "{} of node \"{}\" was lost in a failover and fetched from another group, without the rows of its \
                 transaction",
                entry.tag, entry.origin
            ));
        }
    }
    Ok(())
}

//! `ha.sub_create`: the local node subscribes to another one.
//!
//! The order of the steps matters:
//!
//! 1. Validate this node and the provider, without changing anything.
//! 2. Register this node on the provider and create the slot there. Both can be undone.
//! 3. Write the local catalogs. This comes last because slot creation waits for the provider's running transactions:
//!    two nodes that subscribe to each other would deadlock if each held a transaction id.
//!
//! If the transaction rolls back, the abort callback undoes step 2.

pub(crate) mod alter;
pub(crate) mod fetch_row;
mod first_subscription;
mod forward_origins;
pub(crate) mod native;
pub(crate) mod options;
pub(crate) mod slots;
pub(crate) mod tablesync;

use std::collections::HashMap;

use pg_ha_join::step::Step;
use pg_ha_model::slot_name::fingerprint;
use pg_ha_replication::dump_script::column_order;
use pg_ha_replication::subscription_options::SubscriptionOptions;
use serde_json::json;

use crate::guc;
use crate::logical::catalog::subscriptions::{self, Subscription};
use crate::logical::catalog::{copied_progress, join_state, origins, pending_cleanup, subscription_names};
use crate::logical::conflict_rules as rules;
use crate::logical::dormancy;
use crate::logical::repset::sequences;
use crate::logical::supervisor::remote_cleanup;
use crate::logical::tablesync::schema_restore::{extensions, reordered_tables};
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::local::{require_local_node, require_origin, require_updated_primary};
use crate::node::peer::connection::{Peer, Purpose, parse_dsn};
use crate::node::peer::dsn_checks;
use crate::node::peer::handshake::{self, Request, Response};
use crate::node::prerequisites;
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{SqlResult, quoted_list};
use crate::pg::libpq::InterruptMode;
use crate::pg::{server, xact};
use crate::shmem::{self, tombstone_hints};

/// The arguments of `ha.sub_create`.
pub(crate) struct NewSubscription {
    pub(crate) name: String,
    pub(crate) dsn: String,
    pub(crate) sets: Vec<String>,
    pub(crate) synchronize_structure: bool,
    /// The dump for that, if the caller has it already.
    pub(crate) schema: Option<String>,
    pub(crate) synchronize_data: bool,
    pub(crate) forwarded: Vec<String>,
    /// In microseconds.
    pub(crate) apply_delay: i64,
    pub(crate) enabled: bool,
}

/// Keeps other transactions from creating a subscription of this name.
fn lock_name(name: &str) -> SqlResult<()> {
    if !AdvisoryLock::exclusive(fingerprint(&format!("ha.sub_create {name}")).cast_signed()).try_lock(false) {
        return Err(report!(
            ERRCODE_OBJECT_IN_USE,
            "subscription \"{name}\" is being created by another session"
        )
        .detail("That session's transaction has not ended yet.")
        .hint("Wait for it to end, or choose another name."));
    }
    Ok(())
}

/// Moves the progress back if the new slot starts before it, and warns of that.
fn rewind_progress(provider: &Node, slot_lsn: u64) -> SqlResult<()> {
    if origins::rewind_progress(&provider.node_uid, slot_lsn)? {
        report!(
            ERRCODE_WARNING,
            "node \"{}\" was restored to an earlier state",
            provider.node_name
        )
        .detail("This node has applied changes that the provider no longer has.")
        .hint("Resynchronize the provider's tables with ha.sub_resync_table(), or reconcile them manually.")
        .warn();
    }
    Ok(())
}

fn require_some_set(sets: &[String]) -> SqlResult<()> {
    if sets.is_empty() {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "argument \"replication_sets\" must not be empty"
        )
        .detail("A subscription without replication sets receives nothing.")
        .hint("Name at least one of the provider's sets, or omit the argument."));
    }
    Ok(())
}

/// Creates a subscription and returns its id.
pub(crate) fn sub_create(new: NewSubscription) -> SqlResult<i32> {
    let NewSubscription {
        name,
        dsn,
        sets,
        synchronize_structure,
        schema,
        synchronize_data,
        forwarded,
        apply_delay,
        enabled,
    } = new;
    require_some_set(&sets)?;
    parse_dsn(&dsn)?;

    require_updated_primary("create a subscription")?;
    let local = require_local_node()?;
    let existing = subscriptions::all()?;
    require_capacity(&name, &existing)?;
    lock_name(&name)?;

    let mut peer = Peer::connect(&dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    let (provider, response) = validate_provider(&mut peer, &local, &existing, &sets)?;
    let known_there: Vec<String> = response.nodes.iter().map(|node| node.node_name.clone()).collect();
    forward_origins::require(&forwarded, &known_there, &provider.node_name, &local.node_name)?;
    let further = response.further_database.as_deref();
    let slot = slots::name(require_origin()?.node_id, &name, further, &provider.node_uid)?;
    dormancy::wake_for_group()?;
    register_on_provider(&mut peer, &dsn, &slot, &local, (&provider, &response.nodes))?;
    tombstone_hints::subscription_begins();
    xact::on_abort(tombstone_hints::subscription_has_begun);
    // A separate callback, so that it runs even if another one fails after the commit.
    xact::after_commit(|| {
        // This comes first: it makes backends record all tombstones until the supervisor knows the subscription.
        shmem::catalog_changed();
        tombstone_hints::subscription_has_begun();
    });
    if existing.is_empty() {
        first_subscription::wait_for_provider(&provider)?;
    }
    let slot_lsn = slots::create(&dsn, &slot)?;
    // After slot creation: for a table that joins a set later, the slot has every change since it joined.
    let to_copy = if synchronize_data {
        tablesync::published(&mut peer, &sets, None)?
    } else {
        Vec::new()
    };
    // Sequences in the sets are fetched even without a copy: values sent before the slot existed are not sent again.
    let sequences = match join_state::read()?.map(|join| join.step) {
        // A joining node has no sequences yet, and fetches their values in a later step.
        Some(Step::Slots) => Vec::new(),
        _ => sequences::fetch(&mut peer, &sets, synchronize_data && synchronize_structure)?,
    };
    let their_rules = rules::fetch(&mut peer)?;
    let (extensions, reordered) = if synchronize_structure {
        (extensions(&mut peer)?, reordered_tables(&mut peer)?)
    } else {
        (Vec::new(), Vec::new())
    };
    let is_other_version = synchronize_structure && schema.is_none() && !peer.has_same_major()?;
    drop(peer);
    // DDL is not replicated, so dump the schema as late as possible, but before the first local write.
    if synchronize_structure {
        let script = schema.map_or_else(|| tablesync::dump_schema(&dsn, is_other_version), Ok)?;
        tablesync::restore_schema(&column_order::keep(script, &reordered), extensions)?;
        rules::adopt(&their_rules)?;
    }
    let theirs = format!("node \"{}\"", provider.node_name);
    rules::warn_of_differences(&their_rules, &theirs)?;
    handshake::merge(&response.nodes, Some(&provider.node_uid), &local, &theirs)?;
    // Only the lock of the merge keeps multi-master from becoming dormant.
    dormancy::wake_for_group()?;
    let new = Subscription {
        id: 0,
        name: name.clone(),
        provider_node_id: provider.node_id,
        provider_dsn: dsn,
        slot_name: slot.clone(),
        enabled,
        replication_sets: sets,
        forward_origins: forwarded,
        apply_delay,
        options: SubscriptionOptions::default(),
    };
    warn_of_gap(&provider, slot_lsn)?;
    rewind_progress(&provider, slot_lsn)?;
    let id = subscriptions::insert(&new, slot_lsn)?;
    sequences::set_all(&sequences)?;
    if synchronize_data {
        subscriptions::set_synchronizes_data(id)?;
    }
    tablesync::request_copies(id, &to_copy)?;
    xact::after_commit(move || {
        subscription_names::add(&name);
        events::record(
            "subscription_created",
            Severity::Info,
            &format!(
                "subscription \"{name}\" to node \"{}\" was created",
                provider.node_name
            ),
            json!({"subscription_id": id, "provider": provider.node_name, "slot": slot}),
        );
    });
    Ok(id)
}

/// Restores a provider's schema as [`sub_create`] does, and nothing else. `schema`: its dump, if the caller has one.
pub(crate) fn copy_schema(peer: &mut Peer, dsn: &str, schema: Option<String>) -> SqlResult<()> {
    let script = match schema {
        Some(script) => script,
        None => tablesync::dump_schema(dsn, !peer.has_same_major()?)?,
    };
    let script = column_order::keep(script, &reordered_tables(peer)?);
    tablesync::restore_schema(&script, extensions(peer)?)
}

/// Warns about tables that were copied from another node before this slot existed. They lack any change of this
/// provider that the other node had not yet applied and that precedes the slot.
fn warn_of_gap(provider: &Node, slot_lsn: u64) -> SqlResult<()> {
    let (count, example) = copied_progress::tables_behind(&provider.node_uid, slot_lsn)?;
    if let (true, Some(example)) = (count > 0, example) {
        report!(ERRCODE_WARNING, "changes of node \"{}\" may be missing in {} copied from another node", provider.node_name, pg_ha_model::text::count(count, "table", "tables"))
        .detail(format!(
            "Table {example} was copied before that node had applied all changes that precede the new slot."
        ))
        .hint("Resynchronize these tables with ha.sub_resync_table(). To avoid this, first subscribe to all other \
         nodes with enabled => false.")
        .warn();
    }
    Ok(())
}

fn require_capacity(name: &str, existing: &[Subscription]) -> SqlResult<()> {
    if existing.iter().any(|subscription| subscription.name == name) {
        return Err(
            report!(ERRCODE_DUPLICATE_OBJECT, "subscription \"{name}\" already exists")
                .detail("Names of subscriptions are unique within a node.")
                .hint("Choose another name, or drop the existing subscription with ha.sub_drop()."),
        );
    }
    if existing.len() >= usize::try_from(guc::max_subscriptions()).unwrap_or_default() {
        return Err(report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "too many subscriptions")
            .detail(format!(
                "The number of subscriptions is {}, and ha.max_subscriptions is {}.",
                existing.len(),
                guc::max_subscriptions()
            ))
            .hint("Raise ha.max_subscriptions in postgresql.conf and restart the server."));
    }
    let load = prerequisites::ReplicationLoad {
        subscriptions: existing.len() + 1,
        subscribers: catalog::provider_slots()?.len(),
        origins: origins::count()?,
    };
    prerequisites::require(prerequisites::server_checks(load), None)
}

/// Validates the provider without changing anything.
fn validate_provider(
    peer: &mut Peer,
    local: &Node,
    existing: &[Subscription],
    sets: &[String],
) -> SqlResult<(Node, Response)> {
    let facts = peer.query(
        "SELECT pg_catalog.current_database()::text, pg_catalog.pg_is_in_recovery()::text, \
                EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'pg_ha')::text",
        &[],
    )?;
    let mut facts = facts.into_iter().flatten().map(Option::unwrap_or_default);
    let database = facts.next().unwrap_or_default();
    let is = |fact: Option<String>| fact.as_deref() == Some("true");
    let (standby, installed) = (is(facts.next()), is(facts.next()));
    if !installed {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "extension \"pg_ha\" is not installed on the provider"
        )
        .detail(format!(
            "It is missing from database \"{database}\" at {}.",
            peer.name()
        ))
        .hint("Run in that database: CREATE EXTENSION pg_ha; SELECT ha.node_create('<name>', '<dsn>');"));
    }
    if standby {
        return Err(
            report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "provider is a standby")
                .detail(format!("The server at {} is in recovery.", peer.name()))
                .hint("Pass the connection string of its primary."),
        );
    }
    dsn_checks::require_role(peer)?;
    require_settings(peer)?;
    let response = handshake::ask(peer, &Request::default())?;
    let provider = require_compatible(peer, &response, local, &database)?;
    if let Some(other) = existing
        .iter()
        .find(|subscription| subscription.provider_node_id == provider.node_id)
    {
        return Err(report!(
            ERRCODE_DUPLICATE_OBJECT,
            "subscription to node \"{}\" already exists",
            provider.node_name
        )
        .detail(format!("It is subscription \"{}\".", other.name))
        .hint("Add replication sets to it with ha.sub_add_repset(), or drop it first."));
    }
    let theirs = format!("node \"{}\"", provider.node_name);
    handshake::plan(
        &catalog::all()?,
        &response.nodes,
        Some(&provider.node_uid),
        &theirs,
    )?;
    require_sets(peer, sets)?;
    Ok((provider, response))
}

/// Checks that the provider's settings allow another slot. These are the checks of `ha.node_create`.
fn require_settings(peer: &mut Peer) -> SqlResult<()> {
    let rows = peer.query(
        "SELECT name, setting FROM pg_catalog.pg_settings \
          UNION ALL SELECT '', pg_catalog.count(*)::text FROM pg_catalog.pg_replication_slots",
        &[],
    )?;
    let settings: HashMap<String, String> = rows
        .into_iter()
        .filter_map(|row| match <[Option<String>; 2]>::try_from(row) {
            Ok([Some(name), Some(setting)]) => Some((name, setting)),
            _ => None,
        })
        .collect();
    let slots = settings.get("").and_then(|count| count.parse().ok()).unwrap_or(0);
    let get = |name: &str| settings.get(name).cloned();
    prerequisites::require(
        prerequisites::provider_checks(&prerequisites::SettingLookup(&get), slots + 1, 1),
        Some(peer.name()),
    )
}

fn require_compatible(peer: &Peer, response: &Response, local: &Node, database: &str) -> SqlResult<Node> {
    let Some(provider) = response.node.clone() else {
        return Err(
            report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "provider is not a node")
                .detail(format!(
                    "Database \"{database}\" at {} has the extension, but no node was created in it.",
                    peer.name()
                ))
                .hint("Run in that database: SELECT ha.node_create('<name>', '<dsn>');"),
        );
    };
    // The origin is the node that created the group, whichever member responds.
    let provider = response.bootstrap_node().cloned().unwrap_or(provider);
    if provider.node_uid == require_origin()?.node_uid {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "a node cannot subscribe to itself"
        )
        .detail(format!(
            "{} belongs to this node's group \"{}\".",
            peer.name(),
            local.group_name
        ))
        .hint("Pass the connection string of another node."));
    }
    if response.encoding != server::encoding() {
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "provider and subscriber have different encodings"
        )
        .detail(format!(
            "Node \"{}\" has {}, this database has {}.",
            provider.node_name,
            response.encoding,
            server::encoding()
        ))
        .hint("Replicate between databases of the same encoding."));
    }
    Ok(provider)
}

/// Fails if the provider lacks one of the sets.
pub(super) fn require_sets(peer: &mut Peer, sets: &[String]) -> SqlResult<()> {
    let rows = peer.query(
        "SELECT set_name::text FROM ha.replication_sets ORDER BY set_id",
        &[],
    )?;
    let known: Vec<String> = rows.into_iter().flatten().flatten().collect();
    match sets.iter().find(|set| !known.contains(set)) {
        None => Ok(()),
        Some(missing) => Err(report!(
            ERRCODE_UNDEFINED_OBJECT,
            "replication set \"{missing}\" does not exist on the provider"
        )
        .detail(format!(
            "{} has replication sets {}.",
            peer.name(),
            quoted_list(known.iter().map(String::as_str))
        ))
        .hint("Create the set on the provider with ha.repset_create(), or omit it.")),
    }
}

/// Registers the local node and the nodes that it knows on the provider. Also arranges for this, and the slot created
/// next, to be undone if the transaction rolls back or this server crashes before the commit.
fn register_on_provider(
    peer: &mut Peer,
    dsn: &str,
    slot: &str,
    local: &Node,
    (provider, known_there): (&Node, &[Node]),
) -> SqlResult<()> {
    let nodes = catalog::all()?;
    let nodes_to_remove: Vec<String> = nodes
        .iter()
        .map(|node| &node.node_uid)
        .filter(|uid| !known_there.iter().any(|known| known.node_uid == **uid))
        .cloned()
        .collect();
    pending_cleanup::begin(dsn, slot, &provider.node_uid, &nodes_to_remove)?;
    undo_on_abort(dsn, slot, peer.name());
    let (dsn, slot) = (dsn.to_owned(), slot.to_owned());
    xact::after_commit(move || pending_cleanup::done(&dsn, &slot));
    // The provider may have to wake multi-master first.
    peer.set_timeout(guc::slot_timeout())?;
    handshake::ask(
        peer,
        &Request {
            from: Some(local.node_uid.clone()),
            nodes,
            ..Request::default()
        },
    )?;
    Ok(peer.set_timeout(guc::connect_timeout())?)
}

fn undo_on_abort(dsn: &str, slot: &str, provider: &str) {
    let (dsn, slot, provider) = (dsn.to_owned(), slot.to_owned(), provider.to_owned());
    xact::on_abort(move || {
        let Some(entry) = pending_cleanup::find(&dsn, &slot) else {
            return;
        };
        if let Err(error) = remote_cleanup::undo(&entry, &[]) {
            if entry.slot_made {
                slots::warn_not_dropped(&slot, &provider, error);
            }
            pending_cleanup::try_later(entry);
        }
    });
}

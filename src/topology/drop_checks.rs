//! Checks that run before a database is dropped, renamed, moved or copied, and before the extension is dropped.

use pg_ha_model::text::count;

use super::standby_slots;
use crate::logical::catalog::{subscription_names, subscriptions};
use crate::node::catalog;
use crate::node::identity::{self, Identity};
use crate::node::local::local_node;
use crate::pg::error::{SqlResult, quoted_list};
use crate::pg::server;
use crate::shmem;

/// The identity of a replicated database, and whether that is a further one.
fn node_in(oid: u32) -> SqlResult<Option<(Identity, bool)>> {
    let is_further = shmem::databases::further()
        .iter()
        .any(|further| further.oid == oid);
    let identity = if shmem::databases::is_further() {
        identity::on_disk()?
    } else {
        identity::current()?
    };
    let own = server::system_identifier().to_string();
    let identity = identity
        .filter(|identity| identity.system_identifier == own && (is_further || identity.database_oid == oid));
    Ok(identity.map(|identity| (identity, is_further)))
}

const REMOVE_FURTHER: &str = "Stop replicating it with \"pg_ha database remove\" first.";

/// Rejects DROP DATABASE for a replicated database. Runs in another database.
pub(crate) fn database(oid: u32) -> SqlResult<()> {
    let Some((identity, is_further)) = node_in(oid)? else {
        return Ok(());
    };
    let name = server::database_name(oid).unwrap_or(identity.database);
    let subscriptions = subscription_names::list(oid);
    let slots = catalog::provider_slots_of(oid)?;
    let mut steps: Vec<String> = subscriptions
        .iter()
        .map(|subscription| format!("SELECT ha.sub_drop({});", pgrx::spi::quote_literal(subscription)))
        .collect();
    steps.push(format!(
        "SELECT ha.node_drop({});",
        pgrx::spi::quote_literal(&identity.node_name)
    ));
    Err(report!(
        ERRCODE_OBJECT_IN_USE,
        "cannot drop database \"{name}\" because it is replicated"
    )
    .detail(format!(
        "It is node \"{}\" with {}{}{} and {} that other nodes read from.",
        identity.node_name,
        count(subscriptions.len(), "subscription", "subscriptions"),
        if subscriptions.is_empty() { "" } else { ": " },
        quoted_list(subscriptions.iter().map(String::as_str)),
        count(slots.len(), "slot", "slots")
    ))
    .hint(format!(
        "{} the subscriptions to it on other nodes, then run in that database: {}",
        if is_further {
            format!("{REMOVE_FURTHER} Or drop")
        } else {
            "Drop".to_owned()
        },
        steps.join(" ")
    )))
}

/// A command that PostgreSQL runs only while no other session is connected to the database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExclusiveCommand {
    Rename,
    SetTablespace,
    UseAsTemplate,
}

/// Rejects such a command for a replicated database, to which pg_ha's workers are always connected. PostgreSQL would wait
/// for five seconds and then blame "other users".
pub(crate) fn exclusive_use(oid: u32, command: ExclusiveCommand) -> SqlResult<()> {
    let Some((identity, is_further)) = node_in(oid)? else {
        return Ok(());
    };
    let name = server::database_name(oid).unwrap_or(identity.database);
    let done = match command {
        ExclusiveCommand::Rename => "renamed",
        ExclusiveCommand::SetTablespace => "moved to another tablespace",
        ExclusiveCommand::UseAsTemplate => "used as a template",
    };
    let others = if shmem::is_group_of_several() {
        "its subscriptions and the other members of its group"
    } else {
        "its subscriptions"
    };
    let drop_node = format!(
        "drop {others}, run SELECT ha.node_drop({}) in that database, and create the node again afterwards. Replication \
         sets and conflict rules are kept.",
        pgrx::spi::quote_literal(&identity.node_name)
    );
    Err(report!(
        ERRCODE_OBJECT_IN_USE,
        "database \"{name}\" is a pg_ha node and cannot be {done}"
    )
    .detail(format!(
        "The workers of node \"{}\" stay connected to it, and other nodes connect to it by name.",
        identity.node_name
    ))
    .hint(match command {
        ExclusiveCommand::UseAsTemplate if is_further => "Copy it with pg_dump.".to_owned(),
        _ if is_further => REMOVE_FURTHER.to_owned(),
        ExclusiveCommand::Rename => format!("To rename it, {drop_node}"),
        ExclusiveCommand::SetTablespace => {
            format!("Move its tables with ALTER TABLE ALL IN TABLESPACE. Or {drop_node}")
        }
        ExclusiveCommand::UseAsTemplate => format!("Copy it with pg_dump. Or {drop_node}"),
    }))
}

/// Rejects DROP EXTENSION pg_ha while this database is a node or has subscriptions or pg_ha slots.
pub(crate) fn extension() -> SqlResult<()> {
    let reject = |detail: String, hint: String| {
        Err(report!(
            ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            "cannot drop extension \"pg_ha\" because it is in use"
        )
        .detail(detail)
        .hint(hint))
    };
    let subscriptions = subscriptions::all()?;
    if let Some(first) = subscriptions.first() {
        return reject(
            format!(
                "This database has subscriptions: {}.",
                quoted_list(
                    subscriptions
                        .iter()
                        .map(|subscription| subscription.name.as_str())
                )
            ),
            format!(
                "Drop them first: SELECT ha.sub_drop({})",
                pgrx::spi::quote_literal(&first.name)
            ),
        );
    }
    if let Some(node) = local_node()? {
        return reject(
            format!("This database is node \"{}\".", node.node_name),
            format!(
                "Drop the node first: SELECT ha.node_drop({})",
                pgrx::spi::quote_literal(&node.node_name)
            ),
        );
    }
    let slots: Vec<String> = catalog::provider_slots()?
        .into_iter()
        .map(|(slot, _)| slot)
        .collect();
    if let Some(first) = slots.first() {
        return reject(
            format!(
                "Slots of this database use its output plugin: {}.",
                quoted_list(slots.iter().map(String::as_str))
            ),
            format!(
                "Drop them first: SELECT pg_drop_replication_slot({})",
                pgrx::spi::quote_literal(first)
            ),
        );
    }
    // A node that was dropped long ago may have left these behind. If another database is the node, they are its own.
    if identity::current()?.is_none() {
        standby_slots::drop_all()?;
    }
    Ok(())
}

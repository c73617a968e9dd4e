//! `ha.sub_alter_options`.
//!
//! The subscription's workers restart with the new options once the transaction commits.

use pg_ha_replication::subscription_options::{KEYS, SubscriptionOptionError};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::{Value, json};

use super::{alter, forward_origins};
use crate::logical::catalog::subscriptions::{self, Subscription};
use crate::node::catalog;
use crate::node::events::{self, Severity};
use crate::node::local::require_local_node;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{server, xact};
use crate::shmem;

const MAX_PREPARED: &str = "max_prepared_transactions";

/// Changes options of a subscription. Returns false if nothing changed.
pub(crate) fn sub_alter_options(name: &str, change: Value) -> SqlResult<bool> {
    let subscription = alter::require(name)?;
    let altered = subscription.options.alter(&change)?;
    require_two_phase(subscription.options.two_phase(), altered.options.two_phase())?;
    let forward_origins = altered
        .forward_origins
        .clone()
        .unwrap_or_else(|| subscription.forward_origins.clone());
    let apply_delay = match &altered.apply_delay {
        Some(text) => apply_delay(text)?,
        None => subscription.apply_delay,
    };
    let new = Subscription {
        options: altered.options,
        forward_origins,
        apply_delay,
        ..subscription.clone()
    };
    if new == subscription {
        return Ok(false);
    }
    if new.forward_origins != subscription.forward_origins {
        let provider = catalog::by_id(new.provider_node_id)?.map_or_else(String::new, |node| node.node_name);
        let local = require_local_node()?;
        forward_origins::require_at(
            &new.provider_dsn,
            &new.forward_origins,
            &provider,
            &local.node_name,
        )?;
    }
    subscriptions::set_options(new.id, &new.forward_origins, new.apply_delay, &new.options)?;
    xact::after_commit(move || {
        shmem::catalog_changed();
        events::record(
            "subscription_changed",
            Severity::Info,
            &format!("options of subscription \"{}\" were changed: {change}", new.name),
            json!({"subscription_id": new.id, "options": change}),
        );
    });
    Ok(true)
}

/// Parses an apply delay into microseconds.
fn apply_delay(text: &str) -> SqlResult<i64> {
    checked_delay(subscriptions::interval_length(text)?, text)
}

/// Rejects a negative or infinite (`None`) delay.
pub(crate) fn checked_delay(length: Option<i64>, given: &str) -> SqlResult<i64> {
    match length {
        Some(length) if length >= 0 => Ok(length),
        _ => Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "apply_delay must not be negative or infinite"
        )
        .detail(format!("The value given is \"{given}\"."))
        .hint("Use an interval such as '5 minutes', or '0' for no delay.")),
    }
}

/// `two_phase` needs `max_prepared_transactions`, and cannot be turned off again.
fn require_two_phase(before: bool, after: bool) -> SqlResult<()> {
    if before && !after {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot disable option \"two_phase\""
        )
        .detail(
            "The provider's slot sends transactions when they are prepared, and would send them again when \
             they commit.",
        )
        .hint(
            "Re-create the subscription while no transaction is prepared on the provider, and resynchronize \
             its tables with ha.sub_resync_table().",
        ));
    }
    if after && !before && server::setting(MAX_PREPARED).is_none_or(|most| most == "0") {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this server cannot prepare transactions"
        )
        .detail(format!("{MAX_PREPARED} is 0."))
        .hint(format!(
            "Set {MAX_PREPARED} to the number of transactions that can be prepared at once on the provider, \
             and restart the server. In a group, do so on each member, standbys first."
        )));
    }
    Ok(())
}

impl From<SubscriptionOptionError> for Report {
    fn from(error: SubscriptionOptionError) -> Report {
        let code = match error {
            SubscriptionOptionError::Unknown(_) => Code::ERRCODE_UNDEFINED_PARAMETER,
            _ => Code::ERRCODE_INVALID_PARAMETER_VALUE,
        };
        Report::new(code, error.to_string())
            .detail("Nothing was changed.")
            .hint(format!("The options are {}.", KEYS.join(", ")))
    }
}

//! Checks of the nodes' password: that it is known, settled, and not in the database.

use pg_ha_model::Conninfo;
use pg_ha_model::group::passwords;
use pg_ha_model::marker::ROTATING;

use crate::logical::catalog::subscriptions::Subscription;
use crate::node::catalog::Node;
use crate::node::passwords::REPLACE_LOST;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{server, spi};
use crate::shmem::databases;

const NAME: &str = "nodes' password";

/// The first thing that is wrong with it. A standby has the primary's catalog, or an earlier one, and so leaves this to it.
pub(super) fn check(local: &Node, subscriptions: &[Subscription]) -> SqlResult<Option<Check>> {
    if let Some(role) = interim_role(local) {
        let found = format!("it is being changed, and the nodes log in as \"{role}\"");
        let hint =
            "If \"pg_ha rotate-password\" was interrupted, run it again, with the command of this release.";
        return Ok(
            (!databases::is_further()).then(|| Check::new(NAME, false, found, "the nodes' own role", hint))
        );
    }
    if server::in_recovery() {
        return Ok(None);
    }
    let wanted = "in the state directory alone";
    let providers = subscriptions
        .iter()
        .map(|subscription| &subscription.provider_dsn);
    if providers
        .chain([&local.dsn])
        .any(|dsn| passwords::is_concealed(dsn))
    {
        let found = "it was lost with the state directory";
        return Ok(Some(Check::new(NAME, false, found, wanted, REPLACE_LOST)));
    }
    let hint = "Run \"pg_ha rotate-password\". Or change the role's password, and give ha.node_set() each connection \
                string with the new one.";
    let found = "it is in the database, and so in every backup";
    Ok(is_in_database(local)?.then(|| Check::new(NAME, false, found, wanted, hint)))
}

fn interim_role(local: &Node) -> Option<String> {
    let role = Conninfo::parse(&local.dsn).ok()?.remove("user")?;
    role.ends_with(ROTATING).then_some(role)
}

fn is_in_database(local: &Node) -> SqlResult<bool> {
    let sql = "SELECT dsn FROM ha.node_catalog WHERE node_id = $1 \
               UNION ALL SELECT provider_dsn FROM ha.subscription_catalog";
    let stored: Vec<String> = spi::read(sql, &[local.node_id.into()], |row| row.get(1))?;
    Ok(stored.iter().any(|dsn| passwords::secrets(dsn).is_some()))
}

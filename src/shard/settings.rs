//! The settings that decide what a query returns. Only a session's own are sent along, so all groups need the same
//! defaults.

use std::collections::BTreeMap;
use std::time::Duration;

use super::catalog::Cluster;
use super::peers;
use super::request::Request;
use super::rows::one;
use crate::node::peer::connection::Peer;
use crate::pg::error::SqlResult;

pub(crate) const HINT: &str = "Each shard uses the values of its own group, so results would depend on where a row is. \
                               Call ha.parameter_set() in that group. A locale or encoding needs a new database.";

/// For a connection or an answer. The doctor waits meanwhile.
const TIMEOUT: Duration = Duration::from_secs(2);

type Settings = BTreeMap<String, String>;

/// This server's values, by name.
pub(super) fn read() -> SqlResult<Settings> {
    one(include_str!("settings.sql"), &[])
}

/// How the group behind this connection differs from the local one, which is the coordinator's.
pub(super) fn differences_of(group: &str, peer: &mut Peer) -> SqlResult<Vec<String>> {
    let theirs: Settings = peer.call(&Request::Settings)?;
    let describe = |(name, value): (String, String)| {
        let other = theirs.get(&name).filter(|other| **other != value)?;
        Some(format!(
            "{name} is \"{other}\" in group \"{group}\", and \"{value}\" in the coordinator's"
        ))
    };
    Ok(read()?.into_iter().filter_map(describe).collect())
}

/// How each shard group differs from the coordinator's. Fails unless all answer.
pub(crate) fn differences(cluster: &Cluster) -> SqlResult<Vec<String>> {
    let (own, mut found) = (peers::own_dsn()?, Vec::new());
    for group in cluster
        .directory
        .groups
        .iter()
        .filter(|group| !group.is_coordinator())
    {
        let mut peer = peers::connect_to_group(&own, group, TIMEOUT)?;
        found.extend(differences_of(&group.group_name, &mut peer)?);
    }
    Ok(found)
}

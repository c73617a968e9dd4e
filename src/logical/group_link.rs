//! The link to another group of the cluster: its stream, and a session's connections to its primary.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_model::{Conninfo, Epoch};

use super::catalog::worker_config::{self, PlannedSubscription};
use crate::guc;
use crate::node::catalog::{self, Node};
use crate::node::peer::find_primary::{self, GroupPrimary};
use crate::node::peer::groups;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::libpq::InterruptMode;
use crate::shmem::layout::Subscription;
use crate::shmem::{self, peer_group, subscription};

/// Another group: the provider of a subscription.
pub(crate) struct GroupLink {
    pub(crate) id: i32,
    pub(crate) name: String,
    pub(crate) subscription_id: i32,
    dsn: String,
    members: Vec<Node>,
    epoch: Epoch,
}

/// How soon each end closes a connection on which the other's host has stopped answering.
pub(crate) struct LossTimeouts {
    /// None: only a wait for an answer notices the loss.
    pub(crate) here: Option<Duration>,
    pub(crate) there: Duration,
}

/// The seconds between keepalives, and their number, that close a connection after this time.
fn keepalives(timeout: Duration) -> (u64, u64) {
    let interval = (timeout.as_secs() / 6).clamp(1, 600);
    (
        interval,
        (timeout.as_secs() / interval).saturating_sub(1).clamp(1, 127),
    )
}

fn describe_silence(stream: &Subscription, group: &str) -> Option<String> {
    let (seconds, local) = (stream.silence()?.as_secs(), shmem::local_node()?);
    let local = local.group_name.as_str();
    Some(format!(
        "Group \"{local}\" has received nothing from group \"{group}\" for {seconds} s."
    ))
}

/// Adds the silent groups, if any, to the error of a wait that they may have caused. Needs no transaction.
pub(crate) fn name_silent_groups(error: Report) -> Report {
    let nodes = shmem::nodes();
    let describe = |stream: &Subscription| {
        let provider = nodes
            .iter()
            .find(|node| node.node_id == stream.provider_node.load(Relaxed))?;
        describe_silence(stream, provider.group_name.as_str())
    };
    let silences: Vec<String> = peer_group::streams().filter_map(describe).collect();
    if silences.is_empty() {
        return error;
    }
    error
        .more_detail(&silences.join(" "))
        .more_hint("Check the servers of the silent groups, and the network to them.")
}

impl GroupLink {
    /// In the order of their subscriptions. Needs a superuser.
    pub(crate) fn all() -> SqlResult<Vec<GroupLink>> {
        let nodes = catalog::all()?;
        let link = |subscription: PlannedSubscription| {
            let provider = nodes
                .iter()
                .find(|node| node.node_id == subscription.provider_node)?;
            let is_member = |node: &&Node| node.group_name == provider.group_name && node.has_data();
            Some(GroupLink {
                id: provider.node_id,
                name: provider.group_name.clone(),
                subscription_id: subscription.id,
                dsn: subscription.dsn,
                members: nodes.iter().filter(is_member).cloned().collect(),
                epoch: subscription.epoch,
            })
        };
        Ok(worker_config::subscriptions(None)?
            .into_iter()
            .filter_map(link)
            .collect())
    }

    pub(crate) fn stream(&self) -> Option<&'static Subscription> {
        subscription::find(self.subscription_id)
    }

    /// See [`Subscription::silence`].
    pub(crate) fn is_silent(&self) -> bool {
        self.stream().is_some_and(Subscription::is_silent)
    }

    /// See [`Subscription::is_unreachable`].
    pub(crate) fn is_unreachable(&self) -> bool {
        self.stream().is_some_and(Subscription::is_unreachable)
    }

    /// A sentence that names both ends of the link, if the group is silent.
    pub(crate) fn describe_silence(&self) -> Option<String> {
        describe_silence(self.stream()?, &self.name)
    }

    /// The error for a connection that has failed for this reason.
    pub(crate) fn unreachable(&self, reason: &dyn ToString) -> Report {
        let reason = sentence(&reason.to_string());
        match self.describe_silence() {
            Some(silence) => groups::unreachable(&self.name, &format!("{reason} {silence}")),
            None => groups::unreachable(&self.name, &reason),
        }
    }

    /// Connects to its primary, and runs `settings` there. Statements have no timeout, but each wait for an answer ends when
    /// the group is found unreachable.
    pub(crate) fn connect(&self, timeouts: &LossTimeouts, settings: &str) -> SqlResult<GroupPrimary> {
        let mut dsn = Conninfo::parse(&self.dsn).map_err(|error| self.unreachable(&error))?;
        if let Some(timeout) = timeouts.here {
            let (interval, count) = keepalives(timeout);
            for (keyword, value) in [
                ("keepalives", 1),
                ("keepalives_idle", interval),
                ("keepalives_interval", interval),
                ("keepalives_count", count),
                ("tcp_user_timeout", timeout.as_millis() as u64),
            ] {
                dsn.set(keyword, &value.to_string())
                    .map_err(|error| self.unreachable(&error))?;
            }
        }
        let interrupts = match self.stream() {
            Some(stream) => InterruptMode::Watched(stream),
            None => InterruptMode::Interruptible,
        };
        let limit = guc::connect_timeout().min(timeouts.here.unwrap_or(Duration::MAX));
        let mut found =
            find_primary::primary(&dsn.to_conninfo(), &self.members, self.epoch, interrupts, limit)
                .map_err(|error| self.unreachable(&error))?;
        let (interval, count) = keepalives(timeouts.there);
        let sql = format!(
            "SET statement_timeout = 0; SET tcp_user_timeout = {}; SET tcp_keepalives_idle = {interval}; \
             SET tcp_keepalives_interval = {interval}; SET tcp_keepalives_count = {count}; {settings}",
            timeouts.there.as_millis().max(1000)
        );
        found
            .peer
            .simple(&sql)
            .map_err(|error| self.unreachable(&error))?;
        Ok(found)
    }
}

//! Sharded clusters: the subcommands of `pg_ha shard`, and what other commands must know about such a cluster.

pub(crate) mod citus;
pub(crate) mod directory;
mod moves;
mod primary;
pub(crate) mod restore_point;

use crate::error::{Error, Result};
use crate::session::{Session, Target};
use crate::setup::{self, roles};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ShardAction {
    /// Add a shard group with a new server, or adopt a Citus worker, a group or a restored shard
    Add(Box<setup::sharded::add::AddOptions>),
    /// Spread the shards evenly over the shard groups, and wait for it
    Rebalance {
        /// Block writes to each shard while it moves; tables without a replica identity need this
        #[arg(long)]
        block_writes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Move a group's shards to the other groups, and remove it from the cluster
    Remove {
        #[command(flatten)]
        options: moves::RemoveOptions,
        #[command(flatten)]
        target: Target,
    },
}

impl ShardAction {
    pub(crate) fn target(&self) -> Option<&Target> {
        match self {
            ShardAction::Add(_) => None,
            ShardAction::Rebalance { target, .. } | ShardAction::Remove { target, .. } => Some(target),
        }
    }
}

pub(crate) fn run(session: impl FnOnce() -> Result<Session>, action: &ShardAction) -> Result<()> {
    match action {
        ShardAction::Add(options) => setup::sharded::add::run(options),
        ShardAction::Rebalance { block_writes, .. } => {
            moves::rebalance(coordinator(session()?)?, *block_writes)
        }
        ShardAction::Remove { options, .. } => moves::remove(coordinator(session()?)?, options),
    }
}

/// A superuser's session with the primary of the coordinator group.
pub(crate) fn coordinator(session: Session) -> Result<Session> {
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    let groups = directory::read(&session.connection)?;
    if groups.is_empty() {
        return Err(Error::new("the cluster is not sharded")
            .hint("Run \"pg_ha init --sharded\" on a member of the group that is to be the coordinator."));
    }
    let coordinator = groups.iter().find(|group| group.is_coordinator);
    let group = match coordinator {
        Some(group) if group.is_local => session.group.clone(),
        Some(group) if session.groups().contains(&group.name.as_str()) => group.name.clone(),
        _ => {
            return Err(Error::new(format!("group \"{}\" is isolated", session.group))
                .detail("It was removed from its cluster, or it is a restored copy.")
                .hint("Connect to a member of the coordinator group."));
        }
    };
    let primary = session.into_group(&group)?.into_primary()?;
    roles::require_superuser(&primary.connection)?;
    Ok(primary)
}

/// Fails on a sharded cluster. `action` follows "cannot".
pub(crate) fn refuse(session: &Session, action: &str, hint: &str) -> Result<()> {
    match session.is_sharded {
        true => Err(Error::new(format!("cannot {action} in a sharded cluster")).hint(hint)),
        false => Ok(()),
    }
}

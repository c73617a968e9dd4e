//! A sharded cluster: the way to its coordinator, and the refusal of what it cannot do.

use super::session::Session;
use super::{shard_directory, superuser};
use crate::terminal::error::{Error, Result};

/// A superuser's session with the primary of the coordinator group.
pub(crate) fn coordinator(session: Session) -> Result<Session> {
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    let groups = shard_directory::read(&session.connection)?;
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
    superuser::require(&primary.connection)?;
    Ok(primary)
}

/// Fails on a sharded cluster. `action` follows "cannot".
pub(crate) fn refuse(session: &Session, action: &str, hint: &str) -> Result<()> {
    if session.is_sharded {
        Err(Error::new(format!("cannot {action} in a sharded cluster")).hint(hint))
    } else {
        Ok(())
    }
}

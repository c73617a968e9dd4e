//! Which of the group's settings stops or weakens this member's commits now, for the doctor.

use serde::{Deserialize, Serialize};

use crate::message::ServerRole;
use crate::sync_set::{STRICT_ADVICE, governs_commits, shortfall};
use crate::view::MemberView;

/// What a setting does to commits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitNotice {
    /// They stop. Otherwise they have fewer copies than the settings ask for.
    pub stops: bool,
    /// A clause that names the setting.
    pub found: String,
    /// What to do.
    pub hint: String,
}

/// None if commits are as safe as the settings say, and no setting stops them.
pub fn notice(view: &MemberView) -> Option<CommitNotice> {
    let state = view.state.as_ref().filter(|_| !view.removed)?;
    if view.server.role != ServerRole::Primary || state.primary() != Some(view.me) {
        return None;
    }
    let confirms = |node| {
        let votes = state.voters().any(|member| member.id.node == node);
        votes && view.stall(node).is_none() && view.server.standbys.iter().any(|standby| standby.node == node)
    };
    let shortfall = shortfall(state, view.me, confirms)
        .filter(|_| governs_commits(state) || !state.detached.is_empty())?;
    let hint = match shortfall.stops {
        true => STRICT_ADVICE,
        false => {
            "Bring a standby back. To have commits stop instead, run SELECT ha.config_set('sync_strict', 'on')."
        }
    };
    Some(CommitNotice {
        stops: shortfall.stops,
        found: shortfall.text,
        hint: hint.to_owned(),
    })
}

//! Which of the group's settings stops or weakens this member's commits now, for the doctor.

use pg_ha_model::group::GroupState;
use serde::{Deserialize, Serialize};

use crate::message::ServerRole;
use crate::start_delay;
use crate::sync_set::{STRICT_ADVICE, awaits_first_standby, governs_commits, shortfall};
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

/// What to do about a site that waits after its start.
pub(crate) const WAIT_ADVICE: &str = "Restore the link. If you are sure that no other site has taken over, run \"pg_ha promote --force\" here.";

pub(crate) fn describe_wait(state: &GroupState) -> String {
    format!(
        "this site has restarted and waits for another region, which may have taken over (isolated_start_delay = {})",
        start_delay::shown(state)
    )
}

/// None if commits are as safe as the settings say, and no setting stops them.
pub fn notice(view: &MemberView) -> Option<CommitNotice> {
    let state = view.state.as_ref().filter(|_| !view.removed)?;
    if view.awaits_other_region() {
        return Some(CommitNotice {
            stops: true,
            found: describe_wait(state),
            hint: WAIT_ADVICE.to_owned(),
        });
    }
    if view.server.role != ServerRole::Primary || state.primary() != Some(view.me) {
        return None;
    }
    let confirms = |node| {
        let votes = state.voters().any(|member| member.id.node == node);
        votes && view.stall(node).is_none() && view.server.standbys.iter().any(|standby| standby.node == node)
    };
    let shortfall = shortfall(state, view.me, confirms)
        .filter(|_| governs_commits(state) || !state.detached.is_empty())
        .filter(|shortfall| !(shortfall.stops && awaits_first_standby(state, view.me)))?;
    let hint = if shortfall.stops {
        STRICT_ADVICE
    } else {
        "Bring a standby back. To have commits stop instead, run SELECT ha.config_set('sync_strict', 'on')."
    };
    Some(CommitNotice {
        stops: shortfall.stops,
        found: shortfall.text,
        hint: hint.to_owned(),
    })
}

//! Forced promotion. `ha.promote(force => true)` starts a new generation in which this member is the only voter. It first
//! fetches what the members within reach have. Under `failover_scope = region` the others stay members.
//! `ha.explain_promotion` is its dry run.

use pg_ha_consensus::{CommandError, force};
use pg_ha_model::group::{GroupState, Member, MemberKind, WalEnd};
use pg_ha_model::report::Shortfall;
use pg_ha_model::{Epoch, NodeId, Timeline};

use super::goal::{Goal, Plan};
use super::reply::{RequestError, describe_shortfall, no_member, quoted_list, refused, sentence};
use crate::force_promote::{Loss, needs_force};
use crate::member::MemberLoop;
use crate::message::ServerRole;
use crate::sync_set::shortfall;
use crate::takeover::Refusal;
use crate::takeover::message::Objection;

/// The generation that a forced promotion starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewGeneration {
    /// Its first state. This member is the founder.
    pub state: GroupState,
    /// What that means for the user, in sentences.
    pub outcome: String,
}

impl NewGeneration {
    pub(super) fn of(local: &MemberLoop) -> Result<NewGeneration, RequestError> {
        let mut state = local.state().ok_or_else(no_member)?.clone();
        let outcome = outcome(local)?;
        if let Some((generation, timeline)) = local.stale().and_then(|stale| stale.superseded_by) {
            // That generation is lost too. Should it return, it must find itself superseded.
            state.epoch.generation = state.epoch.generation.max(generation);
            state.last_timeline = state.last_timeline.max(Timeline(timeline));
        }
        let reason = "promoted by force, without a quorum";
        let state = force(&state, local.id().node, local.view().server.end, reason)
            .map_err(|error| cannot_force(&error))?;
        Ok(NewGeneration { state, outcome })
    }

    /// The rest of the request, once the generation has started: its session is answered when this member is primary.
    pub fn plan(&self) -> Plan {
        let epoch = self.state.epoch;
        Plan::Await(Goal::NewEpoch {
            after: Epoch {
                number: epoch.number.saturating_sub(1),
                ..epoch
            },
            note: format!(" (generation {}). {}", epoch.generation, self.outcome),
        })
    }
}

/// Promotes this member by force. `is_forcing`: another session has requested that already.
pub fn plan(local: &MemberLoop, name: Option<&str>, is_forcing: bool) -> Result<Plan, RequestError> {
    if let Some(other) = name.filter(|name| *name != local.name()) {
        return Err(refused("cannot force the promotion of another member")
            .detail(format!("This server is node \"{}\".", local.name()))
            .hint(format!(
                "Connect to node \"{other}\" and call ha.promote() there."
            )));
    }
    obstacles(local, is_forcing)?
        .into_iter()
        .next()
        .map_or(Ok(Plan::Force), Err)
}

/// The rows of `ha.explain_promotion`: kind and message.
pub fn explain(local: &MemberLoop, is_forcing: bool) -> Result<Vec<(&'static str, String)>, RequestError> {
    let obstacles = obstacles(local, is_forcing)?;
    let state = local.state().ok_or_else(no_member)?;
    let mut rows = Vec::new();
    if !local.is_witness() && local.view().awaits_other_region() {
        let step = "End the wait for another region (isolated_start_delay) on all members that answer. If they can do without \
                    force, make this server their primary and stop here.";
        rows.push(("step", step.to_owned()));
    }
    if !local.is_witness() {
        let others = Others::of(local, state);
        let source = local.rules().takeover_plan().source;
        let source = source.and_then(|(node, end)| Some((state.members.get(&node)?, end)));
        rows.extend(
            steps(local, &others, source)
                .into_iter()
                .map(|step| ("step", step)),
        );
        rows.push(("loss", describe_loss(local, source.map(|(_, end)| end), &others)?));
        let warnings = others
            .fence_warning()
            .into_iter()
            .chain(others.sync_warning(local.id().node, state));
        rows.extend(warnings.map(|warning| ("warning", warning)));
        let server = &local.view().server;
        if server.role == ServerRole::Standby && !server.has_slot_copies {
            let warning = "Logical slots of which this server has no complete copy are lost.";
            rows.push(("warning", warning.to_owned()));
        }
    }
    let describe = |obstacle: RequestError| ("obstacle", format!("{} {}", obstacle.detail, obstacle.hint));
    rows.extend(obstacles.into_iter().map(describe));
    Ok(rows)
}

/// Whether a refusal says that the group may do without force.
pub(super) fn is_about_primary(refusal: Refusal) -> bool {
    matches!(
        refusal,
        Refusal::Objects(_, Objection::HearsPrimary | Objection::HasQuorum)
    )
}

/// The log refuses to start a generation with a history that a restore has abandoned.
fn cannot_force(error: &CommandError) -> RequestError {
    refused("cannot promote this member")
        .detail(sentence(&error.to_string()))
        .hint(
            "Start the member on which the group is being restored. If it is lost for good, run \"pg_ha restore --group \
             --force\" on another member with data.",
        )
}

/// Why this member cannot be promoted by force now.
fn obstacles(local: &MemberLoop, is_forcing: bool) -> Result<Vec<RequestError>, RequestError> {
    let (state, view) = (local.state().ok_or_else(no_member)?, local.view());
    let obstacle = if local.is_witness() {
        refused("cannot promote a witness")
            .detail("A witness has no data.")
            .hint("Call ha.promote() on a member with data.")
    } else if is_forcing {
        takeover_error(Refusal::Objects(view.me, Objection::Rival(view.me)), state)
    } else if let Err(error) = force(state, view.me, view.server.end, "") {
        cannot_force(&error)
    } else if view.takes_over_by_region() {
        let mut refusals = local.rules().takeover_plan().refusals;
        // A site that waits is released first, and only then knows whether it has a primary.
        refusals.retain(|refusal| !view.awaits_other_region() || !is_about_primary(*refusal));
        return Ok(refusals
            .into_iter()
            .map(|refusal| takeover_error(refusal, state))
            .collect());
    } else if let Some(stale) = local.stale() {
        refused("cannot promote this member").detail(sentence(&stale.why)).hint(
            "If the new generation is lost as well, make this server a group of its own: stop it, remove its state \
             directory, start it, and promote it with pg_promote().",
        )
    } else if !needs_force(view) {
        refused("cannot force a promotion while the group has a quorum")
            .detail("A majority of the members is reachable, including those that have all commits.")
            .hint("Omit \"force\". If the other members have only just failed, wait a few seconds.")
    } else if !matches!(view.server.role, ServerRole::Standby | ServerRole::Primary) {
        refused("cannot promote this server now")
            .detail("It has not reached a consistent state yet, or is being restarted.")
            .hint("Try again in a moment.")
    } else {
        let refusals = local.rules().takeover_plan().refusals.into_iter();
        let unfetchable = refusals.filter(|refusal| matches!(refusal, Refusal::CannotFetch(_)));
        return Ok(unfetchable
            .map(|refusal| takeover_error(refusal, state))
            .collect());
    };
    Ok(vec![obstacle])
}

pub(super) fn takeover_error(refusal: Refusal, state: &GroupState) -> RequestError {
    let (cause, advice) = refusal.describe(state);
    let message = if is_about_primary(refusal) {
        "cannot force a promotion while the group has a quorum"
    } else {
        "cannot promote this server now"
    };
    refused(message).detail(cause).hint(advice)
}

/// The other members, as a forced promotion treats them.
struct Others<'a> {
    /// The members that are asked for their WAL.
    reached: Vec<&'a Member>,
    rest: Vec<&'a Member>,
    /// The members that were reached follow the new primary by themselves.
    do_follow: bool,
}

impl<'a> Others<'a> {
    fn of(local: &MemberLoop, state: &'a GroupState) -> Others<'a> {
        let reachable = local.rules().takeover_plan().reachable;
        let others = state.members.values().filter(|member| member.id != local.id());
        let (reached, rest) = others.partition(|member| reachable.contains(&member.id.node));
        Others {
            reached,
            rest,
            do_follow: local.view().takes_over_by_region(),
        }
    }

    /// The members that may have later commits.
    fn holders(&self) -> Vec<&'a Member> {
        let rest = self.rest.iter().copied();
        rest.filter(|member| member.kind == MemberKind::Data).collect()
    }

    /// What the sync settings do to the commits of the new primary.
    fn sync_warning(&self, me: NodeId, state: &GroupState) -> Option<String> {
        let mut next = state.clone();
        next.epoch.generation = state.epoch.generation.saturating_add(1);
        let state = &next;
        let follows = |node| self.do_follow && self.reached.iter().any(|member| member.id.node == node);
        match shortfall(state, me, follows) {
            Some(shortfall) => Some(describe_shortfall("Afterwards", &shortfall)),
            None => shortfall(state, me, |_| false).map(|first| {
                describe_shortfall(
                    "Until its neighbours stream,",
                    &Shortfall {
                        stops: false,
                        ..first
                    },
                )
            }),
        }
    }

    fn fence_warning(&self) -> Option<String> {
        let holders = self.holders();
        (!holders.is_empty()).then(|| {
            format!(
                "A forced promotion cannot fence members that are running and cut off: make sure that no client writes \
                 to {}.",
                names(&holders)
            )
        })
    }
}

fn names(members: &[&Member]) -> String {
    quoted_list(members.iter().map(|member| member.name.as_str()))
}

/// The possible loss. `fetched` is where this server's WAL would end after it has fetched from another member.
fn describe_loss(
    local: &MemberLoop,
    fetched: Option<WalEnd>,
    others: &Others<'_>,
) -> Result<String, RequestError> {
    let unapplied = local.consensus().unapplied_states();
    let unapplied =
        unapplied.map_err(|error| refused("cannot promote this member").detail(format!("{error}.")))?;
    let Loss::Possible { here, primary } = local.rules().loss(&unapplied) else {
        return Ok(
            "This server has every acknowledged commit, unless another member was promoted by force too."
                .to_owned(),
        );
    };
    let (has, here) = fetched.map_or(("has", here), |end| ("would have", end));
    let known = match (Loss::Possible { here, primary }).known_bytes() {
        0 => "the primary may have written more".to_owned(),
        bytes => {
            format!("the primary last reported {primary}, {bytes} bytes ahead, and may have written more")
        }
    };
    let holders = match others.holders().as_slice() {
        [] => String::new(),
        holders => format!(" Any later commits are only on: {}.", names(holders)),
    };
    Ok(format!(
        "Acknowledged commits may be lost: this server {has} WAL up to {here}; {known}.{holders}"
    ))
}

/// What it means that this member starts a generation now.
fn outcome(local: &MemberLoop) -> Result<String, RequestError> {
    let state = local.state().ok_or_else(no_member)?;
    let others = Others::of(local, state);
    let mut sentences = vec![describe_loss(local, None, &others)?];
    if others.do_follow {
        let reached = &others.reached;
        sentences
            .extend((!reached.is_empty()).then(|| format!("These members follow it: {}.", names(reached))));
        sentences.extend(others.fence_warning());
    }
    sentences.extend(others.sync_warning(local.id().node, state));
    Ok(sentences.join(" "))
}

fn steps(local: &MemberLoop, others: &Others<'_>, source: Option<(&Member, WalEnd)>) -> Vec<String> {
    let list = |members: &[&Member]| (!members.is_empty()).then(|| names(members));
    let reached = list(&others.reached);
    let (followers, rest, afterwards) = if others.do_follow {
        let afterwards = "when they return. The last one that has lost commits waits for ha.rejoin()";
        (reached.clone(), list(&others.rest), afterwards)
    } else {
        let all = [others.reached.as_slice(), &others.rest].concat();
        (None, list(&all), "when ha.rejoin() is called for each")
    };
    let own = local.name();
    [
        reached.map(|names| format!("Ask {names} whether they hear a primary, and detach them.")),
        source.map(|(member, end)| format!("Fetch the WAL up to {end} from \"{}\".", member.name)),
        Some(format!(
            "Start a new generation of the group, and promote \"{own}\"."
        )),
        followers.map(|names| format!("Readmit {names}.")),
        rest.map(|names| format!("Readmit {names} {afterwards}.")),
    ]
    .into_iter()
    .flatten()
    .collect()
}

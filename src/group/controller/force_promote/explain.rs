//! What a forced promotion would do and has done, in words: the rows of `ha.explain_promotion`, and the result of
//! `ha.promote`.

use pg_ha_failover::Loss;
use pg_ha_model::NodeId;
use pg_ha_model::group::{GroupState, Member, MemberKind, WalEnd};
use serde_json::json;

use super::super::requests::no_member;
use super::super::{Controller, LocalMember};
use super::refused;
use crate::pg::error::quoted_list;
use crate::shmem::mailbox::request::{RequestError, RequestResult};

/// The other members, as a forced promotion treats them.
struct Others<'a> {
    /// Those that take part in a takeover.
    reached: Vec<&'a Member>,
    rest: Vec<&'a Member>,
}

impl<'a> Others<'a> {
    fn of(local: &LocalMember, state: &'a GroupState) -> Others<'a> {
        let view = local.rules.view();
        let reachable: Vec<NodeId> = match view.takes_over_by_region() {
            true => local.rules.takeover_plan().reachable,
            false => Vec::new(),
        };
        let others = state.members.values().filter(|member| member.id != local.me);
        let (reached, rest) = others.partition(|member| reachable.contains(&member.id.node));
        Others { reached, rest }
    }

    /// Those that may have later commits.
    fn holders(&self) -> Vec<&'a Member> {
        let rest = self.rest.iter().copied();
        rest.filter(|member| member.kind == MemberKind::Data).collect()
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
    local: &LocalMember,
    fetched: Option<WalEnd>,
    others: &Others<'_>,
) -> Result<String, RequestError> {
    let unapplied = local.core.consensus().unapplied_states();
    let unapplied =
        unapplied.map_err(|error| refused("cannot promote this member").detail(format!("{error}.")))?;
    let Loss::Possible { here, primary } = local.rules.loss(&unapplied) else {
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
pub(super) fn outcome(local: &LocalMember) -> Result<String, RequestError> {
    let others = Others::of(local, local.state().ok_or_else(no_member)?);
    let mut sentences = vec![describe_loss(local, None, &others)?];
    if local.rules.view().takes_over_by_region() {
        let reached = &others.reached;
        sentences
            .extend((!reached.is_empty()).then(|| format!("These members follow it: {}.", names(reached))));
        sentences.extend(others.fence_warning());
    }
    Ok(sentences.join(" "))
}

impl Controller {
    /// The rows of `ha.explain_promotion`.
    pub(super) fn explain_promotion(&self) -> RequestResult {
        let obstacles = self.obstacles_to_force()?;
        let local = self.view.local.as_ref().ok_or_else(no_member)?;
        let (state, view) = (local.state().ok_or_else(no_member)?, local.rules.view());
        let mut rows: Vec<(&str, String)> = Vec::new();
        if !local.is_witness() {
            let others = Others::of(local, state);
            let source = local
                .rules
                .takeover_plan()
                .source
                .filter(|_| view.takes_over_by_region());
            let source = source.and_then(|(node, end)| Some((state.members.get(&node)?, end)));
            rows.extend(
                steps(local, &others, source)
                    .into_iter()
                    .map(|step| ("step", step)),
            );
            rows.push(("loss", describe_loss(local, source.map(|(_, end)| end), &others)?));
            rows.extend(others.fence_warning().map(|warning| ("warning", warning)));
        }
        let describe =
            |obstacle: RequestError| ("obstacle", format!("{} {}", obstacle.detail, obstacle.hint));
        rows.extend(obstacles.into_iter().map(describe));
        Ok(json!(rows))
    }
}

fn steps(local: &LocalMember, others: &Others<'_>, source: Option<(&Member, WalEnd)>) -> Vec<String> {
    let list = |members: &[&Member]| (!members.is_empty()).then(|| names(members));
    let (reached, rest) = (list(&others.reached), list(&others.rest));
    let afterwards = match local.rules.view().takes_over_by_region() {
        true => "when they return. The last one that has lost commits waits for ha.rejoin()",
        false => "when ha.rejoin() is called for each",
    };
    let own = &local.membership.node_name;
    [
        reached
            .as_ref()
            .map(|names| format!("Ask {names} whether they hear a primary, and detach them.")),
        source.map(|(member, end)| format!("Fetch the WAL up to {end} from \"{}\".", member.name)),
        Some(format!(
            "Start a new generation of the group, and promote \"{own}\"."
        )),
        reached.map(|names| format!("Readmit {names}.")),
        rest.map(|names| format!("Readmit {names} {afterwards}.")),
    ]
    .into_iter()
    .flatten()
    .collect()
}

//! The tokens of write sets during a join or part.

use pg_ha_join::request::Request;
use pg_ha_replication::consistency::token::recover;

use super::member::{self, GroupConnection};
use crate::logical::catalog::write_sets::{self, State};
use crate::pg::error::SqlResult;

/// Replaces what an earlier attempt has left.
pub(super) fn copy(source: &mut GroupConnection) -> SqlResult<()> {
    if source.about.has_write_sets {
        crate::pg::spi::execute("DELETE FROM ha.write_sets", &[])?;
    }
    adopt(std::slice::from_mut(source))
}

/// Gives the joining node the write sets, and the newest token of each that one of these groups knows.
pub(super) fn adopt(members: &mut [GroupConnection]) -> SqlResult<()> {
    let mut members = members.iter_mut().filter(|member| member.about.has_write_sets);
    members.try_for_each(|member| write_sets::adopt(&member.ask(&Request::WriteSets)?))
}

/// Gives a survivor each token that was lost with a parted group. They must have detached from it, and evened out.
pub(super) fn recover_lost(survivors: &mut [GroupConnection]) -> SqlResult<()> {
    survivors.iter_mut().try_for_each(GroupConnection::refresh)?;
    if !survivors.iter().all(|survivor| survivor.about.has_write_sets) {
        return Ok(());
    }
    let names = member::names(survivors);
    let mut providers = survivors.iter().flat_map(|survivor| &survivor.about.providers);
    if let Some(absent) = providers.find(|provider| !names.contains(&provider.group)) {
        report!(
            ERRCODE_WARNING,
            "the tokens of the parted group cannot be recovered yet"
        )
        .detail(format!("Group \"{}\" may have received one.", absent.group))
        .hint("Call ha.node_part() again when that group is back, or part it too.")
        .warn();
        return Ok(());
    }
    let mut states: Vec<(i32, State)> = Vec::new();
    for survivor in survivors.iter_mut() {
        states.push((survivor.about.group.node_id, survivor.ask(&Request::WriteSets)?));
    }
    // The next holder needs the writes of all earlier ones.
    for pair in (0..survivors.len()).flat_map(|one| (0..names.len()).map(move |other| [one, other])) {
        if let Ok([subscriber, provider]) = survivors.get_disjoint_mut(pair) {
            subscriber.catch_up_with(provider, || Ok(()))?;
        }
    }
    for set in states.iter().take(1).flat_map(|(_, state)| &state.sets) {
        let token_of = |(group, state): &(i32, State)| {
            Some((*group, state.sets.iter().find(|other| other.id == set.id)?.token))
        };
        let Some(token) = states
            .iter()
            .map(token_of)
            .collect::<Option<Vec<_>>>()
            .and_then(|known| recover(&known))
        else {
            continue;
        };
        for holder in survivors
            .iter_mut()
            .filter(|survivor| survivor.about.group.node_id == token.holder)
        {
            holder.send(&Request::ReceiveToken {
                write_set: set.id,
                number: token.number,
                giver: token.giver,
            })?;
            let message = format!(
                "group \"{}\" now holds the token of write set \"{}\"",
                holder.name(),
                set.name
            );
            report!(ERRCODE_SUCCESSFUL_COMPLETION, message).notice();
        }
    }
    Ok(())
}

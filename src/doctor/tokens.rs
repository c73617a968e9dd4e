//! The check of tokens while links between groups are down. A group that is cut off may not know the newest move, so the
//! doctor asks the groups that it can reach.

use std::collections::BTreeSet;

use pg_ha_replication::consistency::token::GroupId;

use crate::logical::catalog::write_sets;
use crate::node::catalog::Node;
use crate::node::peer::groups;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::spi::read;
use crate::shmem;

/// Every release with write sets can answer these.
const TOKENS: &str =
    "SELECT write_set_id::text, token_number::text, holder::text, giver::text FROM ha.write_sets";
const STOPPED: &str = "SELECT node_id::text FROM ha.status_subscriptions JOIN ha.nodes ON provider_node = node_name \
                        WHERE status IN ('down', 'failed', 'disabled')";

/// A write set's token, as the best informed group knows it.
struct Known {
    id: i64,
    name: String,
    number: i64,
    holder: GroupId,
    giver: GroupId,
    is_newer_than_here: bool,
}

/// The streams that have stopped, by provider and subscriber.
type Links = BTreeSet<(GroupId, GroupId)>;

pub(super) fn checks(may_connect: bool) -> SqlResult<Vec<Check>> {
    let (Some(local), others) = (shmem::local_node(), groups::others()?) else {
        return Ok(Vec::new());
    };
    let here = local.origin_id.cast_signed();
    let mut tokens = read(
        "SELECT write_set_id, write_set::text, token_number, holder, giver FROM ha.write_sets ORDER BY write_set",
        &[],
        |row| {
            Ok(Known {
                id: row.get(1)?,
                name: row.get(2)?,
                number: row.get(3)?,
                holder: row.get(4)?,
                giver: row.get(5)?,
                is_newer_than_here: false,
            })
        },
    )?;
    let stopped: Vec<String> = read(STOPPED, &[], |row| row.get(1))?;
    let mut links: Links = (stopped.iter().filter_map(|id| Some((id.parse().ok()?, here)))).collect();
    for other in others.iter().filter(|_| may_connect) {
        if !links.contains(&(other.node_id, here)) {
            // Other checks report a group that cannot be asked.
            _ = ask(other, &mut tokens, &mut links);
        }
    }
    let sql = "SELECT node_id, group_name::text FROM ha.node_catalog WHERE kind IN ('data', 'former')";
    let mut names: Vec<(GroupId, String)> = read(sql, &[], columns!(_, _))?;
    names.retain(|(id, _)| *id == here || others.iter().any(|other| other.node_id == *id));
    let checks = tokens
        .iter()
        .filter_map(|token| check(token, here, &links, &names));
    Ok(checks.collect())
}

fn ask(other: &Node, tokens: &mut [Known], links: &mut Links) -> SqlResult<()> {
    let mut peer = groups::connect(other)?.peer;
    let mut numbers = |sql| -> SqlResult<Vec<Vec<i64>>> {
        let parse = |row: Vec<Option<String>>| {
            row.iter()
                .flatten()
                .filter_map(|text| text.parse().ok())
                .collect()
        };
        Ok(peer.query(sql, &[])?.into_iter().map(parse).collect())
    };
    for row in numbers(TOKENS)? {
        if let [id, number, holder, giver] = row[..]
            && let Some(known) = tokens
                .iter_mut()
                .find(|known| known.id == id && known.number < number)
        {
            (known.number, known.holder, known.giver) = (number, holder as GroupId, giver as GroupId);
            known.is_newer_than_here = true;
        }
    }
    links.extend(
        numbers(STOPPED)?
            .concat()
            .into_iter()
            .map(|provider| (provider as GroupId, other.node_id)),
    );
    Ok(())
}

/// None while all links work. It passes on a group that can get the token in spite of them.
fn check(token: &Known, here: GroupId, links: &Links, names: &[(GroupId, String)]) -> Option<Check> {
    let name = |group: GroupId| Some(names.iter().find(|(id, _)| *id == group)?.1.as_str());
    let describe = |(from, to): &(GroupId, GroupId)| {
        Some(format!(
            "the link from \"{}\" to \"{}\"",
            name(*from)?,
            name(*to)?
        ))
    };
    let stopped: Vec<String> = links.iter().filter_map(describe).collect();
    let holder = name(token.holder).filter(|_| !stopped.is_empty())?;
    let is_holder_lost = links.contains(&(token.holder, here));
    let lacks_writes = token.is_newer_than_here && links.iter().any(|(_, to)| *to == here);
    let is_unheard = token.holder != here
        && [token.holder, token.giver]
            .iter()
            .any(|to| links.contains(&(here, *to)));
    let (clause, part) = if is_holder_lost {
        (", from which no changes arrive", write_sets::part_hint(holder))
    } else {
        ("", String::new())
    };
    Some(Check::new(
        format!("write set \"{}\": token", token.name),
        !(is_holder_lost || lacks_writes || is_unheard),
        format!("held by group \"{holder}\"{clause}; stopped: {}", stopped.join(", ")),
        "held by a group that can hand it over",
        format!("Its tables take no writes here. Bring the group, the network or the subscription of that link back. {part}").trim_end(),
    ))
}

//! The advice on members that have missed a forced promotion, and on the commits that only they have.

use pg_ha_model::NodeId;
use pg_ha_model::group::{Entries, RETURNING};
use pgrx::spi::quote_literal;

use crate::group::{lost_commits, membership};
use crate::node::catalog::Node;
use crate::node::entries;
use crate::node::prerequisites::Check;
use crate::shmem;
use crate::status::NodeRow;

const LOSS: &str = "Commits that the primary lacks are discarded.";

fn is_stale() -> bool {
    matches!(membership::load(), Ok(Some(own)) if own.left_behind.is_some())
}

/// The finding of a member of a stale generation.
pub(super) fn own() -> Option<Check> {
    if !is_stale() {
        return None;
    }
    let (found, hint) = match lost_commits::summary() {
        None => (
            "its lost commits are not listed yet".to_owned(),
            format!(
                "It lists them once it is a standby, has replayed its WAL, and reaches the new primary. To take it back \
                 without a list, run here: SELECT ha.rejoin(discard => true). {LOSS}"
            ),
        ),
        Some(summary) if summary.may_have_commits() => (
            format!("it keeps {} that the new primary lacks", summary.describe()),
            format!(
                "It accepts no writes, and can be read. See ha.lost_commits here, and copy the rows that you need to the \
                 primary. Then run here: SELECT ha.rejoin(discard => true). {LOSS}"
            ),
        ),
        Some(_) => (
            "it has no commit that the new primary lacks".to_owned(),
            "If it does not return by itself, run here: SELECT ha.rejoin().".to_owned(),
        ),
    };
    let found = format!("a forced promotion has detached this server; {found}");
    Some(Check::new(
        "forced promotion",
        false,
        found,
        "a member of the latest generation",
        hint,
    ))
}

/// What to do about another member, if a forced promotion has left it or this server behind. `row` is its status.
pub(super) fn hint(node: &Node, row: Option<&NodeRow>) -> Option<String> {
    if is_stale() {
        return Some(format!(
            "A forced promotion has detached this server from its group. See ha.lost_commits. To take it back, run \
             here: SELECT ha.rejoin(discard => true). {LOSS}"
        ));
    }
    let name = quote_literal(&node.node_name);
    let id = NodeId::new(u32::try_from(node.node_id).ok()?).ok()?;
    if entries::get(&Entries::member_key(id, RETURNING)).is_some() {
        return Some(format!(
            "It has not returned since a forced promotion. Once its server runs, it returns by itself, unless it is the \
             last member with commits that the primary lacks. In that case see ha.lost_commits there, copy the rows that \
             you need, and run: SELECT ha.rejoin({name}, discard => true). {LOSS} If it is gone for good, remove it with \"pg_ha part\"."
        ));
    }
    let was_forced = shmem::area()?.group.read(|group| group.generation) > 1;
    // A member that merely has no stream is "detached" too, but is in an epoch.
    let is_left_behind = row.is_some_and(|row| row.state == "detached" && row.epoch.is_none());
    (was_forced && is_left_behind).then(|| {
        format!(
            "A forced promotion has detached it, and it stays so even while its server runs. With that server running, see \
             ha.lost_commits there, and copy the rows that you need. Then run on the primary: SELECT ha.rejoin({name}, discard => true). \
             {LOSS} If it is gone for good, remove it with \"pg_ha part\"."
        )
    })
}

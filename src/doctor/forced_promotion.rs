//! The advice on members that a forced promotion has detached. They do not come back by themselves.

use pgrx::spi::quote_literal;

use crate::group::membership;
use crate::shmem;
use crate::status::NodeRow;

/// What to do about another member, if a forced promotion has left it or this server behind. `row` is its status.
pub(super) fn hint(name: &str, row: Option<&NodeRow>) -> Option<String> {
    const LOSS: &str = "Commits that the primary lacks are discarded.";
    if matches!(membership::load(), Ok(Some(own)) if own.left_behind.is_some()) {
        return Some(format!(
            "A forced promotion has detached this server from its group. To take it back, run here: SELECT ha.rejoin(). \
             {LOSS}"
        ));
    }
    let was_forced = shmem::area()?.group.read(|group| group.generation) > 1;
    // A member that merely has no stream is "detached" too, but is in an epoch.
    let is_left_behind = row.is_some_and(|row| row.state == "detached" && row.epoch.is_none());
    (was_forced && is_left_behind).then(|| {
        format!(
            "A forced promotion has detached it, and it stays so even while its server runs. To take it back, run on the \
             primary, with that server running: SELECT ha.rejoin({}). {LOSS} If it is gone for good, remove it with \
             \"pg_ha part\".",
            quote_literal(name)
        )
    })
}

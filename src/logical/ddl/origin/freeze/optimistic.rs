//! The optimistic freeze: one round trip between two distant groups, and two between more.
//!
//! This node locks the tables and writes its marker *first*, so that one request can check, freeze and drain. The result
//! is that of the ordinary freeze. But a change of these tables that is still on its way here cannot be applied. That, or
//! any other obstacle, takes the step back and leaves the work to the ordinary freeze.

use std::time::Duration;

use super::{Markers, await_markers, frozen, not_frozen, terms};
use crate::logical::ddl::links::{self, Link};
use crate::logical::ddl::protocol::{Reply, Request, Requirement};
use crate::logical::ddl::targets::Target;
use crate::logical::ddl::transaction::{self, Held};
use crate::logical::ddl::waits::{self, Deadline};
use crate::logical::wait::position;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;

/// How long it waits for local transactions, and for the other groups' markers.
const WAIT: Duration = Duration::from_millis(200);

/// Freezes the tables and confirms the requirements, if nothing is in the way.
pub(crate) fn try_freeze(targets: &[Target], needed: &[Requirement]) -> SqlResult<()> {
    let Some(held) = transaction::held() else {
        return Ok(());
    };
    let (new, is_freezing) = (not_frozen(&held, targets), !held.frozen.is_empty());
    let mut locks: Vec<TableLock> = new.iter().map(|target| target.lock).collect();
    links::with(|links| {
        let is_possible = links.len() == held.groups && links.iter().all(|link| link.is_ready(is_freezing));
        if new.is_empty()
            || !is_possible
            || !links.iter().any(Link::is_distant)
            || waits::lock_tables(&mut locks, WAIT.min(Deadline::configured().left()))?.is_some()
        {
            return Ok(());
        }
        let needed = transaction::unconfirmed(needed.to_vec());
        if step(&held, &new, &needed, links) {
            transaction::update_held(|held| held.frozen.extend(locks));
            transaction::confirm(needed);
        } else {
            locks.iter().for_each(|lock| lock.unlock());
            links
                .iter_mut()
                .for_each(if is_freezing { Link::undo_step } else { Link::thaw });
        }
        Ok(())
    })
}

/// Returns whether all groups are frozen and drained. The ordinary freeze reports an error that lasts.
fn step(held: &Held, targets: &[&Target], needed: &[Requirement], links: &mut [Link]) -> bool {
    let mut markers = Markers::from([(held.attempt.group.clone(), position::write_marker())]);
    let drain = |markers| Request::Drain {
        markers,
        cancel: false,
        terms: Some(terms(held, false)),
    };
    let mut batch = vec![
        Request::Await {
            position: held.position,
        },
        Request::Check(needed.to_vec()),
        Request::Freeze {
            attempt: held.attempt.id.clone(),
            tables: targets.iter().map(|target| frozen(target)).collect(),
            terms: Some(terms(held, false)),
        },
    ];
    // A third group's marker is not known yet.
    let is_pair = links.len() == 1;
    batch.extend(is_pair.then(|| drain(markers.clone())));
    let replies = links::begin_steps(links, !held.frozen.is_empty(), &Request::Batch(batch));
    for (link, reply) in links.iter().zip(replies) {
        let Ok(Reply::Frozen { marker, .. }) = reply else {
            return false;
        };
        markers.insert(link.group.clone(), marker);
    }
    let is_drained_here = await_markers(&markers, links, &mut Deadline::after(WAIT)).is_ok();
    if is_pair || !is_drained_here {
        return is_drained_here;
    }
    let request = drain(markers);
    links.iter_mut().for_each(|link| link.send(&request));
    let replies: Vec<_> = links.iter_mut().map(|link| link.ask(&request)).collect();
    replies.iter().all(|reply| matches!(reply, Ok(Reply::Done)))
}

//! Checks that the members of the local group advance, and that its primary completes commits.

use pg_ha_failover::commits::CommitNotice;
use pg_ha_model::report::Fault;

use crate::node::prerequisites::Check;
use crate::pg::server;
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, Request};
use crate::shmem::{self, fence};
use crate::status::{self, NodeRow};

/// The name of a member's check of its own state. The primary's doctor has that finding already.
pub(super) const STATE: &str = "local node: state";

const COMMITS: &str = "local node: commits";

/// The finding for a member that answers, but cannot serve or does not advance.
pub(super) fn of_member(name: &str, row: &NodeRow) -> Option<Check> {
    let reason = row.last_error.as_deref()?;
    let is_primary = row.role == "primary";
    let (state, wanted, hint) = if row.state == "failing" {
        let advice = if row.faults.has(Fault::BlockedPort) {
            "Check the firewalls on the way to its port, and that its address has not changed."
        } else {
            "Its server log has the details. Check its disk, its memory and its limits on files and processes."
        };
        let effect = if is_primary {
            "It hands over by itself as soon as another member can take over."
        } else {
            "Meanwhile it gets no reads from the routers, and is promoted last."
        };
        ("failing", "a member that can serve", format!("{advice} {effect}"))
    } else if row.is_stalled && row.faults.has(Fault::HeldByQuery) {
        let advice = "It starts a stream only when it has replayed its WAL. End the query, which pg_stat_activity shows there, \
                      or lower max_standby_streaming_delay. pg_ha cancels it if commits or a change of primary depend on that.";
        ("stalled", "a member that advances", advice.to_owned())
    } else if row.is_stalled {
        let advice = if is_primary {
            "It cannot be restarted cleanly; \"pg_ha switchover\" moves the writes to another member. Check its disk."
        } else {
            "Check its disk, its link to the primary, and its walsender there. If all standbys are stalled, begin with \
             the primary."
        };
        let processes =
            "ps shows the state D for a process that waits for the disk, and T for one that is stopped.";
        (
            "stalled",
            "a member that advances",
            format!("{advice} {processes}"),
        )
    } else {
        return None;
    };
    Some(Check::new(
        name,
        false,
        format!("{state}: {reason}"),
        wanted,
        hint,
    ))
}

/// The findings on this member.
pub(super) fn own() -> Vec<Check> {
    let row = status::nodes().into_iter().find(|row| row.is_local);
    let state = row.and_then(|row| of_member(STATE, &row));
    state.into_iter().chain(commits()).collect()
}

/// The finding on a primary whose commits stop, or have too few copies.
pub(super) fn commits() -> Option<Check> {
    const STALLED: &str = "all commits wait, because the synchronous standbys are stalled";
    let area = shmem::area().filter(|_| !server::in_recovery())?;
    let notice = request::call_controller(&Request::ExplainCommits, LOCAL_TIMEOUT).ok();
    let notice: Option<CommitNotice> = notice.and_then(|notice| serde_json::from_value(notice).ok());
    let are_stalled = area.group.read(|group| group.are_commits_stalled);
    let (found, hint) = match (fence::closed(&area.fence), notice) {
        // No value of sync_strict brings a lease back.
        (Some(reason), Some(notice)) if notice.stops && reason != fence::ClosedReason::LeaseLapsed => {
            (format!("refused: {}", notice.found), notice.hint)
        }
        (Some(reason), _) => (
            format!("refused: {}", reason.detail()),
            "The findings on the other members name those that this one needs.".to_owned(),
        ),
        (None, Some(notice)) if are_stalled && notice.stops => (
            format!("{STALLED}; {}", notice.found),
            format!("The findings on the standbys have the cause. {}", notice.hint),
        ),
        (None, _) if are_stalled => (
            STALLED.to_owned(),
            "They go on without those standbys after 10 s. The findings on the standbys have the cause."
                .to_owned(),
        ),
        (None, notice) => return too_few_standbys(notice?),
    };
    Some(Check::new(COMMITS, false, found, "commits that complete", hint))
}

/// A group that has fewer standbys by design has no fault.
fn too_few_standbys(notice: CommitNotice) -> Option<Check> {
    let rows = status::nodes();
    let own = rows.iter().find(|row| row.is_local)?;
    let mut members = rows.iter().filter(|row| row.group_name == own.group_name);
    let is_whole = members.all(|row| ["running", "streaming", "delayed"].contains(&row.state));
    let wanted = "commits with the copies that sync_count asks for";
    Some(Check::new(COMMITS, is_whole, notice.found, wanted, notice.hint))
}

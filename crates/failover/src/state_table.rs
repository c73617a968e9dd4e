//! The state table: maps the server's condition and the member's assigned role to an action.

/// The condition of the local server. Exactly one applies at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// A witness: there is no user data.
    NoData,
    /// Nothing answers, or a server that will be a primary is in crash recovery.
    Down,
    /// It is being stopped and started as a standby.
    Stopping,
    /// It is being rewound or cloned.
    Rejoining,
    /// A standby that has not reached a consistent state yet.
    Recovering,
    /// A standby that streams, or tries to, from an upstream that the log does not name.
    WrongUpstream,
    /// A standby that streams, or tries to, from the upstream that the log names.
    Attached,
    /// A standby that has durably stopped streaming, with no WAL in flight.
    Detached,
    /// A standby whose WAL is not part of the current primary's history.
    Diverged,
    /// A primary on the timeline that the log gives to this node.
    Primary,
    /// A primary on any other timeline.
    StalePrimary,
}

impl Condition {
    /// All of them.
    pub const ALL: [Condition; 11] = [
        Condition::NoData,
        Condition::Down,
        Condition::Stopping,
        Condition::Rejoining,
        Condition::Recovering,
        Condition::WrongUpstream,
        Condition::Attached,
        Condition::Detached,
        Condition::Diverged,
        Condition::Primary,
        Condition::StalePrimary,
    ];
}

/// This member's role according to the Raft log, as far as it is applied here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AssignedRole {
    /// Nothing is applied yet.
    Unknown,
    /// This member was removed, or belongs to a stale generation.
    Removed,
    /// The epoch has no primary.
    Vacant,
    /// This member is to become primary.
    ChosenMe,
    /// Another member is to become primary.
    ChosenOther,
    /// This member is primary.
    ConfirmedMe,
    /// This member is primary and a switchover is in progress.
    SwitchoverMe,
    /// Another member is primary, with or without a switchover in progress.
    ConfirmedOther,
}

impl AssignedRole {
    /// All of them.
    pub const ALL: [AssignedRole; 8] = [
        AssignedRole::Unknown,
        AssignedRole::Removed,
        AssignedRole::Vacant,
        AssignedRole::ChosenMe,
        AssignedRole::ChosenOther,
        AssignedRole::ConfirmedMe,
        AssignedRole::SwitchoverMe,
        AssignedRole::ConfirmedOther,
    ];
}

/// The action that the state table prescribes. Commits are accepted only in `Lead`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetAction {
    /// Do nothing: an operation is in progress, or the log gives no direction.
    Wait,
    /// Vote, grant leases and report. A witness has no server to manage, and a rejoining member has none yet.
    Vote,
    /// Stop streaming from the upstream.
    Detach, // Must survive a restart.
    /// Report the end of the local WAL.
    Report,
    /// Fetch any missing WAL from the member that the log names, leave any other upstream, then promote.
    Promote,
    /// Set `synchronous_standby_names`, wait for the standbys to have the recovered WAL, then ask for confirmation.
    SeekConfirmation,
    /// Renew the lease, accept commits, maintain the sync set.
    Lead,
    /// Fence, and stop so that the last record reaches the standbys; start as a standby.
    Switchover,
    /// Fence, and restart as a detached standby.
    Demote,
    /// Stream from the node that the log names.
    Follow,
    /// Rewind or clone.
    Rejoin,
    /// End the epoch: the server is not a primary and cannot become one again on the same timeline.
    Resign,
}

/// The table. It has an action for every condition and role.
pub const fn target_action(condition: Condition, role: AssignedRole) -> TargetAction {
    use AssignedRole as W;
    use Condition as C;
    match (condition, role) {
        (C::NoData | C::Rejoining, W::Unknown | W::Removed) => TargetAction::Wait,
        (C::NoData | C::Rejoining, _) => TargetAction::Vote,

        // A running operation is journaled and will finish, which changes the condition.
        (C::Down | C::Stopping, _) => TargetAction::Wait,

        // It cannot report before it is consistent, but the old primary must not reach it any more.
        (C::Recovering, W::Vacant | W::ChosenMe) => TargetAction::Detach,
        (C::Recovering, W::ChosenOther | W::ConfirmedOther) => TargetAction::Follow,
        (C::Recovering, W::ConfirmedMe | W::SwitchoverMe) => TargetAction::Resign,
        (C::Recovering, W::Unknown | W::Removed) => TargetAction::Wait,

        (C::WrongUpstream, W::Vacant) => TargetAction::Detach,
        // It also has this condition from the order to fetch the missing WAL until the server has reloaded.
        (C::WrongUpstream, W::ChosenMe) => TargetAction::Promote,
        (C::WrongUpstream, W::ChosenOther | W::ConfirmedOther) => TargetAction::Follow,
        (C::WrongUpstream, W::ConfirmedMe | W::SwitchoverMe) => TargetAction::Resign,
        // Without a role, any stream is better than none: nothing relies on this member.
        (C::WrongUpstream, W::Unknown | W::Removed) => TargetAction::Wait,

        // A vacant epoch names no upstream.
        (C::Attached, W::Vacant) => TargetAction::Detach,
        (C::Attached, W::ChosenMe) => TargetAction::Promote,
        (C::Attached, W::ChosenOther | W::ConfirmedOther) => TargetAction::Wait,
        (C::Attached, W::ConfirmedMe | W::SwitchoverMe) => TargetAction::Resign,
        (C::Attached, W::Unknown | W::Removed) => TargetAction::Wait,

        (C::Detached, W::Vacant) => TargetAction::Report,
        (C::Detached, W::ChosenMe) => TargetAction::Promote,
        (C::Detached, W::ChosenOther | W::ConfirmedOther) => TargetAction::Follow,
        (C::Detached, W::ConfirmedMe | W::SwitchoverMe) => TargetAction::Resign,
        (C::Detached, W::Unknown | W::Removed) => TargetAction::Wait,

        // Divergence is relative to a primary's history. Without a primary this is an ordinary standby.
        (C::Diverged, W::Vacant) => TargetAction::Detach,
        (C::Diverged, W::ChosenMe) => TargetAction::Detach,
        // A rejoin discards WAL, and the chosen node may still be abandoned. The controller therefore defers it unless
        // the chosen node needs this member.
        (C::Diverged, W::ChosenOther | W::ConfirmedOther) => TargetAction::Rejoin,
        (C::Diverged, W::ConfirmedMe | W::SwitchoverMe) => TargetAction::Resign,
        (C::Diverged, W::Unknown | W::Removed) => TargetAction::Wait,

        (C::Primary, W::ChosenMe) => TargetAction::SeekConfirmation,
        (C::Primary, W::ConfirmedMe) => TargetAction::Lead,
        (C::Primary, W::SwitchoverMe) => TargetAction::Switchover,
        // In these roles the log assigns no timeline to this node.
        (C::Primary, W::Vacant | W::ChosenOther | W::ConfirmedOther | W::Removed) => TargetAction::Demote,
        (C::Primary, W::Unknown) => TargetAction::Wait,

        // It stays up, fenced, until it learns of a newer epoch.
        (C::StalePrimary, W::Unknown) => TargetAction::Wait,
        (C::StalePrimary, _) => TargetAction::Demote,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells() -> impl Iterator<Item = (Condition, AssignedRole, TargetAction)> {
        Condition::ALL.into_iter().flat_map(|condition| {
            AssignedRole::ALL.map(|role| (condition, role, target_action(condition, role)))
        })
    }

    #[test]
    fn every_condition_has_an_action_for_every_role() {
        assert_eq!(cells().count(), 88);
        // A condition that waits in every role would be a dead end, unless it ends by itself.
        for condition in Condition::ALL {
            let ends_by_itself = matches!(condition, Condition::Down | Condition::Stopping);
            let stuck = cells().all(|(found, _, action)| found != condition || action == TargetAction::Wait);
            assert_eq!(stuck, ends_by_itself, "{condition:?}");
        }
    }

    #[test]
    fn only_the_confirmed_primary_on_its_timeline_leads() {
        for (condition, role, action) in cells() {
            let leads = condition == Condition::Primary && role == AssignedRole::ConfirmedMe;
            assert_eq!(action == TargetAction::Lead, leads, "{condition:?} {role:?}");
        }
    }

    #[test]
    fn only_a_detached_standby_reports() {
        for (condition, role, action) in cells() {
            if action == TargetAction::Report {
                assert_eq!((condition, role), (Condition::Detached, AssignedRole::Vacant));
            }
        }
    }

    #[test]
    fn a_server_that_accepted_commits_never_goes_on_against_the_log() {
        for (condition, role, action) in cells() {
            if condition == Condition::StalePrimary && role != AssignedRole::Unknown {
                assert_eq!(action, TargetAction::Demote, "{role:?}");
            }
        }
    }

    #[test]
    fn the_document_shows_the_table() {
        let document = include_str!("../../../docs/internals/state-table.md");
        let mut rows = vec![
            "| server \\ log | ".to_owned()
                + &AssignedRole::ALL.map(|role| format!("{role:?}")).join(" | ")
                + " |",
        ];
        rows.extend(Condition::ALL.map(|condition| {
            let answers = AssignedRole::ALL.map(|role| format!("{:?}", target_action(condition, role)));
            format!("| {condition:?} | {} |", answers.join(" | "))
        }));
        let table = rows.join("\n");
        assert!(
            rows.iter().all(|row| document.contains(row)),
            "docs/internals/state-table.md does not show the table as it is:\n{table}\n"
        );
    }
}

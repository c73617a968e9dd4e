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
    Mending,
    /// A standby that has not reached a consistent state yet.
    Recovering,
    /// A standby that streams, or tries to, from an upstream that the log does not name.
    Stray,
    /// A standby that streams, or tries to, from the upstream that the log names.
    Attached,
    /// A standby that has durably stopped streaming, with no WAL in flight.
    Cut,
    /// A standby whose WAL is not part of the current primary's history.
    Diverged,
    /// A primary on the timeline that the log gives to this node.
    Rightful,
    /// A primary on any other timeline.
    Wrongful,
}

impl Condition {
    /// All of them.
    pub const ALL: [Condition; 11] = [
        Condition::NoData,
        Condition::Down,
        Condition::Stopping,
        Condition::Mending,
        Condition::Recovering,
        Condition::Stray,
        Condition::Attached,
        Condition::Cut,
        Condition::Diverged,
        Condition::Rightful,
        Condition::Wrongful,
    ];
}

/// This member's role according to the Raft log, as far as it is applied here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Word {
    /// Nothing is applied yet.
    Silent,
    /// This member was removed, or belongs to a stale generation.
    Out,
    /// The epoch has no primary.
    Vacant,
    /// This member is to become primary.
    ChosenMe,
    /// Another member is to become primary.
    ChosenOther,
    /// This member is primary.
    ReignMe,
    /// This member is primary and a switchover is in progress.
    HandoverMe,
    /// Another member is primary, with or without a switchover in progress.
    ReignOther,
}

impl Word {
    /// All of them.
    pub const ALL: [Word; 8] = [
        Word::Silent,
        Word::Out,
        Word::Vacant,
        Word::ChosenMe,
        Word::ChosenOther,
        Word::ReignMe,
        Word::HandoverMe,
        Word::ReignOther,
    ];
}

/// The action that the state table prescribes. Commits are accepted only in `Lead`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    /// Do nothing: an operation is in progress, or the log gives no direction.
    Wait,
    /// Vote, grant leases and report. A witness has no server to manage.
    Vote,
    /// Stop streaming from the upstream.
    Cut, // Must survive a restart.
    /// Report the end of the local WAL.
    Report,
    /// Fetch any missing WAL from the member that the log names, then promote.
    Promote,
    /// Set `synchronous_standby_names`, wait for the standbys to have the recovered WAL, then ask for confirmation.
    Settle,
    /// Renew the lease, accept commits, maintain the sync set.
    Lead,
    /// Fence, and stop so that the last record reaches the standbys; start as a standby.
    HandOver,
    /// Fence, and restart as a detached standby.
    Demote,
    /// Stream from the node that the log names.
    Follow,
    /// Rewind or clone.
    Mend,
    /// End the epoch: the server is not a primary and cannot become one again on the same timeline.
    Resign,
}

/// The table. It has an action for every condition and role.
pub const fn duty(condition: Condition, word: Word) -> Duty {
    use Condition as C;
    use Word as W;
    match (condition, word) {
        (C::NoData, W::Silent | W::Out) => Duty::Wait,
        (C::NoData, _) => Duty::Vote,

        // A running operation is journaled and will finish, which changes the condition.
        (C::Down | C::Stopping | C::Mending, _) => Duty::Wait,

        // It cannot report before it is consistent, but the old primary must not reach it any more.
        (C::Recovering, W::Vacant | W::ChosenMe) => Duty::Cut,
        (C::Recovering, W::ChosenOther | W::ReignOther) => Duty::Follow,
        (C::Recovering, W::ReignMe | W::HandoverMe) => Duty::Resign,
        (C::Recovering, W::Silent | W::Out) => Duty::Wait,

        (C::Stray, W::Vacant | W::ChosenMe) => Duty::Cut,
        (C::Stray, W::ChosenOther | W::ReignOther) => Duty::Follow,
        (C::Stray, W::ReignMe | W::HandoverMe) => Duty::Resign,
        // Without a role, any stream is better than none: nothing relies on this member.
        (C::Stray, W::Silent | W::Out) => Duty::Wait,

        // A vacant epoch names no upstream.
        (C::Attached, W::Vacant) => Duty::Cut,
        (C::Attached, W::ChosenMe) => Duty::Promote,
        (C::Attached, W::ChosenOther | W::ReignOther) => Duty::Wait,
        (C::Attached, W::ReignMe | W::HandoverMe) => Duty::Resign,
        (C::Attached, W::Silent | W::Out) => Duty::Wait,

        (C::Cut, W::Vacant) => Duty::Report,
        (C::Cut, W::ChosenMe) => Duty::Promote,
        (C::Cut, W::ChosenOther | W::ReignOther) => Duty::Follow,
        (C::Cut, W::ReignMe | W::HandoverMe) => Duty::Resign,
        (C::Cut, W::Silent | W::Out) => Duty::Wait,

        // Divergence is relative to a primary's history. Without a primary this is an ordinary standby.
        (C::Diverged, W::Vacant) => Duty::Cut,
        (C::Diverged, W::ChosenMe) => Duty::Cut,
        // A rejoin discards WAL, and the chosen node may still be abandoned. The controller therefore defers it unless
        // the chosen node needs this member.
        (C::Diverged, W::ChosenOther | W::ReignOther) => Duty::Mend,
        (C::Diverged, W::ReignMe | W::HandoverMe) => Duty::Resign,
        (C::Diverged, W::Silent | W::Out) => Duty::Wait,

        (C::Rightful, W::ChosenMe) => Duty::Settle,
        (C::Rightful, W::ReignMe) => Duty::Lead,
        (C::Rightful, W::HandoverMe) => Duty::HandOver,
        // In these roles the log assigns no timeline to this node.
        (C::Rightful, W::Vacant | W::ChosenOther | W::ReignOther | W::Out) => Duty::Demote,
        (C::Rightful, W::Silent) => Duty::Wait,

        // It stays up, fenced, until it learns of a newer epoch.
        (C::Wrongful, W::Silent) => Duty::Wait,
        (C::Wrongful, _) => Duty::Demote,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells() -> impl Iterator<Item = (Condition, Word, Duty)> {
        Condition::ALL
            .into_iter()
            .flat_map(|condition| Word::ALL.map(|word| (condition, word, duty(condition, word))))
    }

    #[test]
    fn every_condition_has_an_answer_to_every_word() {
        assert_eq!(cells().count(), 88);
        // A condition that waits in every role would be a dead end, unless it ends by itself.
        for condition in Condition::ALL {
            let ends_by_itself = matches!(
                condition,
                Condition::Down | Condition::Stopping | Condition::Mending
            );
            let stuck = cells().all(|(found, _, duty)| found != condition || duty == Duty::Wait);
            assert_eq!(stuck, ends_by_itself, "{condition:?}");
        }
    }

    #[test]
    fn only_the_confirmed_primary_on_its_timeline_leads() {
        for (condition, word, duty) in cells() {
            let leads = condition == Condition::Rightful && word == Word::ReignMe;
            assert_eq!(duty == Duty::Lead, leads, "{condition:?} {word:?}");
        }
    }

    #[test]
    fn nobody_reports_who_is_not_cut() {
        for (condition, word, duty) in cells() {
            if duty == Duty::Report {
                assert_eq!((condition, word), (Condition::Cut, Word::Vacant));
            }
        }
    }

    #[test]
    fn a_server_that_accepted_commits_never_goes_on_against_the_log() {
        for (condition, word, duty) in cells() {
            if condition == Condition::Wrongful && word != Word::Silent {
                assert_eq!(duty, Duty::Demote, "{word:?}");
            }
        }
    }

    #[test]
    fn the_document_shows_the_table() {
        let document = include_str!("../../../docs/internals/state-table.md");
        let mut rows = vec![
            "| server \\ log | ".to_owned() + &Word::ALL.map(|word| format!("{word:?}")).join(" | ") + " |",
        ];
        rows.extend(Condition::ALL.map(|condition| {
            let answers = Word::ALL.map(|word| format!("{:?}", duty(condition, word)));
            format!("| {condition:?} | {} |", answers.join(" | "))
        }));
        let table = rows.join("\n");
        assert!(
            rows.iter().all(|row| document.contains(row)),
            "docs/internals/state-table.md does not show the table as it is:\n{table}\n"
        );
    }
}

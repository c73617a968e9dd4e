//! What a member does: for every condition of its server and every word of the group's log, one duty.

/// What the local server is, as far as it matters; exactly one at a time.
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
    /// A standby that streams, or tries to, from somebody the log does not name.
    Stray,
    /// A standby that streams, or tries to, from whom the log names.
    Attached,
    /// A standby without a stream: its source is cut, durably, and nothing is on its way any more.
    Cut,
    /// A standby whose WAL is no part of the reigning primary's history.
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

/// What the group's log says, as far as this member has applied it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Word {
    /// Nothing yet.
    Silent,
    /// This member was removed, or left behind by a forced promotion.
    Out,
    /// The epoch has no primary.
    Vacant,
    /// This member is to become primary.
    ChosenMe,
    /// Another one is.
    ChosenOther,
    /// This member is primary.
    ReignMe,
    /// This member is primary and hands over.
    HandoverMe,
    /// Another one is primary, whether or not it hands over.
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

/// What is to be done. Commits are accepted in `Lead` alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    /// Nothing: something is under way, or there is nothing to go by.
    Wait,
    /// Vote, grant leases, and say so; there is no server to care for.
    Vote,
    /// Cut the stream, durably.
    Cut,
    /// Tell how far the WAL reaches.
    Report,
    /// Fetch what is missing from the member that the log names, where something is missing; then promote.
    Promote,
    /// Publish the names, bring what was recovered to the standbys, then ask to be confirmed.
    Settle,
    /// Renew the lease, accept commits, keep the sync set in shape.
    Lead,
    /// Fence, and stop so that the last record reaches the standbys; start as a standby.
    HandOver,
    /// Fence, and restart as a standby without a stream.
    Demote,
    /// Stream from the node that the log names.
    Follow,
    /// Rewind or clone.
    Mend,
    /// Give the reign back: the server is no primary and cannot become one again on the same timeline.
    Resign,
}

/// The table. Every condition has an answer to every word.
pub const fn duty(condition: Condition, word: Word) -> Duty {
    use Condition as C;
    use Word as W;
    match (condition, word) {
        (C::NoData, W::Silent | W::Out) => Duty::Wait,
        (C::NoData, _) => Duty::Vote,

        // What is under way is journaled and comes to its end; then the condition is another one.
        (C::Down | C::Stopping | C::Mending, _) => Duty::Wait,

        // It cannot report before it is consistent, but the old primary must not reach it any more.
        (C::Recovering, W::Vacant | W::ChosenMe) => Duty::Cut,
        (C::Recovering, W::ChosenOther | W::ReignOther) => Duty::Follow,
        (C::Recovering, W::ReignMe | W::HandoverMe) => Duty::Resign,
        (C::Recovering, W::Silent | W::Out) => Duty::Wait,

        (C::Stray, W::Vacant | W::ChosenMe) => Duty::Cut,
        (C::Stray, W::ChosenOther | W::ReignOther) => Duty::Follow,
        (C::Stray, W::ReignMe | W::HandoverMe) => Duty::Resign,
        // Without a word from the group a stream is better than none: nothing relies on this member.
        (C::Stray, W::Silent | W::Out) => Duty::Wait,

        // Vacant names nobody, so that there is nobody to be attached to.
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

        // Only a primary's history can tell; without one it is a standby like others.
        (C::Diverged, W::Vacant) => Duty::Cut,
        (C::Diverged, W::ChosenMe) => Duty::Cut,
        // Mending throws WAL away while the chosen one's history may still be given up: it is put off unless the chosen
        // one cannot do without this member.
        (C::Diverged, W::ChosenOther | W::ReignOther) => Duty::Mend,
        (C::Diverged, W::ReignMe | W::HandoverMe) => Duty::Resign,
        (C::Diverged, W::Silent | W::Out) => Duty::Wait,

        (C::Rightful, W::ChosenMe) => Duty::Settle,
        (C::Rightful, W::ReignMe) => Duty::Lead,
        (C::Rightful, W::HandoverMe) => Duty::HandOver,
        // The log gives this node no timeline then, so that there is nothing to be rightful by.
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
        // A condition in which every word means waiting would be one that nothing leads out of, but for those that
        // end by themselves.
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

//! The plan of an upgrade in place: each role's steps, and when a host may return to the old version. It is pure.

use serde::{Deserialize, Serialize};

/// What this host's member was when the old group was retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    Primary,
    Standby,
    Witness,
}

/// The steps forward, in their order. The journal has the one that is next, or was interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// The new server's files are built beside the old one's, and tried.
    Check,
    Retire,
    Clone,
    Stop,
    Upgrade,
    /// The new server runs without clients, and becomes a group.
    Found,
    Start,
    Join,
    Backups,
    Analyze,
    Done,
    /// `--finish` has begun to remove the old server.
    Finish,
}

/// The steps back, which begin once the new group can accept no writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BackStep {
    Stop,
    /// An old primary that is not whole gets a base backup of another old member.
    Clone,
    Start,
    Done,
}

/// How far a host has come.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) role: Role,
    /// `pg_upgrade` links the files instead of copying them.
    pub(super) link: bool,
    pub(super) step: Step,
    pub(super) back: Option<BackStep>,
}

impl Position {
    pub(super) fn next(self) -> Step {
        use Step::*;
        let steps: &[Step] = match self.role {
            Role::Primary => &[Retire, Stop, Upgrade, Found, Start, Backups, Analyze],
            Role::Standby => &[Clone, Stop, Start, Join],
            Role::Witness => &[Stop, Upgrade, Start, Join],
        };
        steps
            .iter()
            .copied()
            .find(|step| *step > self.step)
            .unwrap_or(Done)
    }

    pub(super) fn next_back(self) -> BackStep {
        match self.back {
            None => BackStep::Stop,
            Some(BackStep::Stop) if !self.is_old_whole() => BackStep::Clone,
            Some(BackStep::Stop | BackStep::Clone) => BackStep::Start,
            Some(BackStep::Start | BackStep::Done) => BackStep::Done,
        }
    }

    /// Linked files belong to the new server from its first start.
    pub(super) fn is_old_whole(self) -> bool {
        !self.link || self.step < Step::Found
    }

    /// Whether clients or members can have reached this host's new server.
    pub(super) fn may_have_served(self) -> bool {
        self.step >= Step::Start
    }

    /// Whether the command returns to the old version by itself after an error. That must lose nothing, and be quick.
    pub(super) fn returns_after_error(self) -> bool {
        self.role == Role::Primary && self.is_old_whole() && !self.may_have_served()
    }
}

/// What answers at the address of a member with data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Old { is_retired: bool },
    New { is_retired: bool, is_primary: bool },
    Nothing,
}

impl Answer {
    /// Whether it shows that a host has gone back, or has begun to.
    pub(super) fn shows_return(self) -> bool {
        matches!(
            self,
            Answer::Old { is_retired: false } | Answer::New { is_retired: true, .. }
        )
    }

    pub(super) fn is_new_primary(self) -> bool {
        self == Answer::New {
            is_retired: false,
            is_primary: true,
        }
    }
}

/// What must happen before the old group may accept writes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clearance {
    /// The new group is retired, or never had a server in service.
    Given,
    /// The new group has no server but this host's, which does not run.
    OnlyServerIsDown,
    /// The new group must be retired on the member with this index.
    RetireOn(usize),
    /// The new group may be running where this host cannot see it.
    Unknown,
}

/// Decides from the answers of the other members, and that of this host's new server. `position` is `None` on a host
/// that has not begun.
///
/// An old primary that answers proves nothing to another host: the command there may be about to stop and upgrade it.
pub(super) fn clearance(position: Option<Position>, own: Answer, others: &[Answer]) -> Clearance {
    let founder = position.filter(|position| position.role == Role::Primary);
    let all = || others.iter().copied().chain([own]);
    if founder.is_some_and(|position| !position.may_have_served()) {
        Clearance::Given
    } else if let Some(index) = all().position(Answer::is_new_primary) {
        Clearance::RetireOn(index)
    } else if all().any(Answer::shows_return) {
        Clearance::Given
    } else if founder.is_some() && others.iter().all(|other| matches!(other, Answer::Old { .. })) {
        Clearance::OnlyServerIsDown
    } else {
        Clearance::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETIRED: Answer = Answer::Old { is_retired: true };
    const SERVING: Answer = Answer::Old { is_retired: false };

    fn at(role: Role, step: Step) -> Position {
        Position {
            role,
            link: false,
            step,
            back: None,
        }
    }

    fn new(is_retired: bool, is_primary: bool) -> Answer {
        Answer::New {
            is_retired,
            is_primary,
        }
    }

    #[test]
    fn the_old_group_is_retired_and_stopped_before_a_new_server_starts() {
        let steps = |role| -> Vec<Step> {
            let next = |step: &Step| (*step != Step::Done).then(|| at(role, *step).next());
            std::iter::successors(Some(Step::Check), next).collect()
        };
        assert_eq!(steps(Role::Primary)[1..3], [Step::Retire, Step::Stop]);
        for role in [Role::Primary, Role::Standby, Role::Witness] {
            let index = |step| steps(role).iter().position(|other| *other == step).unwrap();
            assert!(index(Step::Stop) < index(Step::Start));
            assert_eq!(steps(role).contains(&Step::Found), role == Role::Primary);
        }
    }

    #[test]
    fn linked_files_are_cloned_again_once_the_new_server_has_run() {
        let after_stop = |link, step| {
            let (back, position) = (Some(BackStep::Stop), at(Role::Primary, step));
            let position = Position {
                link,
                back,
                ..position
            };
            (position.next_back(), position.returns_after_error())
        };
        assert_eq!(after_stop(true, Step::Upgrade), (BackStep::Start, true));
        assert_eq!(after_stop(true, Step::Found), (BackStep::Clone, false));
        assert_eq!(after_stop(false, Step::Found), (BackStep::Start, true));
        assert_eq!(after_stop(false, Step::Start), (BackStep::Start, false));
    }

    #[test]
    fn a_host_goes_back_only_if_the_new_group_cannot_write() {
        use Clearance::*;
        let (standby, none) = (Some(at(Role::Standby, Step::Done)), Answer::Nothing);
        let primary = |step| Some(at(Role::Primary, step));
        for (position, own, others, expected) in [
            (primary(Step::Found), none, [none, none], Given),
            (
                primary(Step::Done),
                new(false, true),
                [RETIRED, none],
                RetireOn(2),
            ),
            (primary(Step::Start), none, [RETIRED, RETIRED], OnlyServerIsDown),
            (primary(Step::Start), none, [RETIRED, none], Unknown),
            (primary(Step::Done), none, [RETIRED, new(false, false)], Unknown),
            (standby, new(true, false), [none, none], Given),
            (standby, new(false, false), [SERVING, none], Given),
            (standby, new(false, false), [RETIRED, none], Unknown),
            (standby, none, [SERVING, new(false, true)], RetireOn(1)),
            (None, none, [RETIRED, RETIRED], Unknown),
            (None, none, [none, RETIRED], Unknown),
            (None, none, [new(true, true), RETIRED], Given),
        ] {
            assert_eq!(clearance(position, own, &others), expected, "{own:?} {others:?}");
        }
    }
}

//! A step of a journey: what it needs, what it changes, and which errors and losses its page announces.

use anyhow::Result;

use super::deployment::Deployment;
use crate::workload::list_append::errors::BROKEN;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    Plain,
    /// Two members and a witness.
    Witness,
    /// A second writable group is always there.
    Peer,
    /// The servers' messages are in German.
    German,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    Old,
    /// The new version serves, and there is a way back.
    InPlace,
    Online,
    New,
}

/// All that the steps' needs depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct State {
    pub(super) version: Version,
    pub(super) has_peer: bool,
    pub(super) keeps_peer: bool,
    pub(super) has_imported: bool,
    pub(super) has_newer_packages: bool,
    pub(super) has_consumer: bool,
    /// The guides to upgrades have blocks for three hosts.
    pub(super) has_reporting: bool,
}

impl State {
    pub(super) fn first(variant: Variant) -> Self {
        Self {
            version: Version::Old,
            has_peer: variant == Variant::Peer,
            keeps_peer: variant == Variant::Peer,
            has_imported: false,
            has_newer_packages: false,
            has_consumer: true,
            has_reporting: false,
        }
    }

    /// Whether no major upgrade is under way.
    pub(super) fn is_settled(&self) -> bool {
        matches!(self.version, Version::Old | Version::New)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Each of these must be followed by every other that can.
    Repeatable,
    /// An owner takes it once. It must be followed by three others.
    Once,
    /// A check that disturbs the group, so the steps around it are no pair.
    Drill,
    /// It happens beside the group, and the steps around it are a pair.
    Background,
}

/// What the application may get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Errors {
    None,
    /// 40001. With a witness, the outcome of a commit may also stay unknown.
    Failover,
    /// The router ends its connections between two transactions.
    Disconnect,
    /// Any, since writes stop.
    Outage,
}

impl Errors {
    pub(super) fn allow(self, code: &str, variant: Variant) -> bool {
        match self {
            Errors::None => false,
            Errors::Failover => {
                code == "40001" || variant == Variant::Witness && ["08007", BROKEN].contains(&code)
            }
            Errors::Disconnect => ["57P01", BROKEN].contains(&code),
            Errors::Outage => true,
        }
    }
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) run: fn(&mut Deployment<'_>) -> Result<()>,
    needs: fn(&State) -> bool,
    changes: fn(&mut State),
    pub(super) errors: Errors,
    /// The consumer must catch up first, and gets a new slot afterwards.
    pub(super) loses_slot: bool,
    /// Those since [`Deployment::point_of_return`].
    pub(super) loses_commits: bool,
}

impl Step {
    /// A step that can always be taken, and announces neither an error nor a loss.
    pub(super) const fn new(
        name: &'static str,
        kind: Kind,
        run: fn(&mut Deployment<'_>) -> Result<()>,
    ) -> Self {
        Self {
            name,
            kind,
            run,
            needs: |_| true,
            changes: |_| {},
            errors: Errors::None,
            loses_slot: false,
            loses_commits: false,
        }
    }

    pub(super) const fn needs(self, needs: fn(&State) -> bool) -> Self {
        Self { needs, ..self }
    }

    pub(super) const fn changes(self, changes: fn(&mut State)) -> Self {
        Self { changes, ..self }
    }

    pub(super) const fn announces(self, errors: Errors) -> Self {
        Self { errors, ..self }
    }

    pub(super) const fn loses_slot(self) -> Self {
        Self {
            loses_slot: true,
            ..self
        }
    }

    pub(super) const fn loses_commits(self) -> Self {
        Self {
            loses_commits: true,
            ..self
        }
    }

    /// The state after this step, or None if it cannot be taken.
    pub(super) fn after(&self, mut state: State) -> Option<State> {
        if !(self.needs)(&state) {
            return None;
        }
        (self.changes)(&mut state);
        state.has_consumer |= self.loses_slot;
        Some(state)
    }
}

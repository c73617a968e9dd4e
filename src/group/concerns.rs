//! A member's concerns: its faults that only it can see. They are part of every control packet.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::marker;
use pg_ha_model::report::{Finding, Kind, Survey};
use serde::{Deserialize, Serialize};

use crate::pg::server;
use crate::shmem;

/// What is empty is left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Concerns {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) damaged_pages: u32,
    /// On a standby: it would lack something as the primary.
    #[serde(skip_serializing_if = "is_default")]
    would_lack: bool,
    /// It refuses writes for lack of room.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_full: bool,
    /// These three stand for the primary's survey where it or the receiver is of `Release::PREVIOUS`. The pairs of texts
    /// are what is wrong, and the advice.
    #[serde(skip_serializing_if = "is_default")]
    is_closed: bool,
    #[serde(skip_serializing_if = "is_default")]
    no_token: Option<(String, String)>,
    #[serde(skip_serializing_if = "is_default")]
    replication: Option<(String, String)>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Concerns {
    pub(crate) fn comes_last(&self) -> bool {
        self.damaged_pages > 0 || self.would_lack
    }

    /// The member's `last_error`, after any `other` one.
    pub(crate) fn error(&self, other: Option<&str>) -> Option<String> {
        let full = self.is_full.then_some(marker::DISK_FULL);
        let damaged = (self.damaged_pages > 0).then_some(marker::DAMAGED);
        let all: Vec<&str> = [other, full, damaged].into_iter().flatten().collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// Adds the worst of this primary's survey, for a member of `Release::PREVIOUS`.
    pub(super) fn add_survey(&mut self, survey: &Survey) {
        let texts = |finding: &Finding| (finding.found.clone(), finding.advice.clone());
        self.is_closed = survey.gate.as_ref().is_some_and(|gate| gate.kind == Kind::Closed);
        self.no_token = survey.gate.as_ref().map(texts);
        self.replication = survey.findings.iter().find(|it| it.kind.is_urgent()).map(texts);
    }

    /// The survey of a primary of `Release::PREVIOUS`.
    pub(super) fn to_survey(&self, group: &str, primary: &str) -> Survey {
        let finding = |kind, texts: &Option<(String, String)>| {
            (texts.clone()).map(|(found, advice)| Finding::new(kind, group, found, advice))
        };
        let closed = self.is_closed.then(|| Finding::of_closed_gate(group, primary));
        Survey {
            gate: closed.or_else(|| finding(Kind::NoToken, &self.no_token)),
            findings: Vec::from_iter(finding(Kind::Other, &self.replication)),
            ..Survey::default()
        }
    }
}

/// This server's concerns.
pub(crate) fn current() -> Concerns {
    let is_primary = !server::in_recovery();
    Concerns {
        damaged_pages: shmem::scrub::damaged_pages(),
        would_lack: !is_primary && shmem::area().is_some_and(|area| area.would_lack.load(Relaxed)),
        is_full: is_primary && shmem::area().is_some_and(|area| area.is_disk_full.load(Relaxed)),
        ..Concerns::default()
    }
}

//! The archive's progress as it is sent in packets and stored in the state directory.

use std::path::PathBuf;

use pg_ha_failover::slots::archive::{Gap, LastRole, Progress, Watermark};
use pg_ha_model::Timeline;
use serde::{Deserialize, Serialize};

use crate::node::state_dir::{self, Error};
use crate::pg::server;

/// A member's report on the archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ArchiveReport {
    /// The sender has not examined its WAL in its present role yet: the other fields say nothing.
    pub(crate) pending: bool,
    /// Whether the sender would archive as a primary.
    pub(crate) configured: bool,
    /// Timeline, next segment, and timeline of the last history file.
    watermark: Option<(u32, u64, u32)>,
    /// First segment, last segment, and the timeline on which each was found.
    gaps: Vec<(u64, u64, u32)>,
    /// The same for [`Progress::superseded`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    superseded: Vec<(u64, u64, u32)>,
    /// How many segments that wait for the archive the sender does not retain.
    pub(crate) unretained: u64,
}

impl ArchiveReport {
    pub(crate) fn new(progress: &Progress, configured: bool, unretained: u64) -> ArchiveReport {
        ArchiveReport {
            pending: false,
            configured,
            watermark: progress
                .watermark
                .map(|mark| (mark.timeline.0, mark.next, mark.history.0)),
            gaps: encode(&progress.gaps),
            superseded: encode(&progress.superseded),
            unretained,
        }
    }

    pub(crate) fn pending() -> ArchiveReport {
        ArchiveReport {
            pending: true,
            ..ArchiveReport::default()
        }
    }

    pub(crate) fn watermark(&self) -> Option<Watermark> {
        self.watermark.map(|(timeline, next, history)| Watermark {
            timeline: Timeline(timeline),
            next,
            history: Timeline(history),
        })
    }

    pub(crate) fn gaps(&self) -> Vec<Gap> {
        decode(&self.gaps)
    }

    /// The sender's progress, without its role.
    pub(crate) fn progress(&self) -> Progress {
        Progress {
            watermark: self.watermark(),
            role: LastRole::Unknown,
            gaps: self.gaps(),
            superseded: decode(&self.superseded),
        }
    }
}

fn encode(gaps: &[Gap]) -> Vec<(u64, u64, u32)> {
    gaps.iter()
        .map(|gap| (gap.first, gap.last, gap.found_on.0))
        .collect()
}

fn decode(gaps: &[(u64, u64, u32)]) -> Vec<Gap> {
    let gap = |&(first, last, found_on): &(u64, u64, u32)| Gap {
        first,
        last,
        found_on: Timeline(found_on),
    };
    gaps.iter().map(gap).collect()
}

/// The file `archive` of the state directory. The controller writes it; `ha.doctor()` reads it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ArchiveState {
    /// After `pg_upgrade` the file describes another cluster's WAL.
    system_identifier: u64,
    pub(crate) report: ArchiveReport,
    /// The timeline on which this server has taken over as primary; None: it is a standby.
    primary_on: Option<u32>,
    /// The files that the archive has with other contents.
    pub(crate) damaged: Vec<String>,
    /// On a primary: the standbys that would not archive after a promotion.
    pub(crate) unconfigured: Vec<String>,
    /// On a primary: the standbys that do not retain all WAL that waits for the archive.
    pub(crate) incomplete: Vec<String>,
}

fn path() -> PathBuf {
    state_dir::directory().join("archive")
}

impl ArchiveState {
    pub(crate) fn new(report: ArchiveReport, role: LastRole) -> ArchiveState {
        ArchiveState {
            system_identifier: server::system_identifier(),
            report,
            primary_on: match role {
                LastRole::Primary(timeline) => Some(timeline.0),
                LastRole::Standby | LastRole::Unknown => None,
            },
            ..ArchiveState::default()
        }
    }

    /// The state of a standby whose archive is complete up to here. It works before the server has started.
    pub(crate) fn complete_to(watermark: Watermark) -> ArchiveState {
        let progress = Progress {
            watermark: Some(watermark),
            ..Progress::default()
        };
        ArchiveState {
            system_identifier: crate::pg::wal::system_identifier().unwrap_or_default(),
            report: ArchiveReport::new(&progress, true, 0),
            ..ArchiveState::default()
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress {
            role: self.primary_on.map_or(LastRole::Standby, |timeline| {
                LastRole::Primary(Timeline(timeline))
            }),
            ..self.report.progress()
        }
    }

    /// None without the file, or if it is damaged.
    pub(crate) fn load() -> Option<ArchiveState> {
        let payload = state_dir::read_sealed(&path()).ok()??;
        let state: ArchiveState = serde_json::from_slice(&payload).ok()?;
        (state.system_identifier == server::system_identifier()).then_some(state)
    }

    pub(crate) fn save(&self) -> Result<(), Error> {
        state_dir::ensure_directory()?;
        // A structure of numbers and texts always serializes.
        state_dir::write_sealed(&path(), &serde_json::to_vec(self).unwrap_or_default())
    }

    pub(crate) fn remove() -> Result<(), Error> {
        state_dir::remove(&path())
    }
}

//! The filling of gaps. A member that has segments which the primary lacks, as a former primary does, archives them itself.

use std::collections::BTreeSet;

use pg_ha_model::Millis;

use super::{Gap, MAX_PROBED, Observation, Progress, Task, WalFile};

/// Between two attempts, unless the first has archived something.
const RETRY_INTERVAL: Millis = Millis(2_000);

#[derive(Debug, Default)]
pub(super) struct Filler {
    /// The segments of gaps that this member has found in the archive, or put there.
    archived: BTreeSet<WalFile>,
    is_running: bool,
    tried_at: Option<Millis>,
}

impl Filler {
    /// The numbers of the segments that are here and may be missing from the archive, each with its gap.
    pub(super) fn missing(
        &self,
        progress: &Progress,
        seen: &Observation<'_>,
    ) -> impl Iterator<Item = (u64, Gap)> {
        // An archiver that runs on a standby has its own queue, and perhaps its own archive.
        let gaps = progress
            .superseded
            .iter()
            .chain(&progress.gaps)
            .filter(|_| !seen.always);
        gaps.flat_map(move |gap| {
            let numbers = seen.files.keys().filter(|file| !self.archived.contains(file));
            let numbers = numbers.filter_map(|file| seen.history.number_of(*file));
            let within =
                numbers.filter(move |number| (gap.first..=gap.last).contains(number) && *number < seen.end);
            within.map(move |number| (number, *gap))
        })
    }

    pub(super) fn step(&mut self, progress: &Progress, seen: &Observation<'_>) -> Option<Task> {
        self.archived.retain(|file| seen.files.contains_key(file));
        if self.is_running
            || self
                .tried_at
                .is_some_and(|at| seen.now.since(at) < RETRY_INTERVAL)
        {
            return None;
        }
        let missing = self.missing(progress, seen).take(MAX_PROBED);
        let files = Vec::from_iter(missing.map(|(number, _)| seen.history.segment(number)));
        if files.is_empty() {
            return None;
        }
        self.is_running = true;
        self.tried_at = Some(seen.now);
        Some(Task::Fill(files))
    }

    pub(super) fn filled(&mut self, files: &[WalFile]) {
        self.is_running = false;
        if !files.is_empty() {
            self.tried_at = None;
        }
        self.archived.extend(files);
    }
}

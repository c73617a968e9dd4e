//! The progress of a rejoin's program: what its output says, and how long it may stand still.

use pg_ha_model::Millis;

/// A program that has not advanced for this long is reported as stalled.
pub const STALLED_AFTER: Millis = Millis(5_000);
/// A suspended program is ended after this long.
const SUSPENDED_LIMIT: Millis = Millis(10_000);
/// The limits double at most this often.
const MAX_DOUBLINGS: u32 = 6;

/// What `pg_rewind` or `pg_basebackup` is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Phase {
    /// It connects, and waits for the source's checkpoint or list of files. It has changed nothing.
    #[default]
    Preparing,
    /// It copies files.
    Copying,
    /// `pg_basebackup` waits for its second process, which receives the WAL.
    CopyingWal,
    /// It flushes the copy to disk, and no longer needs the source.
    Syncing,
}

/// The progress that a program has reported, with `--progress` and in the C locale.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// Its phase.
    pub phase: Phase,
    /// The bytes that it has copied, and its estimate of the total.
    pub bytes: Option<(u64, u64)>,
}

impl Progress {
    /// Takes the next line of the output.
    pub fn read_line(&mut self, line: &str) {
        const MESSAGES: [(&str, Phase); 5] = [
            ("pg_rewind: need to copy", Phase::Copying),
            ("pg_rewind: syncing target data directory", Phase::Syncing),
            ("pg_basebackup: checkpoint completed", Phase::Copying),
            ("pg_basebackup: waiting for background process", Phase::CopyingWal),
            ("pg_basebackup: syncing data to disk", Phase::Syncing),
        ];
        if let Some((_, phase)) = MESSAGES.iter().find(|(start, _)| line.starts_with(start)) {
            self.phase = self.phase.max(*phase);
        }
        self.bytes = bytes_of(line).or(self.bytes);
    }
}

/// The bytes done and in total, if this is a line such as `  1024/23187 kB (4%) copied`.
pub fn bytes_of(line: &str) -> Option<(u64, u64)> {
    let (done, total) = line.trim_start().split_once(" kB (")?.0.split_once('/')?;
    let bytes = |kilobytes: &str| kilobytes.parse::<u64>().ok()?.checked_mul(1024);
    Some((bytes(done)?, bytes(total)?))
}

/// Why a program does not advance, as far as the kernel knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// A signal or a debugger has stopped it.
    Suspended,
    /// It is in a system call that waits for the local disk.
    Disk,
    /// Anything else, which usually is its source.
    Source,
}

/// How long a program may stand still before it is ended and run again. `stalls` is the number of runs that were ended
/// while they waited for a source. Each doubles the limit, so that a source that is only slow is waited for in the end.
///
/// There is no limit for the local disk: the process could not be killed, and the next one would wait there too.
pub fn stall_limit(phase: Phase, wait: Wait, stalls: u32) -> Option<Millis> {
    let seconds: u64 = match (wait, phase) {
        (Wait::Disk, _) => return None,
        (Wait::Suspended, _) => return Some(SUSPENDED_LIMIT),
        // The source sends nothing during its checkpoint, or while it lists its files.
        (Wait::Source, Phase::Preparing) => 60,
        (Wait::Source, Phase::Copying | Phase::CopyingWal) => 30,
        // Some file systems wait for a flush in an ordinary sleep.
        (Wait::Source, Phase::Syncing) => 600,
    };
    Some(Millis((seconds * 1000) << stalls.min(MAX_DOUBLINGS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(output: &str) -> Vec<(Phase, Option<(u64, u64)>)> {
        let mut progress = Progress::default();
        let step = |line| {
            progress.read_line(line);
            (progress.phase, progress.bytes)
        };
        output.lines().map(step).collect()
    }

    #[test]
    fn a_base_backup_goes_through_all_phases() {
        let output = "pg_basebackup: initiating base backup, waiting for checkpoint to complete\n\
                      pg_basebackup: checkpoint completed\n   \
                      2/300 kB (0%), 0/1 tablespace (...a/pg_ha_clone/base/1/2 kB (x  )\n\
                      pg_basebackup: waiting for background process to finish streaming ...\n\
                      pg_basebackup: syncing data to disk ...";
        let bytes = Some((2048, 307_200));
        assert_eq!(
            after(output),
            [
                (Phase::Preparing, None),
                (Phase::Copying, None),
                (Phase::Copying, bytes),
                (Phase::CopyingWal, bytes),
                (Phase::Syncing, bytes),
            ]
        );
    }

    #[test]
    fn a_rewind_copies_from_its_point_of_no_return() {
        let output = "pg_rewind: reading source file list\n\
                      pg_rewind: need to copy 1 MB (total source directory size is 70 MB)\n\
                      1024/1024 kB (100%) copied\n\
                      pg_rewind: syncing target data directory";
        let bytes = Some((1 << 20, 1 << 20));
        assert_eq!(
            after(output),
            [
                (Phase::Preparing, None),
                (Phase::Copying, None),
                (Phase::Copying, bytes),
                (Phase::Syncing, bytes),
            ]
        );
    }

    #[test]
    fn a_slow_source_gets_more_time_and_a_suspended_program_does_not() {
        let limit = |wait, stalls| stall_limit(Phase::Preparing, wait, stalls);
        assert_eq!(limit(Wait::Source, 0), Some(Millis(60_000)));
        assert_eq!(limit(Wait::Source, 2), Some(Millis(240_000)));
        assert_eq!(limit(Wait::Source, u32::MAX), Some(Millis(3_840_000)));
        assert_eq!(limit(Wait::Suspended, 2), Some(SUSPENDED_LIMIT));
        assert_eq!(limit(Wait::Disk, 0), None);
    }
}

//! The driver `command`: a program of the user's, which is run with an action and its arguments, without a shell.
//! `docs/guides/backup-drivers.md` specifies the actions.

use std::path::{Path, PathBuf};
use std::process::Command;

use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_backup_policy::time::{self, Written};
use pg_ha_model::Lsn;

use crate::error::{Error, Result};
use crate::files::Temporary;
use crate::owner::Owner;
use crate::progress::{Progress, megabytes};
use crate::store::{self, Destination, Order, Store};
use crate::{files, process};

/// Names the owner. A history file is what every tool accepts and keeps, and no recovery asks for timeline 0.
const OWNER_FILE: &str = "00000000.history";

pub(super) struct Program(PathBuf);

impl Program {
    pub(super) fn new(location: &str) -> Program {
        Program(location.into())
    }

    fn command(&self, action: &str) -> Command {
        let mut command = process::command(&self.0);
        command.arg(action).env("PG_HA_BINDIR", process::bindir());
        command
    }

    fn on(&self, action: &str, member: &Member) -> Command {
        let mut command = self.command(action);
        command
            .env("PGDATA", &member.data_directory)
            .env("PGPORT", member.port.to_string())
            .envs(member.socket_directory.iter().map(|path| ("PGHOST", path)))
            .env("PG_HA_CONNINFO", &member.conninfo);
        command
    }
}

/// Reads `LABEL TIMELINE START_LSN STOP_LSN BYTES TIME`. An LSN may be a decimal number, and the size may be `-`.
fn parse_backup(line: &str) -> Option<Backup> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [label, timeline, start, stop, bytes, finished @ ..] = &words[..] else {
        return None;
    };
    let lsn = |text: &str| text.parse().ok().or_else(|| Some(text.parse::<Lsn>().ok()?.0));
    let Written::Absolute(finished_at) = time::parse(&finished.join(" "))? else {
        return None;
    };
    Some(Backup {
        label: (*label).to_owned(),
        parent: None,
        timeline: timeline.parse().ok()?,
        start_lsn: lsn(start)?,
        stop_lsn: lsn(stop)?,
        finished_at,
        bytes: bytes.parse().ok(),
        has_wal: false,
    })
}

impl Store for Program {
    fn initialize(&self, member: &Member) -> Result<bool> {
        let output = process::run(&mut self.on("init", member))?;
        self.list()?;
        Ok(output.lines().any(|line| line.trim() == "standby"))
    }

    fn owner(&self) -> Result<Option<Owner>> {
        let private = Temporary::new()?;
        let path = private.path().join(OWNER_FILE);
        match self.fetch(private.path(), OWNER_FILE, &path) {
            Ok(true) => Ok(Owner::parse(&fs_err::read_to_string(path)?)),
            // Some tools have no archive to read before their first file.
            Err(error) if !self.list()?.is_empty() => Err(error),
            _ => Ok(None),
        }
    }

    fn claim(&self, owner: &Owner, _member: &Member) -> Result<()> {
        // A program need not have wal-push if archive_command is the user's. If it is not, the archiver fails too.
        let _tried_again_by_the_next_job =
            store::as_wal_file(OWNER_FILE, &owner.text()?, |path| self.push(path));
        Ok(())
    }

    /// A program need not have this action or the next.
    fn document(&self) -> Result<Option<String>> {
        let private = Temporary::new()?;
        let path = private.path().join("document");
        let fetched = process::run(self.command("config-fetch").arg(&path));
        Ok(fetched.ok().and_then(|_| fs_err::read_to_string(path).ok()))
    }

    fn store_document(&self, text: &str, _member: &Member) -> Result<()> {
        let private = Temporary::new()?;
        let path = private.path().join("document");
        fs_err::write(&path, text)?;
        let _may_be_unknown = process::run(self.command("config-push").arg(path));
        Ok(())
    }

    fn push(&self, path: &Path) -> Result<()> {
        process::run(self.command("wal-push").arg(path).arg(store::file_name(path)?)).map(drop)
    }

    fn fetch(&self, _data: &Path, name: &str, path: &Path) -> Result<bool> {
        let output = process::output(self.command("wal-fetch").arg(name).arg(path), || ())?;
        match output.status.code() {
            Some(1) => Ok(false),
            _ => output.success().map(|_| true),
        }
    }

    fn newest_segment(&self) -> Result<Option<String>> {
        Ok(None)
    }

    fn list(&self) -> Result<Vec<Backup>> {
        let output = process::run(&mut self.command("list"))?;
        let parse = |line: &str| {
            parse_backup(line).ok_or_else(|| {
                Error::new(format!(
                    "\"{}\" listed a backup in an unknown form: {line}",
                    self.0.display()
                ))
                .hint("Each line must be: LABEL TIMELINE START_LSN STOP_LSN BYTES TIME_WITH_OFFSET.")
            })
        };
        output
            .lines()
            .filter(|line| !line.trim().is_empty())
            .map(parse)
            .collect()
    }

    fn backup(&self, order: &Order<'_>, progress: &Progress) -> Result<()> {
        progress.step(&format!("running {} backup", self.0.display()));
        process::run(&mut self.on("backup", order.member)).map(drop)
    }

    fn extract(&self, backup: &Backup, destination: &Destination, progress: &Progress) -> Result<()> {
        let mut command = self.command("restore");
        command
            .arg(&backup.label)
            .arg(&destination.data)
            .arg(&destination.tablespaces);
        let tick = || progress.update(|| format!("unpacking: {}", megabytes(files::size(&destination.data))));
        process::output(&mut command, tick)?.success().map(drop)
    }

    fn expire(&self, expired: &[&Backup]) -> Result<()> {
        let mut oldest_first = expired.iter().rev();
        oldest_first.try_for_each(|backup| process::run(self.command("expire").arg(&backup.label)).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_a_listed_backup() {
        let backup = parse_backup("b1 2 0/100 512 - 1970-01-01 01:00:01.5+01:00").unwrap();
        assert_eq!(
            (backup.timeline, backup.start_lsn, backup.stop_lsn),
            (2, 256, 512)
        );
        assert_eq!((backup.bytes, backup.finished_at), (None, 1_500_000));
        for wrong in [
            "b1",
            "b1 2 0/100 512 7",
            "b1 2 0/100 512 7 1970-01-01 01:00:01",
            "b1 x 1 2 7 1970-01-01T00:00Z",
        ] {
            assert_eq!(parse_backup(wrong), None, "{wrong}");
        }
    }
}

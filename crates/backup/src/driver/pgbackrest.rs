//! The driver `pgbackrest`. A location is one of:
//!
//! - a stanza of the default configuration;
//! - a configuration file, `/path/name.conf`, optionally followed by `:STANZA`;
//! - a directory, which becomes a repository without any configuration file.
//!
//! A configuration may have [several] repositories. All but the storing of WAL then happens in one of them.

mod configuration;
mod retention;
mod several;

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::process::{Command, Stdio};

use pg_ha_backup_policy::config::first_repo;
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_backup_policy::time::SECOND;
use pg_ha_backup_policy::wal::{self, Segment};
use pg_ha_model::Lsn;
use pg_ha_model::session::{self, SESSION};
use serde_json::Value;

use super::signs::{MARKER, is_pgbackrest};
use crate::error::{Error, Result};
use crate::owner::{self, Owner};
use crate::process::Output;
use crate::progress::{Progress, megabytes};
use crate::store::{self, Destination, Order, Store};
use crate::{files, process};

const DEFAULT_STANZA: &str = "pg_ha";
const QUEUE_LIMIT: &str = "archive-push-queue-max";
/// Names the owner. pgBackRest stores any file that is archived, and expires only those with the names of WAL files.
const OWNER_FILE: &str = "pg_ha.owner";
/// The group's document, which is archived in the same way.
const DOCUMENT_FILE: &str = "pg_ha.config";

pub(super) struct PgBackRest {
    location: String,
    stanza: String,
    /// All repositories of the stanza, and the one that was chosen.
    repos: Vec<u32>,
    chosen: Option<u32>,
    /// The group's repositories that this member's configuration lacks. They count as down.
    missing: Vec<u32>,
    arguments: Vec<String>,
    /// Options in the environment. Unlike arguments, they are ignored by the commands that do not know them.
    options: Vec<(&'static str, String)>,
    /// The location, if it is a directory.
    directory: Option<String>,
    archive: OnceCell<String>,
}

/// The file and the stanza of a location that names a configuration file.
pub(super) fn split_config(location: &str) -> Option<(&str, Option<&str>)> {
    match location.rsplit_once(':') {
        Some((file, stanza)) if file.ends_with(".conf") => Some((file, Some(stanza))),
        _ => location.ends_with(".conf").then_some((location, None)),
    }
}

impl PgBackRest {
    pub(super) fn new(location: &str, chosen: Option<u32>) -> Result<PgBackRest> {
        let (mut arguments, mut options, mut directory) = (Vec::new(), Vec::new(), None);
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
        let stanza = match split_config(location) {
            _ if !location.is_empty() && location.chars().all(is_name) => location.to_owned(),
            _ if !location.starts_with('/') => {
                return Err(
                    Error::new("the location is neither a stanza nor an absolute path").hint(
                        "Describe an S3 or other remote repository in a configuration file of pgBackRest.",
                    ),
                );
            }
            Some((file, stanza)) => {
                arguments.push(format!("--config={file}"));
                stanza.map_or_else(
                    || configuration::only_stanza(file),
                    |stanza| Ok(stanza.to_owned()),
                )?
            }
            None => {
                store::require_directory(Path::new(location))?;
                directory = Some(location.to_owned());
                // Locks are named after the stanza, which all such repositories share.
                let mut hasher = DefaultHasher::new();
                (location, nix::unistd::geteuid()).hash(&mut hasher);
                let locks = std::env::temp_dir().join(format!("pg_ha_pgbackrest_{:x}", hasher.finish()));
                arguments.push("--no-config".to_owned());
                options = vec![
                    ("REPO1_PATH", location.to_owned()),
                    ("COMPRESS_TYPE", "zst".to_owned()),
                    ("LOG_LEVEL_FILE", "off".to_owned()),
                    ("LOCK_PATH", locks.to_string_lossy().into_owned()),
                ];
                DEFAULT_STANZA.to_owned()
            }
        };
        arguments.push(format!("--stanza={stanza}"));
        let repos = match directory {
            Some(_) => vec![first_repo()],
            None => configuration::repos(split_config(location).map(|(file, _)| file), &stanza)?,
        };
        let mut missing = owner::configured_repos(location);
        missing.retain(|repo| !repos.contains(repo));
        Ok(PgBackRest {
            location: location.to_owned(),
            missing,
            repos,
            chosen,
            stanza,
            arguments,
            options,
            directory,
            archive: OnceCell::new(),
        })
    }

    /// The chosen repository, or else the first.
    fn repo(&self) -> u32 {
        self.chosen
            .or(self.repos.first().copied())
            .unwrap_or_else(first_repo)
    }

    fn other_repos(&self) -> Vec<u32> {
        self.repos
            .iter()
            .copied()
            .filter(|repo| *repo != self.repo())
            .collect()
    }

    /// A command for one repository.
    fn command(&self, name: &str) -> Command {
        let mut command = self.for_all(name);
        command.arg(format!("--repo={}", self.repo()));
        command
    }

    /// Runs a command for one repository, and calls `tick` meanwhile.
    fn output(&self, command: &mut Command, tick: impl FnMut()) -> Result<Output> {
        match self.repos.len() {
            1 => process::output(command, tick),
            _ => several::output(self, command, tick),
        }
    }

    fn run(&self, command: &mut Command) -> Result<String> {
        self.output(command, || ())?.success()
    }

    /// A command that names no repository.
    fn for_all(&self, name: &str) -> Command {
        let mut command = process::command("pgbackrest");
        command
            .args(&self.arguments)
            .args(["--log-level-console=off", "--log-level-stderr=error", name]);
        command.envs(
            self.options
                .iter()
                .map(|(name, value)| (format!("PGBACKREST_{name}"), value)),
        );
        command
    }

    /// The command that stores a file for the server in `data`.
    fn archive_push(&self, data: &Path) -> Command {
        let mut command = self.for_all("archive-push");
        // With that limit it drops WAL, and reports success.
        command.arg(format!("--reset-{QUEUE_LIMIT}"));
        command.arg(format!("--pg1-path={}", data.display()));
        command
    }

    /// An `archive_command` of the user's runs pgBackRest with all of its configuration.
    fn refuse_queue_limit(&self) -> Result<()> {
        let file = split_config(&self.location).map(|(file, _)| file);
        if self.directory.is_some() || !configuration::has_queue_limit(file, &self.stanza)? {
            return Ok(());
        }
        Err(Error::new(format!(
            "pgBackRest has {QUEUE_LIMIT}, with which your archive_command drops WAL"
        ))
        .hint("Remove that option on every member. Or reset archive_command: that of pg_ha ignores it."))
    }

    /// The path of the present cluster's WAL within the repository.
    fn archive(&self) -> Result<Option<&str>> {
        if self.archive.get().is_none() {
            let info = self.info()?;
            if let Some(id) = current(&info, "archive").find_map(|archive| archive["id"].as_str()) {
                self.archive
                    .get_or_init(|| format!("archive/{}/{id}", self.stanza));
            }
        }
        Ok(self.archive.get().map(String::as_str))
    }

    /// An archived file that is not a segment.
    fn read(&self, name: &str) -> Result<Option<String>> {
        let Some(archive) = self.archive()? else {
            return Ok(None);
        };
        let mut command = self.command("repo-get");
        command.args(["--ignore-missing", &format!("{archive}/{name}")]);
        unless_missing(self.output(&mut command, || ())?)
    }

    /// Archives a file that is no WAL, in this repository alone: another one may be another group's.
    fn replace_file(&self, name: &str, text: &str, member: &Member) -> Result<()> {
        let data = Path::new(&member.data_directory);
        let others = [self.other_repos(), self.missing.clone()].concat();
        store::as_wal_file(name, text, |path| several::push_except(self, data, path, &others))
    }

    /// The entries of a path within the repository.
    fn names(&self, path: &str, options: &[&str]) -> Result<Vec<String>> {
        let text = self.run(self.command("repo-ls").args(options).arg(path))?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// The stanza's entry in the output of `info`, whatever its status.
    fn unchecked_info(&self) -> Result<Value> {
        let text = self.run(self.command("info").arg("--output=json"))?;
        // With a wrong key, the status quotes what was decrypted, and does not escape its control characters.
        let all: Value = serde_json::from_str(&text.replace(char::is_control, " ")).unwrap_or_default();
        Ok(all[0].clone())
    }

    /// The entry of a stanza that can be read.
    fn info(&self) -> Result<Value> {
        let info = self.unchecked_info()?;
        // 2 means that there is no backup yet.
        if matches!(info["status"]["code"].as_u64(), Some(0 | 2)) {
            return Ok(info);
        }
        let status = info["repo"][0]["status"]["message"]
            .as_str()
            .or(info["status"]["message"].as_str());
        let status = status
            .unwrap_or("its output is not valid")
            .lines()
            .next()
            .unwrap_or_default();
        Err(Error::new(format!(
            "pgbackrest could not read stanza \"{}\": {}",
            self.stanza, status
        ))
        .hint(format!(
            "Check the repository's settings, including repo{}-cipher-pass.",
            self.repo()
        )))
    }
}

/// Makes a command connect to the member. Members differ in these options, so no shared file can have them.
fn on(mut command: Command, member: &Member) -> Command {
    command
        .env("PGOPTIONS", session::options(SESSION))
        .arg(format!("--pg1-path={}", member.data_directory))
        .arg(format!("--pg1-port={}", member.port))
        .args((member.socket_directory.iter()).map(|path| format!("--pg1-socket-path={path}")));
    command
}

/// The entries of `info[list]` that belong to the present cluster, not to one before an upgrade.
fn current<'a>(info: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    let databases = info["db"].as_array().into_iter().flatten();
    let id = databases.filter_map(|database| database["id"].as_u64()).max();
    let is_current = move |entry: &&Value| entry["database"]["id"].as_u64() == id;
    info[list].as_array().into_iter().flatten().filter(is_current)
}

fn parse_backup(entry: &Value) -> Option<Backup> {
    let label = entry["label"].as_str()?;
    let lsn = |end: &str| Some(entry["lsn"][end].as_str()?.parse::<Lsn>().ok()?.0);
    Some(Backup {
        label: label.to_owned(),
        parent: label.split_once('_').map(|(full, _)| full.to_owned()),
        timeline: wal::timeline_of(entry["archive"]["stop"].as_str()?)?,
        start_lsn: lsn("start")?,
        stop_lsn: lsn("stop")?,
        // pgBackRest rounds it down.
        finished_at: (entry["timestamp"]["stop"].as_i64()? + 1) * SECOND,
        bytes: entry["info"]["repository"]["delta"].as_u64(),
        has_wal: false,
    })
}

/// The output of a command that exits with 1 if a file is missing.
fn unless_missing(output: Output) -> Result<Option<String>> {
    match output.status.code() {
        Some(1) => Ok(None),
        _ => output.success().map(Some),
    }
}

impl Store for PgBackRest {
    fn repos(&self) -> Vec<u32> {
        self.repos.clone()
    }

    fn initialize(&self, member: &Member) -> Result<bool> {
        process::run(process::command("pgbackrest").arg("version"))
            .map_err(|error| error.hint("Install pgBackRest on every member."))?;
        if member.has_own_archiver {
            self.refuse_queue_limit()?;
        }
        if let Some(location) = &self.directory
            && Path::new(location).join(MARKER).exists()
            && !is_pgbackrest(Path::new(location))
        {
            return Err(owner::foreign(location, "the driver directory"));
        }
        let (mut command, elsewhere) = (
            on(self.for_all("stanza-create"), member),
            files::Temporary::new()?,
        );
        several::divert(&mut command, &self.other_repos(), elsewhere.path());
        self.run(&mut command)?;
        // On a standby it needs SSH or its TLS server on the primary.
        Ok(false)
    }

    fn owner(&self) -> Result<Option<Owner>> {
        Ok(self.read(OWNER_FILE)?.and_then(|text| Owner::parse(&text)))
    }

    /// Whether the stanza is in use. A stanza is created for one cluster.
    fn is_used(&self) -> Result<bool> {
        // 1 means that the repository has no such stanza.
        match self.unchecked_info()?["status"]["code"].as_u64() {
            Some(1) => Ok(false),
            _ => self.info().map(|_| true),
        }
    }

    fn claim(&self, owner: &Owner, member: &Member) -> Result<()> {
        self.replace_file(OWNER_FILE, &owner.text()?, member)
    }

    fn document(&self) -> Result<Option<String>> {
        self.read(DOCUMENT_FILE)
    }

    fn store_document(&self, text: &str, member: &Member) -> Result<()> {
        self.replace_file(DOCUMENT_FILE, text, member)
    }

    fn push(&self, path: &Path) -> Result<()> {
        // It reads the control file. An administrator may push a file from outside its data directory.
        let data = path
            .ancestors()
            .nth(2)
            .filter(|data| data.join("PG_VERSION").exists());
        let data = data.map_or_else(std::env::current_dir, |data| Ok(data.to_owned()))?;
        if self.repos.len() + self.missing.len() > 1 {
            return several::push(self, &data, path);
        }
        let _usually_absent = several::backlog_file().map(std::fs::remove_file);
        process::run(self.archive_push(&data).arg(path)).map(drop)
    }

    fn fetch(&self, data: &Path, name: &str, path: &Path) -> Result<bool> {
        // Without a choice, pgBackRest takes the file from the first repository that has it.
        let mut command = self.for_all("archive-get");
        command.args(self.chosen.map(|repo| format!("--repo={repo}")));
        // The spool directory may belong to a running server.
        command
            .arg("--no-archive-async")
            .arg(format!("--pg1-path={}", data.display()));
        command.arg(name).arg(path);
        let output = match self.chosen {
            Some(_) => self.output(&mut command, || ())?,
            None => process::output(&mut command, || ())?,
        };
        Ok(unless_missing(output)?.is_some())
    }

    /// pgBackRest then fetches ahead in a process of its own, so that replay does not wait for each request to S3.
    fn fetch_in_turn(&self, spool: &Path, data: &Path, name: &str, path: &Path) -> Result<bool> {
        let mut command = self.command("archive-get");
        command.args(["spool", "lock"].map(|option| format!("--{option}-path={}", spool.display())));
        command
            .arg("--archive-async")
            .arg(format!("--pg1-path={}", data.display()));
        Ok(unless_missing(self.output(command.arg(name).arg(path), || ())?)?.is_some())
    }

    /// `stop` ends the processes that hold a lock in its directory, and only this recovery's have one in the spool.
    fn end_fetching(&self, spool: &Path) {
        let mut command = self.for_all("stop");
        command
            .arg(format!("--lock-path={}", spool.display()))
            .arg("--force");
        let _ends_by_itself_too = command.stdin(Stdio::null()).output();
    }

    /// `archive-get` needs a data directory, so this reads only the segments of a location that is a directory.
    fn content(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let Some((root, archive)) = self.directory.as_ref().zip(self.archive()?) else {
            return Ok(None);
        };
        let directory = Path::new(root)
            .join(archive)
            .join(name.get(..16).unwrap_or_default());
        let is_wanted = |file: &String| file.starts_with(&format!("{name}-")) && file.ends_with(".zst");
        let Some(file) = files::names(&directory)?.into_iter().find(is_wanted) else {
            return Ok(None);
        };
        Ok(Some(zstd::decode_all(fs_err::File::open(directory.join(file))?)?))
    }

    fn history(&self, timeline: u32) -> Result<Option<String>> {
        self.read(&wal::history_name(timeline))
    }

    fn newest_segment(&self) -> Result<Option<String>> {
        let info = self.info()?;
        Ok(current(&info, "archive").find_map(|archive| archive["max"].as_str().map(str::to_owned)))
    }

    fn archived(&self) -> Result<Option<BTreeSet<String>>> {
        let paths = self.archive()?.map(|archive| self.names(archive, &["--recurse"]));
        // A segment's name is followed by its checksum.
        let name = |path: &String| Some(path.rsplit('/').next()?.split('-').next()?.to_owned());
        Ok(Some(
            paths.transpose()?.iter().flatten().filter_map(name).collect(),
        ))
    }

    /// Infers the segment size, which the repository does not record. It is the one under which the backups' positions
    /// are in their segments.
    fn segment_size(&self) -> Result<Option<u64>> {
        let info = self.info()?;
        let fits = |size: &u64| {
            current(&info, "backup").all(|entry| {
                let first = entry["archive"]["start"]
                    .as_str()
                    .and_then(|name| Segment::parse(name, *size));
                (parse_backup(entry).zip(first))
                    .is_none_or(|(backup, first)| backup.start_lsn / size == first.number)
            })
        };
        Ok([24].into_iter().chain(20..=30).map(|bits| 1 << bits).find(fits))
    }

    /// `info` reads only the repository's own record of its backups.
    fn damaged(&self, backups: &[Backup]) -> Result<Vec<String>> {
        let root = format!("backup/{}", self.stanza);
        let (labels, newest) = (
            self.names(&root, &[])?,
            backups.iter().map(|backup| backup.finished_at).max(),
        );
        let info = self.info()?;
        let has_bad_page =
            |label: &str| current(&info, "backup").any(|it| it["label"] == label && it["error"] == true);
        let mut damaged = Vec::new();
        for backup in backups {
            let mut is_there = labels.contains(&backup.label) && !has_bad_page(&backup.label);
            // Each look inside costs a process and a request.
            if is_there && (backup.parent.is_none() || Some(backup.finished_at) == newest) {
                let names = self.names(&format!("{root}/{}", backup.label), &[])?;
                let has = |wanted: &str| names.iter().any(|name| name == wanted);
                is_there = has("backup.manifest") && (has("pg_data") || has("bundle"));
            }
            damaged.extend((!is_there).then(|| backup.label.clone()));
        }
        Ok(damaged)
    }

    fn list(&self) -> Result<Vec<Backup>> {
        // An offline backup has no WAL positions, and is of no use for recovery.
        Ok(current(&self.info()?, "backup")
            .filter_map(parse_backup)
            .collect())
    }

    fn has_backups(&self) -> Result<bool> {
        Ok(!self.info()?["backup"][0].is_null())
    }

    fn backup(&self, order: &Order<'_>, progress: &Progress) -> Result<()> {
        let kind = if order.parent.is_some() { "diff" } else { "full" };
        progress.step(&format!("running pgbackrest backup --type={kind}"));
        let mut command = on(self.command("backup"), order.member);
        self.run(command.args(["--start-fast", "--no-expire-auto", "--type", kind]))?;
        // pgBackRest only warns of these, where pg_basebackup fails.
        let info = self.info()?;
        match current(&info, "backup")
            .last()
            .filter(|newest| newest["error"] == true)
        {
            None => Ok(()),
            Some(newest) => Err(Error::new(format!(
                "the server has pages with a wrong checksum; \"pgbackrest info --set={}\" names their files",
                newest["label"].as_str().unwrap_or_default()
            ))),
        }
    }

    fn extract(&self, backup: &Backup, destination: &Destination, progress: &Progress) -> Result<()> {
        let mut command = self.command("restore");
        // A restore that is started by a job has the stanza's lock directory in common with the group's backups.
        let locks = files::Temporary::new()?;
        command
            .env("PGBACKREST_LOCK_PATH", locks.path())
            // It would empty the spool directory of a running server.
            .env("PGBACKREST_SPOOL_PATH", locks.path())
            .args([
                "--target-timeline=current",
                "--no-link-all",
                // In the user's configuration, these would send files outside the destination.
                "--reset-link-map",
                "--reset-tablespace-map",
                // These would restore some databases as empty files.
                "--reset-db-include",
                "--reset-db-exclude",
                "--set",
                &backup.label,
            ])
            .arg(format!("--pg1-path={}", destination.data.display()))
            .arg(format!(
                "--tablespace-map-all={}",
                destination.tablespaces.display()
            ));
        let tick = || progress.update(|| format!("unpacking: {}", megabytes(files::size(&destination.data))));
        self.output(&mut command, tick)?.success().map(drop)
    }

    fn expire(&self, expired: &[&Backup]) -> Result<()> {
        retention::expire(self, expired)
    }

    fn reject(&self, backup: &Backup) -> Result<()> {
        retention::reject(self, backup)
    }

    fn trim(&self, first: &Backup, earlier: &[&Backup]) -> Result<bool> {
        retention::trim(self, first, earlier)
    }
}

//! The member's volume: the data directory, the state directory, the TLS key's directory, and `DIR.run` with the files of `pg_ha run` itself.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::children::Child;
use super::copy;
use super::member::{Member, Role};
use super::record::{self, Record};
use crate::host::directory::{self, Contents};
use crate::host::programs::Programs;
use crate::host::server::Server;
use crate::host::{machine, password, settings};
use crate::setup::decision::Stage;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

/// Exists while a set-up is unfinished, and says which.
const UNFINISHED: &str = "unfinished";
pub(super) const FOUNDING: &str = "founding";
pub(super) const FOLLOWING: &str = "following";
/// A copy founds a group, and may still have the original's state.
pub(super) const DETACHING: &str = "detaching";
/// A copy makes room for the data of that group.
const DISCARDING: &str = "discarding";
/// What an interrupted `pg_ha restore` leaves in the data directory, and the next one replaces.
const RESTORING: &str = "pg_ha_restoring";
/// What `initdb` and the first WAL segments take.
const MINIMUM_SPACE: i64 = 100 << 20;
/// Where Debian's clients look for the socket.
const USUAL_SOCKETS: &str = "/var/run/postgresql";

pub(super) struct Volume {
    pub(super) data: PathBuf,
    pub(super) state: PathBuf,
    /// `DIR.run`.
    pub(super) run_directory: PathBuf,
    pub(super) programs: Programs,
    pub(super) record: Record,
    _lock: File,
}

pub(super) fn is_mount_point(path: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    mounts
        .lines()
        .any(|line| line.split(' ').nth(4).map(Path::new) == Some(path))
}

/// Whether another `pg_ha run` has this data directory.
pub(super) fn is_taken(data: &Path) -> bool {
    let lock = File::open(directory::with_suffix(data, ".run").join("lock"));
    lock.is_ok_and(|lock| lock.try_lock_shared().is_err())
}

/// Creates `DIR.run`, and proves that the volume takes writes.
pub(super) fn run_directory(member: &Member) -> Result<PathBuf> {
    let data = directory::absolute(&member.data_directory)?;
    let (run_directory, parent) = (
        directory::with_suffix(&data, ".run"),
        data.parent().unwrap_or(&data),
    );
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    if is_mount_point(&data) || device(&data).is_some_and(|device_id| Some(device_id) != device(parent)) {
        return Err(
            Error::new(format!("cannot use a volume at \"{}\"", data.display()))
                .detail("The member's state is kept beside the data directory, and would be lost.")
                .hint(format!(
                    "Mount the volume at \"{}\", with the data in a directory of it.",
                    parent.display()
                )),
        );
    }
    // Docker's image keeps the data at the root of its volume.
    if parent.join("PG_VERSION").exists() && !data.join("PG_VERSION").exists() {
        return Err(
            Error::new(format!("\"{}\" is a data directory itself", parent.display()))
                .detail("An empty server would be created inside it.")
                .hint(format!("Move its files into \"{}\".", data.display())),
        );
    }
    let probe = run_directory.join(format!("probe_{}", std::process::id()));
    let written = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&run_directory);
    let written = written.and_then(|()| File::create(&probe)?.write_all(&[0; 8192]));
    let _ = fs::remove_file(&probe);
    let shown = parent.display();
    written
        .map(|()| run_directory)
        .map_err(|error| match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                Error::new(format!("the volume at \"{shown}\" is full"))
                    .hint("Enlarge it. Do not remove files from pg_wal.")
            }
            ErrorKind::ReadOnlyFilesystem => Error::new(format!("the volume at \"{shown}\" is read-only"))
                .hint("Mount a writable volume there."),
            _ => Error::new(format!("could not write to the volume at \"{shown}\": {error}")).hint(format!(
                "Give it to user {}, or run the container as its owner.",
                machine::user_id()
            )),
        })
}

impl Volume {
    /// Takes the volume for this process, and clears away what would keep a server from starting in a new container.
    pub(super) fn open(member: &Member, run_directory: PathBuf) -> Result<Volume> {
        let data = directory::absolute(&member.data_directory)?;
        let lock = File::create(run_directory.join("lock"))
            .context(|| format!("could not write to \"{}\"", run_directory.display()))?;
        if lock.try_lock().is_err() || has_processes(&data) {
            return Err(
                Error::new(format!("another server is using \"{}\"", data.display()))
                    .hint("Give each member a volume of its own."),
            );
        }
        finish_changes(member, &data, &run_directory)?;
        let volume = Volume {
            state: directory::with_suffix(&data, ".ha"),
            programs: programs_for(&data, member.bindir.as_deref())?,
            record: Record::of(&run_directory),
            data,
            run_directory,
            _lock: lock,
        };
        // Kubernetes opens all files to the pod's group at each mount. PostgreSQL and libpq reject that.
        let key = pg_ha_tls::key_directory_of(&volume.data);
        for (path, depth) in [
            (&volume.data, 2),
            (&volume.state, 3),
            (&key, 1),
            (&password::file(), 0),
        ] {
            make_private(path, depth).context(|| format!("could not make \"{}\" private", path.display()))?;
        }
        // A new container gives the old process ids to other processes, which PostgreSQL would take for a server.
        let _ = fs::remove_file(volume.data.join("postmaster.pid"));
        let socket_lock = volume
            .sockets()
            .join(format!(".s.PGSQL.{}.lock", member.address.port));
        if fs::read_to_string(&socket_lock).is_ok_and(|text| text.lines().nth(1) == volume.data.to_str()) {
            let _ = fs::remove_file(socket_lock);
        }
        Ok(volume)
    }

    pub(super) fn sockets(&self) -> PathBuf {
        if machine::is_writable(Path::new(USUAL_SOCKETS)) {
            USUAL_SOCKETS.into()
        } else {
            self.run_directory.clone()
        }
    }

    /// The server, which need not exist yet.
    pub(super) fn server(&self) -> Server {
        Server {
            programs: self.programs.clone(),
            data_directory: self.data.clone(),
            debian: None,
            named_file: None,
        }
    }

    pub(super) fn backup_program(&self) -> std::process::Command {
        let mut command = self.programs.command("pg_ha_backup");
        command
            .env_remove("PG_HA_BINDIR")
            .stdin(std::process::Stdio::null());
        command
    }

    pub(super) fn has_data(&self) -> bool {
        self.data.join("PG_VERSION").is_file()
    }

    pub(super) fn stage(&self, member: &Member) -> Result<Stage> {
        finish_changes(member, &self.data, &self.run_directory)?;
        let is_known = ["identity", "member"]
            .iter()
            .any(|file| self.state.join(file).exists());
        if !self.has_data() {
            if is_known {
                return Err(
                    Error::new("the volume has a member's state, but no data").hint(format!(
                        "If the data is gone for good, remove \"{}\".",
                        self.state.display()
                    )),
                );
            }
            self.end_set_up()?;
            self.record.clear()?;
            return self.require_space().map(|()| Stage::Empty);
        }
        let name = self.node_name();
        let stage = match self.unfinished().as_deref() {
            Some(DETACHING) => return Ok(Stage::Founding),
            Some(FOUNDING) => Stage::Founding,
            // Once it is a member, the group may need its vote to have a primary.
            Some(_) if !is_known => Stage::Following,
            _ if name.is_some() || is_known => Stage::Member,
            _ => Stage::Plain,
        };
        let name = name.unwrap_or_else(|| member.name.clone());
        let former = (stage == Stage::Member).then(|| copy::former_address(member, self, &name));
        let (former, is_renamed) = (former.flatten(), name != member.name);
        let has_moved = former.is_some() || is_renamed;
        if stage == Stage::Member
            && member.detaches
            && (has_moved || self.record.get(record::DETACH).is_none())
        {
            return Ok(Stage::Copy { has_moved });
        }
        if is_renamed {
            return Err(Error::new(format!("the volume belongs to node \"{name}\""))
                .detail(format!("This member is node \"{}\".", member.name))
                .hint(format!("Mount the right volume, or an empty one. {}", copy::HINT)));
        }
        if let Some(former) = former {
            return Err(copy::moved(&former, &member.address));
        }
        self.require_role(member.role).map(|()| stage)
    }

    fn require_role(&self, role: Role) -> Result<()> {
        let file = fs::read(self.state.join("member")).unwrap_or_default();
        let membership = pg_ha_model::record::unseal(&file).ok();
        let membership = membership.and_then(|json| serde_json::from_slice::<serde_json::Value>(json).ok());
        let what = match membership.map(|membership| membership["witness"].is_string()) {
            Some(true) if role == Role::Data => "a witness",
            Some(false) if role == Role::Witness => "a member with data",
            _ => return Ok(()),
        };
        Err(Error::new(format!("the volume belongs to {what}"))
            .detail("PG_HA_ROLE cannot change a member's role.")
            .hint("Remove the member with \"pg_ha run --prune\", and start it on an empty volume."))
    }

    /// `ha.node_name`, once a set-up command has configured the server.
    pub(super) fn node_name(&self) -> Option<String> {
        configured_name(&self.data)
    }

    fn require_space(&self) -> Result<()> {
        match machine::free_space(&self.data) {
            // An interrupted attempt holds space that the next one gets back.
            Some(free) if free < MINIMUM_SPACE && !self.data.exists() => Err(Error::new(format!(
                "the volume of \"{}\" is too full for a new server",
                self.data.display()
            ))
            .detail(format!(
                "{} are free, and it needs {}.",
                output::bytes(free),
                output::bytes(MINIMUM_SPACE)
            ))
            .hint("Enlarge the volume.")),
            _ => Ok(()),
        }
    }

    /// The system identifier, which is the first field of `pg_control`.
    pub(super) fn cluster(&self, role: Role) -> Option<String> {
        let control = fs::read(self.data.join("global/pg_control")).ok();
        let bytes = *control.filter(|_| role == Role::Data)?.first_chunk()?;
        Some(i64::from_ne_bytes(bytes).to_string())
    }

    pub(super) fn unfinished(&self) -> Option<String> {
        fs::read_to_string(self.run_directory.join(UNFINISHED)).ok()
    }

    pub(super) fn begin_set_up(&self, step: &str) -> Result<()> {
        directory::write_file(&self.run_directory.join(UNFINISHED), step)
    }

    /// Removes the data and the state.
    pub(super) fn discard(&self, member: &Member) -> Result<()> {
        self.begin_set_up(DISCARDING)?;
        self.stage(member).map(drop)
    }

    /// Removes settings from the files that outlast a start.
    pub(super) fn remove_settings(&self, names: &[&str]) -> Result<()> {
        let removed: Vec<(&str, Option<&str>)> = names.iter().map(|name| (*name, None)).collect();
        ["postgresql.conf", settings::FILE].iter().try_for_each(|file| {
            let path = self.data.join(file);
            if path.exists() {
                directory::edit_file(&path, |text| pg_ha_model::auto_conf::change(text, &removed))
            } else {
                Ok(())
            }
        })
    }

    pub(super) fn end_set_up(&self) -> Result<()> {
        remove_file(&self.run_directory.join(UNFINISHED))
    }
}

/// Finishes a change of the data directory that was interrupted, and fails if it has foreign files.
fn finish_changes(member: &Member, data: &Path, run_directory: &Path) -> Result<()> {
    if fs::read_to_string(run_directory.join(UNFINISHED)).is_ok_and(|step| step == DISCARDING) {
        for suffix in ["", ".ha", ".tls", ".tablespaces"] {
            remove_tree(&directory::with_suffix(data, suffix))?;
        }
    }
    if member.restore.is_some() && data.join(RESTORING).exists() {
        return Ok(());
    }
    match directory::inspect(data)? {
        Contents::Committed => directory::finish_commit(data),
        _ => Ok(()),
    }
}

/// Removes a file durably, if it exists.
pub(super) fn remove_file(path: &Path) -> Result<()> {
    finish_removal(path, fs::remove_file(path))
}

/// Removes a directory durably, if it exists.
pub(super) fn remove_tree(path: &Path) -> Result<()> {
    finish_removal(path, fs::remove_dir_all(path))
}

fn finish_removal(path: &Path, outcome: std::io::Result<()>) -> Result<()> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| pg_ha_durable::sync_parent(path))
            .context(|| format!("could not remove \"{}\"", path.display())),
    }
}

/// `ha.node_name` of a data directory. The last start's settings may be invalid, so the server cannot be asked.
fn configured_name(data: &Path) -> Option<String> {
    let read =
        |file: &str| String::from_utf8_lossy(&fs::read(data.join(file)).unwrap_or_default()).into_owned();
    let text = ["postgresql.conf", settings::FILE, "postgresql.auto.conf"]
        .map(read)
        .join("\n");
    let mut values = text
        .lines()
        .filter_map(|line| line.strip_prefix("ha.node_name = '")?.strip_suffix('\''));
    let name = values.next_back()?.replace("''", "'").replace(r"\\", r"\");
    Some(name).filter(|name| !name.is_empty())
}

fn programs_for(data: &Path, bindir: Option<&Path>) -> Result<Programs> {
    let Ok(version) = fs::read_to_string(data.join("PG_VERSION")) else {
        return Programs::find(bindir, None);
    };
    let version = version.trim();
    let fitting = version
        .parse()
        .ok()
        .and_then(|major| Programs::find(bindir, Some(major)).ok());
    fitting.map(Ok).unwrap_or_else(|| {
        let installed = Programs::find(bindir, None)?.major;
        Err(Error::new(format!("the volume holds data of PostgreSQL {version}"))
            .detail(format!("This installation has PostgreSQL {installed}."))
            .hint(format!(
                "Use the image for PostgreSQL {version}. To change the version, join a new group and run \"pg_ha upgrade\"."
            )))
    })
}

/// The postmaster that another program has started and left running.
pub(super) fn running_postmaster(server: &Server) -> Option<Child> {
    let id = server
        .process_id()
        .filter(|_| has_processes(&server.data_directory));
    id.map(Child::adopted)
}

/// Whether a process of PostgreSQL's, as far as this one can see, works in the directory.
fn has_processes(data: &Path) -> bool {
    let Ok(data) = data.canonicalize() else {
        return false;
    };
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.any(|process| {
        fs::read_link(process.path().join("cwd")).is_ok_and(|directory| directory == data)
            && fs::read_link(process.path().join("exe")).is_ok_and(|program| program.ends_with("postgres"))
    })
}

/// Closes a file or directory to others, and its entries down to `depth`.
fn make_private(path: &Path, depth: u32) -> io::Result<()> {
    let found = match fs::symlink_metadata(path) {
        Ok(found) if found.uid() == machine::user_id() && !found.is_symlink() => found,
        _ => return Ok(()),
    };
    if found.mode() & 0o077 != 0 {
        fs::set_permissions(path, Permissions::from_mode(found.mode() & 0o700))?;
    }
    if found.is_dir() && depth > 0 {
        for entry in fs::read_dir(path)? {
            make_private(&entry?.path(), depth - 1)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_gone_counts_as_removed_and_other_errors_do_not() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().join("directory");
        let file = directory.join("member");
        fs::create_dir_all(&directory).unwrap();
        fs::write(&file, "").unwrap();
        remove_file(&file).unwrap();
        assert!(!file.exists());
        remove_file(&file).unwrap();
        assert!(remove_file(&directory).is_err());
        remove_tree(&directory).unwrap();
    }
}

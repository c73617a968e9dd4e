//! A PostgreSQL installation: its binaries, the account that runs them, and the settings that they support.

pub(crate) mod private_copy;

use std::collections::BTreeSet;
use std::env;
use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::statvfs::{FsFlags, statvfs};
use testkit::account::ServerUser;
pub(crate) use testkit::command::run;
use testkit::server;

use crate::harness::cleanup::{self, Registration, Resource};
use crate::harness::{german, template};

pub(crate) const PG_CTLCLUSTER: &str = "/usr/bin/pg_ctlcluster";

/// The start of the name of a run's directory. The process id follows.
const RUN_DIRECTORY: &str = "pgha-";

/// Names a second prefix, of another major version or for another processor.
const OTHER: &str = "PG_HA_INSTALL_OTHER";

#[derive(Debug)]
pub(crate) struct Install {
    /// The binaries' directory, as the servers see it.
    pub(crate) bin: PathBuf,
    pub(crate) user: ServerUser,
    pub(crate) major: u32,
    /// The number of the processor in the header of its programs.
    pub(crate) machine: u16,
    /// Whether pg_ha's library is among the server's.
    pub(crate) has_extension: bool,
    /// Every setting that this server knows.
    settings: BTreeSet<String>,
    pub(crate) pgbench: Option<PathBuf>,
    /// Everything a run writes is below this directory.
    pub(crate) base: PathBuf,
    /// The directory that replaces `base` for scenarios that are about the disk.
    pub(crate) on_disk: PathBuf,
    pub(crate) keep: bool,
    /// A server of another major version or for another processor, for clusters of both.
    pub(crate) other: Option<Arc<Install>>,
    /// The files are one node's own; the directories belong to the installation that they were copied from.
    pub(crate) is_private_copy: bool,
    /// The variables that make its programs speak [German](german). Empty for English.
    pub(crate) locale: Vec<(String, String)>,
    /// Empty if the directories belong to another `Install`.
    registrations: Vec<Registration>,
}

/// Scenarios kill processes, never the machine: to most of them a disk adds nothing but a third more time.
const MEMORY: &str = "/dev/shm";

fn memory_has_space() -> bool {
    const MIN_FREE_BYTES: u64 = 12 << 30;
    statvfs(MEMORY).is_ok_and(|found| {
        found.blocks_available() * found.fragment_size() >= MIN_FREE_BYTES
            && !found.flags().intersects(FsFlags::ST_NOEXEC | FsFlags::ST_RDONLY)
    })
}

impl Install {
    /// The installation that the environment names, with the server of another version if it names one.
    pub(crate) fn find(keep: bool) -> Result<Self> {
        let mut install = Self::at("PG_HA_INSTALL", None, keep)?;
        if env::var_os(OTHER).is_some_and(|value| !value.is_empty()) {
            let other = Self::at(OTHER, Some(&install.base.join("other")), keep)?;
            if (other.major, other.machine) == (install.major, install.machine) || !other.has_extension {
                bail!(
                    "{OTHER} must hold pg_ha on another major version than {}, and holds {}",
                    install.major,
                    other.major
                );
            }
            install.other = Some(Arc::new(other));
        }
        if env::var_os(german::VARIABLE).is_some() {
            let directory = install.base.join("locales");
            german::switch(&mut install, &directory)?;
        }
        Ok(install)
    }

    /// The installation that the variable names, or the host's. All files are written below `base`, or a new directory.
    fn at(variable: &str, base: Option<&Path>, keep: bool) -> Result<Self> {
        let chroot = env::var_os("PG_HA_CHROOT")
            .filter(|v| !v.is_empty())
            .map(PathBuf::from);
        let prefix = env::var_os(variable).filter(|v| !v.is_empty()).map(PathBuf::from);
        let user = ServerUser::find_in(chroot.clone())?;
        let outside = |path: &Path| user.outside(path);
        let wanted = prefix.clone().unwrap_or_else(|| PathBuf::from("/usr"));
        let bin = find_binaries(&wanted, &outside)?;

        let temp = outside(&temp_dir(chroot.is_some()));
        let name = format!("{RUN_DIRECTORY}{}", std::process::id());
        let on_disk = base.map_or_else(|| temp.join(&name), Path::to_owned);
        let in_memory =
            base.is_none() && chroot.is_none() && env::var_os("TMPDIR").is_none() && memory_has_space();
        let base = if in_memory {
            Path::new(MEMORY).join(&name)
        } else {
            on_disk.clone()
        };
        let mut registrations = Vec::new();
        for directory in BTreeSet::from([&base, &on_disk]) {
            if let Some(parent) = directory.parent() {
                cleanup::remove_abandoned(parent, RUN_DIRECTORY);
            }
            fs::create_dir(directory).with_context(|| format!("creating {}", directory.display()))?;
            fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
            if keep {
                fs::write(directory.join(cleanup::KEEP), "")?;
            }
            registrations.push(cleanup::register("", Resource::Directory(directory.clone())));
        }

        let mut install = Self {
            major: 0,
            machine: machine_of(&outside(&bin.join("postgres")))?,
            has_extension: false,
            settings: BTreeSet::new(),
            pgbench: find_pgbench(&outside(&bin), chroot.is_some()),
            bin,
            user,
            base,
            keep,
            other: None,
            is_private_copy: false,
            locale: Vec::new(),
            on_disk,
            registrations,
        };
        install.has_extension = install.has_library("pg_ha");
        if prefix.is_some() && !install.has_extension {
            bail!(
                "{variable}={} holds no pg_ha library: build and install the extension there",
                wanted.display()
            );
        }
        install.major = major_version(&run(install.command("postgres", None).arg("--version"))?)?;
        install.settings = run(install.command("postgres", None).arg("--describe-config"))?
            .lines()
            .filter_map(|line| line.split('\t').next())
            .map(str::to_owned)
            .collect();
        template::create(&install)?;
        Ok(install)
    }

    /// The same files and directories, with the servers run by this system user if we are root.
    pub(crate) fn run_by(&self, user: &'static str) -> Result<Self> {
        let other = self.other.as_ref().map(|other| other.run_by(user));
        let mut install = self.sharing_directories();
        install.user = self.user.switched_to(user)?;
        install.other = other.transpose()?.map(Arc::new);
        Ok(install)
    }

    /// The same files and directories, with messages in German. The locale goes into `directory`.
    pub(crate) fn in_german(&self, directory: &Path) -> Result<Self> {
        let mut install = self.sharing_directories();
        install.other.clone_from(&self.other);
        german::switch(&mut install, directory).map(|()| install)
    }

    /// A duplicate without the other version. It leaves the directories in place when it is dropped.
    fn sharing_directories(&self) -> Self {
        Self {
            bin: self.bin.clone(),
            user: self.user.clone(),
            settings: self.settings.clone(),
            pgbench: self.pgbench.clone(),
            base: self.base.clone(),
            on_disk: self.on_disk.clone(),
            other: None,
            locale: self.locale.clone(),
            registrations: Vec::new(),
            ..*self
        }
    }

    pub(crate) fn has_setting(&self, setting: &str) -> bool {
        self.settings.contains(setting)
    }

    pub(crate) fn has_library(&self, name: &str) -> bool {
        self.extension_directories()
            .is_ok_and(|(modules, _)| self.outside(&modules).join(name).with_extension("so").exists())
    }

    /// Only such a library reads this variable.
    pub(crate) fn has_injection_points(&self) -> bool {
        self.extension_files().is_ok_and(|files| {
            let mut grep = Command::new("grep");
            grep.args(["--quiet", "--fixed-strings", "PG_HA_INJECTION_DIRECTORY"]);
            let library = files.iter().find(|file| file.ends_with("pg_ha.so"));
            library.is_some_and(|library| testkit::command::succeeds(grep.arg(library)))
        })
    }

    /// Whether the host's distribution has a server of this version.
    pub(crate) fn is_packaged(&self) -> bool {
        let psql = format!("/usr/lib/postgresql/{}/bin/psql", self.major);
        self.user.chroot().is_none() && Path::new(&psql).exists()
    }

    pub(crate) fn is_root(&self) -> bool {
        self.user.ids().is_some()
    }

    /// A path as the servers see it.
    pub(crate) fn inside(&self, path: &Path) -> PathBuf {
        self.user.inside(path)
    }

    /// Where temporary files are in the servers' world.
    pub(crate) fn temp_dir(&self) -> PathBuf {
        temp_dir(self.user.chroot().is_some())
    }

    /// A path of the servers' world as we see it.
    pub(crate) fn outside(&self, path: &Path) -> PathBuf {
        self.user.outside(path)
    }

    /// The servers' account, in a network namespace or in ours.
    pub(crate) fn user_in(&self, namespace: Option<&str>) -> ServerUser {
        namespace.map_or_else(|| self.user.clone(), |name| self.user.within(name))
    }

    /// One of the server's programs, run by the servers' account.
    pub(crate) fn command(&self, program: &str, namespace: Option<&str>) -> Command {
        let mut command = server::program(&self.user_in(namespace), &self.bin.join(program), &[], &[]);
        command.envs(self.locale.clone());
        command
    }

    /// Makes the servers' account the owner of a file or directory.
    pub(crate) fn chown_to_server(&self, path: &Path) -> Result<()> {
        self.user.chown(path)
    }

    /// Creates a directory that only the servers can enter.
    pub(crate) fn private_directory(&self, path: &Path) -> Result<()> {
        fs::create_dir_all(path).with_context(|| format!("could not create {}", path.display()))?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o700))?;
        self.chown_to_server(path)
    }

    /// Mount options that make a file system's root directory the servers' own.
    pub(crate) fn mount_owner(&self) -> String {
        match self.user.ids() {
            Some((uid, gid)) => format!("uid={uid},gid={gid},mode=700"),
            None => "mode=700".to_owned(),
        }
    }
}

impl Drop for Install {
    fn drop(&mut self) {
        if self.registrations.is_empty() {
            return;
        }
        for directory in [&self.base, &self.on_disk] {
            cleanup::release(&Resource::Directory(directory.clone()), self.keep);
        }
        self.registrations.clear();
    }
}

fn find_binaries(prefix: &Path, outside: &dyn Fn(&Path) -> PathBuf) -> Result<PathBuf> {
    let mut candidates: Vec<(u32, PathBuf)> = Vec::new();
    let versions = prefix.join("lib/postgresql");
    if let Ok(listing) = fs::read_dir(outside(&versions)) {
        for entry in listing.flatten() {
            let name = entry.file_name();
            if let Some(major) = name.to_str().and_then(|name| name.parse().ok()) {
                candidates.push((major, versions.join(name).join("bin")));
            }
        }
    }
    candidates.extend([(0, prefix.to_owned()), (0, prefix.join("bin"))]);
    candidates.sort();
    candidates
        .into_iter()
        .rev()
        .map(|(_, bin)| bin)
        .find(|bin| outside(&bin.join("initdb")).exists() && outside(&bin.join("postgres")).exists())
        .ok_or_else(|| {
            anyhow!(
                "no PostgreSQL server below {}: looked for lib/postgresql/*/bin and bin",
                prefix.display()
            )
        })
}

/// The installation's own pgbench, or the host's: it only speaks SQL, any version will do.
fn find_pgbench(bin: &Path, in_chroot: bool) -> Option<PathBuf> {
    let own = bin.join("pgbench");
    if own.exists() && !in_chroot {
        return Some(own);
    }
    let mut found: Vec<PathBuf> = fs::read_dir("/usr/lib/postgresql")
        .ok()?
        .flatten()
        .map(|entry| entry.path().join("bin/pgbench"))
        .filter(|path| path.exists())
        .collect();
    found.sort();
    found.pop()
}

/// The field `e_machine` of an ELF file.
fn machine_of(program: &Path) -> Result<u16> {
    let mut field = [0; 2];
    fs::File::open(program)?.read_exact_at(&mut field, 18)?;
    Ok(u16::from_le_bytes(field))
}

fn major_version(answer: &str) -> Result<u32> {
    // "postgres (PostgreSQL) 15.20 (Debian …)", "… 18devel"
    let version = answer.split_whitespace().nth(2).unwrap_or_default();
    let digits: String = version.chars().take_while(char::is_ascii_digit).collect();
    digits
        .parse()
        .with_context(|| format!("no version number in {answer:?}"))
}

fn temp_dir(in_chroot: bool) -> PathBuf {
    if in_chroot { "/tmp".into() } else { env::temp_dir() }
}

//! The account that runs servers, with its root directory and network namespace.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// The system user of PostgreSQL's packages.
pub const POSTGRES: &str = "postgres";

/// A system user of another name, without rights to the packages' directories. Every system has it, so a test adds no
/// user to the host.
pub const OTHER_USER: &str = "nobody";

/// User `postgres` or another if we are root, because PostgreSQL does not run as root; otherwise our own user.
#[derive(Debug, Clone, Default)]
pub struct ServerUser {
    /// Set together with `ids`.
    name: Option<&'static str>,
    ids: Option<(u32, u32)>,
    chroot: Option<PathBuf>,
    namespace: Option<String>,
}

impl ServerUser {
    pub fn find() -> Result<Self> {
        Self::find_in(None)
    }

    /// The account for servers that run with this root directory.
    pub fn find_in(chroot: Option<PathBuf>) -> Result<Self> {
        Self::named(POSTGRES, chroot)
    }

    /// The system user of this name, with the same root directory. Only root has that choice.
    pub fn switched_to(&self, name: &'static str) -> Result<Self> {
        Self::named(name, self.chroot.clone())
    }

    fn named(name: &'static str, chroot: Option<PathBuf>) -> Result<Self> {
        if !nix::unistd::geteuid().is_root() {
            ensure!(chroot.is_none(), "only root can run servers in a chroot");
            return Ok(Self::default());
        }
        let ids = match &chroot {
            Some(root) => ids_in(&fs::read_to_string(root.join("etc/passwd"))?, name),
            None => nix::unistd::User::from_name(name)?.map(|user| (user.uid.as_raw(), user.gid.as_raw())),
        };
        ensure!(
            ids.is_some(),
            "servers cannot run as root, and there is no user {name}"
        );
        Ok(Self {
            name: Some(name),
            ids,
            chroot,
            namespace: None,
        })
    }

    /// User and group id, unless they are our own.
    pub fn ids(&self) -> Option<(u32, u32)> {
        self.ids
    }

    /// The account's name, which initdb gives to the superuser by default.
    pub fn name(&self) -> Result<String> {
        if let Some(name) = self.name {
            return Ok(name.to_owned());
        }
        let user = nix::unistd::User::from_uid(nix::unistd::geteuid())?;
        Ok(user.context("the current user has no name")?.name)
    }

    pub fn chroot(&self) -> Option<&Path> {
        self.chroot.as_deref()
    }

    /// This account in a network namespace, which only root can enter.
    pub fn within(&self, namespace: &str) -> Self {
        Self {
            namespace: Some(namespace.to_owned()),
            ..self.clone()
        }
    }

    /// A path of ours as the account's processes see it.
    pub fn inside(&self, path: &Path) -> PathBuf {
        match &self.chroot {
            Some(root) => Path::new("/").join(path.strip_prefix(root).unwrap_or(path)),
            None => path.to_owned(),
        }
    }

    /// A path of the account's processes as we see it.
    pub fn outside(&self, path: &Path) -> PathBuf {
        match &self.chroot {
            Some(root) => root.join(path.strip_prefix("/").unwrap_or(path)),
            None => path.to_owned(),
        }
    }

    /// Makes the account the owner of a file or directory.
    pub fn chown(&self, path: &Path) -> Result<()> {
        match self.ids {
            Some((uid, gid)) => chown(path, Some(uid), Some(gid))
                .with_context(|| format!("could not chown {}", path.display())),
            None => Ok(()),
        }
    }

    /// A program run by the account. Each wrapper execs the next program, so the child's pid is the program's.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.command_under(program, &[], &[])
    }

    /// A program run by the account and started by `starter`, which runs as we do. Only `program` gets `environment`: a
    /// preloaded library would run as root in the wrappers.
    pub fn command_under(
        &self,
        program: impl AsRef<OsStr>,
        starter: &[&str],
        environment: &[(String, String)],
    ) -> Command {
        let mut words: Vec<OsString> = starter.iter().map(OsString::from).collect();
        if let Some(namespace) = &self.namespace {
            words.extend(["ip", "netns", "exec", namespace].map(OsString::from));
        }
        let mut direct_ids = None;
        match (self.ids, &self.chroot) {
            (Some((uid, gid)), Some(root)) => {
                words.extend(["chroot", &format!("--userspec={uid}:{gid}"), "--groups="].map(OsString::from));
                words.push(root.into());
            }
            (Some((uid, gid)), None) if !words.is_empty() => {
                let (uid, gid) = (format!("--reuid={uid}"), format!("--regid={gid}"));
                words.extend(["setpriv", &uid, &gid, "--clear-groups"].map(OsString::from));
            }
            (ids, _) => direct_ids = ids,
        }
        if !environment.is_empty() {
            words.push("env".into());
            words.extend(
                environment
                    .iter()
                    .map(|(name, value)| format!("{name}={value}").into()),
            );
        }
        words.push(program.as_ref().into());

        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).current_dir("/").stdin(Stdio::null());
        if let Some((uid, gid)) = direct_ids {
            command.uid(uid).gid(gid);
        }
        // A backtrace in the DETAIL of every error would hide the message.
        command
            .env_remove("RUST_BACKTRACE")
            .env_remove("RUST_LIB_BACKTRACE");
        // libpq in a server looks for certificates in HOME, and fails if it may not enter ours.
        match self.ids {
            Some(_) => command.env("HOME", "/nonexistent"),
            None => command.env_remove("HOME"),
        };
        for (name, _) in std::env::vars_os() {
            if name
                .to_str()
                .is_some_and(|name| name.starts_with("PG") && !name.starts_with("PG_HA"))
            {
                command.env_remove(name);
            }
        }
        command
    }
}

fn ids_in(passwd: &str, name: &str) -> Option<(u32, u32)> {
    passwd
        .lines()
        .find_map(|line| match line.split(':').collect::<Vec<_>>().as_slice() {
            [user, _, uid, gid, ..] if *user == name => Some((uid.parse().ok()?, gid.parse().ok()?)),
            _ => None,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(command: &Command) -> String {
        let all = std::iter::once(command.get_program()).chain(command.get_args());
        all.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn wrappers_run_as_root_and_only_the_program_gets_the_environment() {
        let mut user = ServerUser {
            ids: ids_in("root:x:0:0::/:\npostgres:x:5:6::/:", POSTGRES),
            ..ServerUser::default()
        };
        let environment = [("A".to_owned(), "b".to_owned())];
        assert_eq!(words(&user.command("postgres")), "postgres");
        assert_eq!(
            words(&user.within("n1").command_under("postgres", &[], &environment)),
            "ip netns exec n1 setpriv --reuid=5 --regid=6 --clear-groups env A=b postgres"
        );
        user.chroot = Some("/jail".into());
        assert_eq!(
            words(&user.command("postgres")),
            "chroot --userspec=5:6 --groups= /jail postgres"
        );
        assert_eq!(
            user.inside(&user.outside(Path::new("/tmp/x"))),
            Path::new("/tmp/x")
        );
    }
}

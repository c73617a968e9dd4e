//! The split of a command that root has started: a child goes on as the server's user, and its parent serves it.
//!
//! The two share a socket that no other program inherits. The child does not `exec`, so its user cannot trace it.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;

use nix::errno::Errno;
use nix::sys::signal::{self, SigHandler, Signal};
use nix::sys::wait::{self, WaitStatus};
use nix::unistd::{self, AccessFlags, ForkResult, Pid, User};
use serde::{Deserialize, Serialize};

use super::root::{Request, Root};
use crate::host::machine;
use crate::terminal::error::{Context, Error, Result};

pub(crate) const DEFAULT_USER: &str = "postgres";

/// The variables that name a place of the calling user's own. One that the new user cannot reach is unset, so that the default
/// applies. Those that choose or verify a server are not among them.
const OWN_PLACES: [&str; 11] = [
    "TMPDIR",
    "TMP",
    "TEMP",
    "TEMPDIR",
    "XDG_RUNTIME_DIR",
    "XDG_CACHE_HOME",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
    "XDG_STATE_HOME",
    "SSH_AUTH_SOCK",
    "PGPASSFILE",
];

/// In the child, the way to its parent.
static PARENT: OnceLock<UnixStream> = OnceLock::new();

/// The option of the commands that accept root.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct UserOption {
    /// For root: the system user that owns the server [default: postgres]
    #[arg(long = "user", id = "system_user", value_name = "NAME")]
    pub(crate) name: Option<String>,
}

/// The parent's error. Success is `null`.
#[derive(Serialize, Deserialize)]
struct Failure {
    message: String,
    detail: Option<String>,
    hint: Option<String>,
}

impl UserOption {
    /// Goes on as the server's user. Call it before anything starts a thread.
    pub(crate) fn drop_root(&self) -> Result<()> {
        self.switch_to()?.map_or(Ok(()), |user| become_user(&user))
    }

    /// Like [`Self::drop_root`], but where systemd runs, a parent keeps root for [`ask`]. Only the child returns.
    pub(crate) fn split(&self) -> Result<()> {
        let Some(user) = self.switch_to()? else {
            return Ok(());
        };
        if !machine::runs_systemd() {
            return become_user(&user);
        }
        let root = Root::new(&user.name)?;
        let (for_parent, for_child) =
            UnixStream::pair().context(|| "could not create a socket".to_owned())?;
        // SAFETY: the process has one thread so far, so the child may go on with any code.
        let forked = unsafe { unistd::fork() };
        if let ForkResult::Parent { child } = forked.context(|| "could not start a process".to_owned())? {
            drop(for_child);
            std::process::exit(serve(&root, for_parent, child));
        }
        become_user(&user)?;
        // Only now, since a change of user resets it.
        nix::sys::prctl::set_pdeathsig(Signal::SIGINT).context(|| "could not watch the parent".to_owned())?;
        PARENT.get_or_init(|| for_child);
        Ok(())
    }

    /// `None` if this is not root, but the server's user already.
    fn switch_to(&self) -> Result<Option<User>> {
        if machine::user_id() != 0 {
            return match self
                .name
                .as_ref()
                .filter(|name| **name != machine::account().name)
            {
                Some(name) => Err(Error::new(format!("only root can work as user \"{name}\""))),
                None => Ok(None),
            };
        }
        let name = self.name.as_deref().unwrap_or(DEFAULT_USER);
        let hint = "Name the user that owns the server with --user.";
        match User::from_name(name).context(|| format!("could not look up user \"{name}\""))? {
            None => Err(Error::new(format!("user \"{name}\" does not exist")).hint(hint)),
            Some(user) if user.uid.is_root() => Err(Error::new("a server cannot run as root").hint(hint)),
            Some(user) => Ok(Some(user)),
        }
    }
}

/// For a command that logs in to a server: root goes on as the default user, if there is one.
pub(crate) fn become_default_user() -> Result<()> {
    let user = User::from_name(DEFAULT_USER).ok().flatten();
    match user.filter(|_| machine::user_id() == 0) {
        Some(user) => become_user(&user),
        None => Ok(()),
    }
}

fn become_user(user: &User) -> Result<()> {
    let failed = || format!("could not become user \"{}\"", user.name);
    unistd::initgroups(&CString::new(user.name.as_str()).context(failed)?, user.gid)
        .and_then(|()| unistd::setgid(user.gid))
        .and_then(|()| unistd::setuid(user.uid))
        .context(failed)?;
    // SAFETY: the process has one thread, so nothing reads the environment meanwhile.
    unsafe {
        std::env::set_var("HOME", &user.dir);
        std::env::set_var("USER", &user.name);
        std::env::set_var("LOGNAME", &user.name);
        for name in OWN_PLACES.into_iter().filter(|name| is_out_of_reach(name)) {
            std::env::remove_var(name);
        }
    }
    Ok(())
}

/// Whether a variable names a directory that this user cannot write to, or a file that it cannot read.
fn is_out_of_reach(variable: &str) -> bool {
    let Some(path) = std::env::var_os(variable).map(std::path::PathBuf::from) else {
        return false;
    };
    let rights = if path.is_dir() {
        AccessFlags::W_OK | AccessFlags::X_OK
    } else {
        AccessFlags::R_OK
    };
    unistd::access(&path, rights) == Err(Errno::EACCES)
}

/// Answers until the child has ended. Returns its exit status.
fn serve(root: &Root, socket: UnixStream, child: Pid) -> i32 {
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: this installs no handler. The child reports the interruption.
        _ = unsafe { signal::signal(signal, SigHandler::SigDfl) };
    }
    for line in BufReader::new(&socket).lines().map_while(std::io::Result::ok) {
        let request = serde_json::from_str(&line).context(|| "invalid request".to_owned());
        let failure = request.and_then(|request| root.perform(request)).err();
        let failure = failure.map(|error| Failure {
            message: error.message,
            detail: error.detail,
            hint: error.hint,
        });
        let _child_has_ended = writeln!(&socket, "{}", serde_json::json!(failure));
    }
    drop(socket);
    match wait::waitpid(child, None) {
        Ok(WaitStatus::Exited(_, status)) => status,
        _ => 1,
    }
}

/// Whether [`ask`] is possible.
pub(crate) fn has_root() -> bool {
    PARENT.get().is_some()
}

/// Has the parent take a step as root.
pub(crate) fn ask(request: &Request) -> Result<()> {
    let mut parent = PARENT.get().ok_or_else(|| Error::new("this step needs root"))?;
    let failed = || "could not ask the process that has root".to_owned();
    let mut answer = String::new();
    writeln!(parent, "{}", serde_json::to_string(request).context(failed)?).context(failed)?;
    BufReader::new(parent).read_line(&mut answer).context(failed)?;
    match serde_json::from_str::<Option<Failure>>(&answer).context(failed)? {
        None => Ok(()),
        Some(failure) => Err(Error {
            detail: failure.detail,
            hint: failure.hint,
            ..Error::new(failure.message)
        }),
    }
}

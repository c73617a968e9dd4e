//! The rights with which a file is written.
//!
//! Whoever owns a directory or a link on a path can lead that path to any file. So root writes there as that user.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{self, Gid, Uid, User};

use crate::terminal::error::{Context, Error, Result};

/// The kernel's own limit for one path.
const MAX_LINKS: u32 = 40;
/// For a user that the system does not know.
const NO_GROUP: Gid = Gid::from_raw(65534);

/// Who decides where a path leads.
enum Control {
    /// Only root, and it leads here.
    Root(PathBuf),
    User(Uid),
    /// Several users can replace root's entries in this directory.
    Several(PathBuf),
}

/// Calls `write` with the file that `path` leads to. `write` must not follow a link at that name, or at one beside it: in
/// a directory such as /tmp, any user can add one.
pub(super) fn write_through<T>(path: &Path, write: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let failed = || format!("could not write \"{}\"", path.display());
    let mut _switch = None;
    if unistd::geteuid().is_root() {
        let absolute = std::path::absolute(path).context(failed)?;
        match control(&absolute, &mut 0).context(failed)? {
            Control::Root(file) => return write(&file),
            Control::User(user) => _switch = Some(EffectiveUser::switch(user).context(failed)?),
            Control::Several(directory) => {
                return Err(Error::new(format!("cannot write \"{}\" as root", path.display()))
                    .detail(format!(
                        "Other users can replace the entries of \"{}\".",
                        directory.display()
                    ))
                    .hint("Choose another directory, or run the command as another user."));
            }
        }
    }
    write(&fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()))
}

/// `links` counts those that were followed.
fn control(path: &Path, links: &mut u32) -> io::Result<Control> {
    let (Some(parent), Some(name)) = (path.parent(), path.iter().next_back()) else {
        return Ok(Control::Root(path.to_owned()));
    };
    let directory = match control(parent, links)? {
        Control::Root(directory) => directory,
        Control::User(user) => return Ok(Control::User(user)),
        Control::Several(shared) => return Ok(owner_or_several(path, shared)),
    };
    // Another user may have added it since the step before.
    let found = directory.symlink_metadata()?;
    if found.uid() != 0 {
        return Ok(Control::User(found.uid().into()));
    }
    let entry = directory.join(name);
    if is_shared(&found) {
        return Ok(owner_or_several(&entry, directory));
    }
    match entry.symlink_metadata() {
        Ok(found) if found.uid() != 0 && !found.is_file() => Ok(Control::User(found.uid().into())),
        Ok(found) if found.is_symlink() => {
            *links += 1;
            if *links > MAX_LINKS {
                return Err(Errno::ELOOP.into());
            }
            control(&directory.join(fs::read_link(&entry)?), links)
        }
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(Control::Root(entry)),
    }
}

/// Below a shared directory, an entry of an ordinary user is written as that user.
fn owner_or_several(entry: &Path, shared: PathBuf) -> Control {
    match entry.symlink_metadata() {
        Ok(found) if found.uid() != 0 => Control::User(found.uid().into()),
        _ => Control::Several(shared),
    }
}

/// Whether other users can replace root's entries in a directory of root's.
fn is_shared(directory: &Metadata) -> bool {
    let mode = directory.mode();
    let is_sticky = mode & 0o1000 != 0;
    !is_sticky && (mode & 0o002 != 0 || mode & 0o020 != 0 && directory.gid() != 0)
}

/// A guard under which root has the rights of another user.
struct EffectiveUser {
    group: Gid,
    groups: Vec<Gid>,
}

impl EffectiveUser {
    fn switch(user: Uid) -> nix::Result<EffectiveUser> {
        let guard = EffectiveUser {
            group: unistd::getegid(),
            groups: unistd::getgroups()?,
        };
        let group = User::from_uid(user)?.map_or(NO_GROUP, |known| known.gid);
        unistd::setgroups(&[group])?;
        unistd::setegid(group)?;
        unistd::seteuid(user)?;
        Ok(guard)
    }
}

impl Drop for EffectiveUser {
    fn drop(&mut self) {
        // After a failure the command goes on with fewer rights.
        _ = unistd::seteuid(unistd::ROOT)
            .and_then(|()| unistd::setegid(self.group))
            .and_then(|()| unistd::setgroups(&self.groups));
    }
}

//! The steps that need root. They open no file of the server's user, and write only below /etc/systemd/system.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::drop_in::{self, APT_UNIT, DropIn, Installed, UNITS};
use super::unit::Unit;
use super::{added_commands, systemctl};
use crate::host::directory;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

const TEMPLATE: &str = include_str!("../../../../../packaging/pg_ha@.service");
/// After an upgrade, Debian's package starts what this unit wants.
const DEBIAN_UNIT: &str = "postgresql.service";

/// What the child may ask for. A name must be that of a unit with a drop-in for the child's user.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Fails if the drop-ins would break what the owner has added to the unit. Changes nothing.
    Check(Unit),
    /// Writes the drop-ins, and enables the unit.
    Install(DropIn),
    Start(String),
    Stop(String),
    /// Removes the drop-ins.
    Remove(String),
    Disable(String),
}

pub(super) struct Root {
    user: String,
    /// This command, as the drop-ins name it.
    program: String,
}

impl Root {
    /// Fails if another user could replace this command, which apt's unit would run as root.
    pub(super) fn new(user: &str) -> Result<Root> {
        let program = std::env::current_exe().context(|| "could not find this program".to_owned())?;
        let is_roots = |path: &&Path| {
            path.metadata().is_ok_and(|found| {
                let forbidden = if found.gid() == 0 { 0o002 } else { 0o022 };
                found.uid() == 0 && found.mode() & forbidden == 0
            })
        };
        if let Some(path) = program.ancestors().find(|path| !is_roots(path)) {
            return Err(
                Error::new(format!("cannot let systemd run \"{}\"", program.display()))
                    .detail(format!(
                        "It would run as root, and other users can write to \"{}\".",
                        path.display()
                    ))
                    .hint("Install the command where only root can, such as in /usr/bin."),
            );
        }
        Ok(Root {
            user: user.to_owned(),
            program: directory::absolute(&program)?.display().to_string(),
        })
    }

    pub(super) fn perform(&self, request: Request) -> Result<()> {
        match request {
            Request::Check(unit) => self.check(&unit),
            Request::Install(drop_in) => self.install(&drop_in),
            // The unit may not have noticed yet that its last server has ended.
            Request::Start(name) => self.control("restart", &name),
            Request::Stop(name) => self.control("stop", &name),
            Request::Disable(name) => self.control("disable", &name),
            Request::Remove(name) => {
                self.require_own(&name)?;
                remove(&drop_in::apt_file(&name))?;
                drop_in::tunnel_files(&name)
                    .iter()
                    .try_for_each(|file| remove(file))?;
                remove(&drop_in::unit_file(&name))?;
                systemctl::run(&["daemon-reload"]).map(drop)
            }
        }
    }

    fn control(&self, verb: &str, name: &str) -> Result<()> {
        self.require_own(name)?;
        systemctl::run(&[verb, "--", name]).map(drop)
    }

    fn require_own(&self, name: &str) -> Result<()> {
        match find(name) {
            Some(found) if found.drop_in.user == self.user => Ok(()),
            Some(found) => Err(Error::new(format!(
                "unit {name} runs a server of user \"{}\"",
                found.drop_in.user
            ))
            .hint("Name that user with --user.")),
            None => Err(Error::new(format!("unit {name:?} has no drop-in of pg_ha"))),
        }
    }

    /// Only Debian's unit runs its commands as root.
    fn check(&self, unit: &Unit) -> Result<()> {
        match unit {
            Unit::Debian { .. } => added_commands::check(&unit.name("")?, &self.user),
            Unit::Pgdg { .. } | Unit::Own => Ok(()),
        }
    }

    fn install(&self, drop_in: &DropIn) -> Result<()> {
        drop_in.check()?;
        let name = drop_in.unit.name(&drop_in.data_directory)?;
        if find(&name).is_some() {
            self.require_own(&name)?;
        }
        let is_pgdg = matches!(drop_in.unit, Unit::Pgdg { .. });
        if drop_in.user != self.user || is_pgdg && systemctl::property(&name, "User")? != self.user {
            return Err(Error::new(format!(
                "unit {name} is not for user \"{}\"",
                self.user
            )));
        }
        self.check(&drop_in.unit)?;
        if drop_in.unit == Unit::Own && !systemctl::exists(&name)? {
            // Only the packages bring it.
            write(&Path::new(UNITS).join("pg_ha@.service"), TEMPLATE)?;
        }
        write(&drop_in::unit_file(&name), &drop_in.unit_text(&self.program))?;
        for file in drop_in::tunnel_files(&name) {
            write(&file, &drop_in::tunnel_text(&name))?;
        }
        if systemctl::exists(APT_UNIT)? {
            write(&drop_in::apt_file(&name), &drop_in.apt_text(&self.program))?;
        }
        if let Unit::Debian { .. } = drop_in.unit {
            systemctl::run(&["add-wants", "--no-reload", DEBIAN_UNIT, &name])?;
            if systemctl::run(&["is-enabled", DEBIAN_UNIT]).is_err() {
                output::warn(&format!(
                    "{DEBIAN_UNIT} is not enabled, so an upgrade of PostgreSQL's package would leave the server down\n    \
                     Run: systemctl enable {DEBIAN_UNIT}"
                ));
            }
        }
        // This reloads the units too.
        systemctl::run(&["enable", "--", &name]).map(drop)
    }
}

fn find(name: &str) -> Option<Installed> {
    drop_in::installed().into_iter().find(|found| found.name == name)
}

fn write(file: &Path, text: &str) -> Result<()> {
    if let Some(parent) = file.parent().filter(|parent| !parent.exists()) {
        // The server's user reads the drop-ins, whatever root's umask is.
        fs::create_dir(parent)
            .and_then(|()| fs::set_permissions(parent, Permissions::from_mode(0o755)))
            .context(|| format!("could not create directory \"{}\"", parent.display()))?;
    }
    directory::install_file(file, text.as_bytes())
}

fn remove(file: &Path) -> Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        removed => removed.context(|| format!("could not remove \"{}\"", file.display()))?,
    }
    let _has_other_files = file.parent().map(fs::remove_dir);
    Ok(())
}

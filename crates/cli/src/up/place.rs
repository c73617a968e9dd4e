//! The member's place on this host: its entry in the file, its data directory, and what that holds.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pg_ha_config::layout::Layout;

use super::decision::{Data, Entry, Roster};
use crate::host::debian::{self, DebianCluster};
use crate::host::directory::{self, Contents};
use crate::host::programs::Programs;
use crate::host::server::Server;
use crate::host::systemd::drop_in;
use crate::host::{machine, settings};
use crate::setup::address::Address;
use crate::setup::options::parse_node_name;
use crate::setup::{destination, roll_call, unused};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output;

fn is_here(entry: &Entry) -> bool {
    let interfaces = machine::interfaces();
    let addresses = machine::resolve(&entry.address.host).unwrap_or_default();
    addresses
        .iter()
        .any(|ip| ip.is_loopback() || interfaces.iter().any(|(own, _)| own == ip))
}

/// The file's members, and this host's entry: the one of this name, or else the one at an address of this host.
pub(super) fn roster(layout: &Layout, name: Option<&str>) -> Result<Roster> {
    let mut members = Vec::new();
    for (name, place) in &layout.members {
        let name = parse_node_name(name)
            .map_err(Error::new)
            .context(|| format!("line {}", place.line.unwrap_or(1)))?;
        members.extend(place.host.iter().map(|host| Entry {
            name: name.clone(),
            address: Address {
                host: host.to_ascii_lowercase(),
                port: place.port(),
            },
            is_witness: place.is_witness(),
        }));
    }
    if members.iter().all(|entry| entry.is_witness) {
        return Err(Error::new("the file names no host of a member with data")
            .hint("Give each member a table such as [members.n1], with host = \"db1.example.com\"."));
    }
    let is_own = |entry: &&Entry| name.map_or_else(|| is_here(entry), |name| entry.name == name);
    let own = match (Vec::from_iter(members.iter().filter(is_own)).as_slice(), name) {
        ([own], _) => (*own).clone(),
        (_, Some(name)) => return Err(Error::new(format!("the file has no member \"{name}\""))),
        ([], None) => {
            return Err(
                Error::new("the file has no member at an address of this host").hint(
                    "Add this host to the file. If its address is translated, name its member with --name.",
                ),
            );
        }
        (_, None) => {
            return Err(Error::new("the file has several members on this host")
                .hint("Name one with --name, and its data directory with -D."));
        }
    };
    Ok(Roster { members, own })
}

/// Fails if a host without a server is to be a member at whose address something answers.
pub(super) fn refuse_other_machine(own: &Entry) -> Result<()> {
    if is_here(own) || roll_call::connect(&own.address).is_err() {
        return Ok(());
    }
    Err(Error::new(format!("this host is not member \"{}\"", own.name))
        .detail(format!("Another machine answers at {}.", own.address))
        .hint("Check --name, and the member's host in the file."))
}

pub(super) struct Place {
    pub(super) path: PathBuf,
    pub(super) programs: Programs,
    /// The path is that of Debian's default cluster, and the user has not named it.
    is_default: bool,
}

fn is_member(path: &Path, bindir: Option<&Path>) -> bool {
    Server::locate(path, bindir).is_ok_and(|server| destination::has_member(&server.state_directory()))
}

impl Place {
    /// The directory that is given, or else that of the host's member, or else Debian's default one.
    pub(super) fn find(given: Option<&Path>, bindir: Option<&Path>) -> Result<Place> {
        if let Some(path) = given {
            return Place::at(directory::absolute(path)?, bindir);
        }
        let units = drop_in::installed().into_iter();
        let mut known = Vec::from_iter(units.map(|found| PathBuf::from(found.drop_in.data_directory)));
        // An upgrade in place leaves the cluster of the old version, without a unit.
        if let [only] = known.as_slice()
            && is_member(only, bindir)
        {
            return Place::at(only.clone(), bindir);
        }
        known.extend(debian::data_directories());
        known.sort();
        known.dedup();
        if let [only] = Vec::from_iter(known.iter().filter(|path| is_member(path, bindir))).as_slice() {
            return Place::at((*only).clone(), bindir);
        }
        let programs = Programs::find(bindir, None)?;
        let path = debian::default_data_directory(programs.major).ok_or_else(|| {
            Error::new("this host lacks Debian's layout of clusters").hint("Name the data directory with -D.")
        })?;
        if let Some(other) = known.iter().find(|other| **other != path) {
            return Err(Error::new("this host has a server that is not Debian's default one")
                .detail(format!("Its data directory is \"{}\".", other.display()))
                .hint(
                    "If that is to be the member, see that its volume is mounted, and adopt it with \"pg_ha init\" or \
                     \"pg_ha standby\". To leave it alone, name the member's data directory with -D.",
                ));
        }
        Ok(Place {
            path,
            programs,
            is_default: true,
        })
    }

    fn at(path: PathBuf, bindir: Option<&Path>) -> Result<Place> {
        Ok(Place {
            programs: Programs::find(bindir, crate::host::programs::major_in(&path))?,
            path,
            is_default: false,
        })
    }

    pub(super) fn server(&self) -> Result<Option<Server>> {
        if directory::inspect(&self.path)? != Contents::DataDirectory {
            return Ok(None);
        }
        Server::locate(&self.path, Some(&self.programs.bindir)).map(Some)
    }

    /// What the place holds. A server that an earlier run `has_begun` is not Debian's default one.
    pub(super) fn look(&self, has_begun: bool) -> Result<Data> {
        if directory::inspect(&self.path)? == Contents::Committed {
            return Ok(Data::Server);
        }
        let Some(server) = self.server()? else {
            let traces = self.traces();
            return Ok(if traces.is_empty() {
                Data::Nothing
            } else {
                Data::Missing(traces)
            });
        };
        server.wait_for_transition()?;
        if destination::has_member(&server.state_directory()) {
            return Ok(Data::Member);
        }
        let was_prepared = server
            .configuration_file()
            .with_file_name(settings::FILE)
            .exists();
        if self.is_default && !has_begun && !was_prepared && unused::is_unused(&server)? {
            return Ok(Data::Nothing);
        }
        Ok(Data::Server)
    }

    /// What is left of a server whose data directory is missing or empty.
    fn traces(&self) -> Vec<String> {
        let quoted = |path: PathBuf| format!("\"{}\"", path.display());
        let state = Some(directory::with_suffix(&self.path, ".ha"));
        let state = state.filter(|state| destination::has_member(state));
        let cluster = DebianCluster::find(&self.path, self.programs.major);
        let directories = state
            .into_iter()
            .chain(cluster.map(|it| it.configuration_directory()));
        let unit = drop_in::of(&self.path).map(|found| {
            format!(
                "the drop-ins of {}, which \"pg_ha service --remove\" removes",
                found.name
            )
        });
        directories.map(quoted).chain(unit).collect()
    }

    /// Stops Debian's default server, if it is there, and gives its directory another name.
    pub(super) fn move_default_aside(&self) -> Result<()> {
        let Some(server) = self.server()? else {
            return Ok(());
        };
        let shown = self.path.display();
        let device = |path: &Path| path.symlink_metadata().ok().map(|it| (it.dev(), it.is_dir()));
        if device(&self.path) != self.path.parent().and_then(|parent| device(&parent.join("."))) {
            return Err(Error::new(format!("cannot move \"{shown}\" aside"))
                .detail("It is a mount point or a link.")
                .hint("Remove Debian's unused server with pg_dropcluster, and name a directory on that volume with -D."));
        }
        let mut aside = directory::with_suffix(&self.path, ".unused");
        while aside.exists() {
            aside = directory::with_suffix(&aside, "_");
        }
        output::step(&format!("- move Debian's unused server to {}", aside.display()));
        if server.is_running() {
            server.stop()?;
        }
        if !self.is_default || !unused::is_unused(&server)? {
            return Err(Error::new(format!(
                "the server in \"{shown}\" has been used meanwhile"
            )));
        }
        // The configuration goes first. Without its data it would be the trace of a volume that is not mounted.
        server
            .debian
            .iter()
            .try_for_each(DebianCluster::set_configuration_aside)?;
        fs::rename(&self.path, &aside).context(|| format!("could not rename \"{shown}\""))
    }
}

//! The layout of a host's two servers: where their directories are, and which of them can be started.
//!
//! A server's data and state directories are either *in place*, or *kept* beside that place under a suffix. Only kept ones
//! are ever removed. A server is *disabled* while its `postgresql.conf` has another name: neither a service manager nor
//! `pg_ha start` can start it then, whenever the host reboots. At most one of the two is enabled.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::files;
use crate::host::debian::DebianCluster;
use crate::host::directory::with_suffix;
use crate::host::programs::{self, Programs};
use crate::host::server::Server;
use crate::host::service;
use crate::terminal::error::{Error, Result};

pub(super) const MAIN_FILE: &str = "postgresql.conf";
pub(super) const DISABLED_FILE: &str = "postgresql.conf.disabled";
/// The subdirectory in which a program builds a data directory, or a tablespace.
pub(super) const STAGING: &str = "pg_ha_incomplete";

/// The entries of a data directory that hold the data.
pub(super) const DATA_ENTRIES: &str = "base global pg_commit_ts pg_dynshmem pg_logical pg_multixact pg_notify pg_replslot \
    pg_serial pg_snapshots pg_stat pg_stat_tmp pg_subtrans pg_tblspc pg_twophase pg_wal pg_xact backup_label PG_VERSION";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Old,
    New,
}

impl Side {
    pub(super) fn kept(self, place: &Path) -> PathBuf {
        match self {
            Side::Old => with_suffix(place, ".before_upgrade"),
            Side::New => with_suffix(place, ".upgraded"),
        }
    }
}

/// Where one server is while it is in service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) bindir: PathBuf,
    pub(super) major: u32,
    pub(super) data: PathBuf,
    pub(super) state: PathBuf,
    /// Where `pg_wal` leads, if it is a link.
    pub(super) wal: Option<PathBuf>,
    /// Its name among Debian's clusters.
    pub(super) debian: Option<String>,
}

impl Place {
    pub(super) fn programs(&self) -> Programs {
        Programs {
            bindir: self.bindir.clone(),
            major: self.major,
        }
    }

    pub(super) fn cluster(&self) -> Option<DebianCluster> {
        let (major, name) = (self.major, self.debian.clone()?);
        Some(DebianCluster { major, name })
    }

    /// The server, for when it is in place.
    pub(super) fn server(&self) -> Server {
        Server {
            programs: self.programs(),
            data_directory: self.data.clone(),
            debian: self.cluster(),
            named_file: None,
        }
    }

    /// The default of a setting; `None` if these programs lack it. `directory` must have no configuration.
    pub(super) fn default_of(&self, name: &str, directory: &Path) -> Option<String> {
        let bare = Server {
            data_directory: directory.to_owned(),
            named_file: Some("/dev/null".into()),
            ..self.server()
        };
        bare.setting(name)
    }

    /// The place of its successor. A state directory that a setting names stays where it is.
    pub(super) fn successor(&self, programs: &Programs, is_state_named: bool) -> Place {
        let data = if programs::major_in(&self.data) == Some(self.major) {
            with_major(&self.data, programs.major)
        } else {
            self.data.clone()
        };
        let wal = self.wal.as_ref().map(|wal| {
            let wal = wal.to_string_lossy();
            let stem = wal.strip_suffix(&format!("_{}", self.major)).unwrap_or(&wal);
            format!("{stem}_{}", programs.major).into()
        });
        Place {
            bindir: programs.bindir.clone(),
            major: programs.major,
            state: if is_state_named {
                self.state.clone()
            } else {
                with_suffix(&data, ".ha")
            },
            data,
            wal,
            debian: self.debian.clone(),
        }
    }
}

/// A path such as /var/lib/postgresql/15/main for another major version. Any other path stays as it is.
pub(super) fn with_major(data: &Path, major: u32) -> PathBuf {
    let (Some(own), text) = (programs::major_in(data), format!("{}/", data.display())) else {
        return data.to_owned();
    };
    Path::new(&text.replacen(&format!("/{own}/"), &format!("/{major}/"), 1))
        .components()
        .collect()
}

/// The locations of a data directory's tablespaces, by OID.
pub(super) fn tablespaces(data: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let links = files::list(&data.join("pg_tblspc"))?.into_iter();
    Ok(links
        .filter_map(|link| Some((files::name(&link), fs::read_link(&link).ok()?)))
        .collect())
}

/// The entries of a tablespace's location that belong to a major version.
pub(super) fn version_directories(location: &Path, major: u32) -> Result<Vec<PathBuf>> {
    let mut entries = files::list(location)?;
    entries.retain(|entry| files::name(entry).starts_with(&format!("PG_{major}_")));
    Ok(entries)
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) old: Place,
    pub(super) new: Place,
    /// The old server's tablespaces. Each location gets a directory of the new version too.
    pub(super) tablespaces: BTreeMap<String, PathBuf>,
}

impl Layout {
    pub(super) fn place(&self, side: Side) -> &Place {
        match side {
            Side::Old => &self.old,
            Side::New => &self.new,
        }
    }

    /// Where a directory is now. If it does not exist, that is where it would be kept.
    fn current(&self, side: Side, pick: fn(&Place) -> &Path) -> PathBuf {
        let place = pick(self.place(side));
        let is_others = side == Side::New && place == pick(&self.old) && !Side::Old.kept(place).exists();
        match side.kept(place) {
            kept if kept.exists() || is_others || !place.exists() => kept,
            _ => place.to_owned(),
        }
    }

    pub(super) fn data(&self, side: Side) -> PathBuf {
        self.current(side, |place| &place.data)
    }

    pub(super) fn state(&self, side: Side) -> PathBuf {
        self.current(side, |place| &place.state)
    }

    /// The directory of `postgresql.conf`.
    pub(super) fn configuration(&self, side: Side) -> PathBuf {
        let cluster = self.place(side).cluster();
        cluster.map_or_else(|| self.data(side), |cluster| cluster.configuration_directory())
    }

    pub(super) fn is_enabled(&self, side: Side) -> bool {
        self.configuration(side).join(MAIN_FILE).exists()
    }

    pub(super) fn main_file(&self, side: Side) -> PathBuf {
        let name = if self.is_enabled(side) {
            MAIN_FILE
        } else {
            DISABLED_FILE
        };
        self.configuration(side).join(name)
    }

    /// The server where it is now. Only one that is enabled and in place can be started through this.
    pub(super) fn server(&self, side: Side) -> Server {
        Server {
            data_directory: self.data(side),
            ..self.place(side).server()
        }
    }

    /// Disables the server and stops it. In this order, nothing can start it again.
    pub(super) fn stop(&self, side: Side) -> Result<()> {
        let directory = self.configuration(side);
        files::rename(&directory.join(MAIN_FILE), &directory.join(DISABLED_FILE))?;
        let server = self.server(side);
        if server.is_running() {
            server.stop()
        } else {
            Ok(())
        }
    }

    /// The WAL files of the old server that wait for its archiver.
    pub(super) fn unarchived(&self) -> Result<Vec<String>> {
        let marks = files::list(&self.data(Side::Old).join("pg_wal/archive_status"))?;
        let waiting = marks
            .iter()
            .filter_map(|mark| Some(files::name(mark).strip_suffix(".ready")?.to_owned()));
        let mut names = Vec::from_iter(waiting);
        names.sort();
        Ok(names)
    }

    /// Moves a stopped server's directories out of their place.
    pub(super) fn keep(&self, side: Side) -> Result<()> {
        let place = self.place(side);
        for (current, place) in [(self.state(side), &place.state), (self.data(side), &place.data)] {
            if current == *place {
                files::rename(place, &side.kept(place))?;
            }
        }
        Ok(())
    }

    pub(super) fn put_in_place(&self, side: Side) -> Result<()> {
        let Place { data, state, .. } = self.place(side);
        files::rename(&side.kept(data), data)?;
        files::rename(&side.kept(state), state)
    }

    /// Enables a server that is in place, and starts it.
    pub(super) fn start(&self, side: Side) -> Result<Server> {
        let directory = self.configuration(side);
        files::rename(&directory.join(DISABLED_FILE), &directory.join(MAIN_FILE))?;
        let server = self.server(side);
        start(&server).map(|()| server)
    }

    /// Replaces a stopped server's data, and keeps its other files. `fill` gets the directory to build them in.
    pub(super) fn fill(&self, side: Side, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let data = self.data(side);
        let staging = data.join(STAGING);
        self.remove_outside(side, &data)?;
        for name in DATA_ENTRIES.split(' ').chain([STAGING, "postmaster.pid"]) {
            files::remove(&data.join(name))?;
        }
        fill(&staging)?;
        for name in DATA_ENTRIES.split(' ') {
            files::rename(&staging.join(name), &data.join(name))?;
        }
        files::remove(&staging)
    }

    /// Removes what a server has outside its data directory: its tablespaces and its WAL.
    fn remove_outside(&self, side: Side, data: &Path) -> Result<()> {
        let place = self.place(side);
        let (own, staged) = (tablespaces(data)?, tablespaces(&data.join(STAGING))?);
        for location in [&own, &staged, &self.tablespaces]
            .into_iter()
            .flat_map(BTreeMap::values)
        {
            files::remove(&location.join(STAGING))?;
            for directory in version_directories(location, place.major)? {
                files::remove(&directory)?;
            }
        }
        place.wal.as_deref().map_or(Ok(()), files::remove)
    }

    /// Removes a server that is kept.
    pub(super) fn remove(&self, side: Side) -> Result<()> {
        let place = self.place(side);
        let data = side.kept(&place.data);
        if self.is_enabled(side) && (place.debian.is_some() || data.exists()) {
            return Err(Error::new(format!("cannot remove \"{}\"", data.display()))
                .detail(format!(
                    "Its server has a file \"{}\".",
                    self.main_file(side).display()
                ))
                .hint("If that server is not needed, stop it and remove the file."));
        }
        self.remove_outside(side, &data)?;
        if let Some(cluster) = place.cluster() {
            files::remove(&cluster.configuration_directory())?;
        }
        // Two servers with the same place share the key's directory.
        if self.old.data != self.new.data {
            files::remove(&pg_ha_tls::key_directory_of(&place.data))?;
        }
        files::remove(&pg_ha_tls::key_directory_of(&data))?;
        files::remove(&side.kept(&place.state))?;
        files::remove(&data)
    }
}

/// Starts a server unless it runs. A service manager may do the same at any time.
pub(super) fn start(server: &Server) -> Result<()> {
    if !server.is_running()
        && let Err(error) = service::start(server)
        && !server.is_running()
    {
        return Err(error);
    }
    server.wait_for_transition()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(data: &Path) -> Place {
        Place {
            bindir: "/old".into(),
            major: 15,
            data: data.to_owned(),
            state: with_suffix(data, ".ha"),
            wal: None,
            debian: None,
        }
    }

    fn programs() -> Programs {
        Programs {
            bindir: "/new".into(),
            major: 18,
        }
    }

    #[test]
    fn only_a_path_that_names_its_version_changes() {
        for (old, new) in [
            ("/var/lib/postgresql/15/main", "/var/lib/postgresql/18/main"),
            ("/var/lib/pgsql/15/15", "/var/lib/pgsql/18/15"),
            ("/var/lib/postgresql/14/main", "/var/lib/postgresql/14/main"),
            ("/srv/15/shop", "/srv/15/shop"),
        ] {
            let successor = place(Path::new(old)).successor(&programs(), false);
            assert_eq!(successor.data, Path::new(new));
            assert_eq!(successor.state, Path::new(&format!("{new}.ha")));
        }
        let old = Place {
            wal: Some("/wal/shop_15".into()),
            ..place(Path::new("/var/lib/postgresql/15/main"))
        };
        let successor = old.successor(&programs(), true);
        assert_eq!(successor.state, old.state);
        assert_eq!(successor.wal.as_deref(), Some(Path::new("/wal/shop_18")));
    }

    #[test]
    fn a_shared_place_is_never_taken_for_the_other_servers() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().to_owned();
        let old = place(&root.join("data"));
        let layout = Layout {
            new: old.successor(&programs(), false),
            old,
            tablespaces: BTreeMap::new(),
        };
        let create = |side, text| {
            fs::create_dir_all(layout.data(side)).unwrap();
            fs::write(layout.data(side).join("PG_VERSION"), text).unwrap();
        };
        let version = |side| fs::read_to_string(layout.data(side).join("PG_VERSION")).ok();
        let discard_new = || layout.keep(Side::New).and_then(|()| layout.remove(Side::New));
        fs::create_dir_all(root.join("data")).unwrap();
        create(Side::Old, "15");
        discard_new().unwrap();
        assert_eq!(version(Side::New), None);

        create(Side::New, "18");
        assert!(layout.put_in_place(Side::New).is_err(), "the place is taken");
        for (leaving, coming) in [(Side::Old, Side::New), (Side::New, Side::Old)] {
            for _ in 0..2 {
                layout
                    .keep(leaving)
                    .and_then(|()| layout.put_in_place(coming))
                    .unwrap();
                assert_eq!(layout.data(coming), root.join("data"));
                assert_eq!(
                    [Side::Old, Side::New].map(|side| version(side).unwrap()),
                    ["15", "18"]
                );
            }
        }
        discard_new().and_then(|()| discard_new()).unwrap();
        assert_eq!(files::list(&root).unwrap(), [root.join("data")]);
        assert_eq!(version(Side::Old).as_deref(), Some("15"));
    }
}

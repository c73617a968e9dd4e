//! Debian's cluster layout: the configuration is under /etc/postgresql, and pg_ctlcluster starts the server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pg_ha_model::{auto_conf, raw_text};

use super::{machine, programs};
use crate::terminal::error::Result;

const CONFIGURATION: &str = "/etc/postgresql";
const DATA: &str = "/var/lib/postgresql";
const CREATE_CLUSTER: &str = "/usr/bin/pg_createcluster";

/// A cluster as pg_lsclusters lists it.
pub(crate) struct DebianCluster {
    pub(crate) major: u32,
    pub(crate) name: String,
}

impl DebianCluster {
    /// The registered cluster that has this data directory.
    pub(crate) fn find(data_directory: &Path, major: u32) -> Option<DebianCluster> {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let wanted = real(data_directory);
        let entries = fs::read_dir(format!("{CONFIGURATION}/{major}")).ok()?;
        entries.flatten().find_map(|entry| {
            let text = raw_text::decode(&fs::read(entry.path().join("postgresql.conf")).ok()?);
            let found = real(Path::new(&auto_conf::value(&text, "data_directory")?));
            let name = entry.file_name().into_string().ok()?;
            (found == wanted).then_some(DebianCluster { major, name })
        })
    }

    /// The cluster that a new data directory should become, if it is where Debian keeps them and the name is free.
    pub(crate) fn suggested_by(data_directory: &Path, major: u32) -> Option<DebianCluster> {
        let name = data_directory
            .strip_prefix(format!("{DATA}/{major}"))
            .ok()?
            .to_str()?;
        let valid = !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        let cluster = DebianCluster {
            major,
            name: name.to_owned(),
        };
        let possible = Path::new(CREATE_CLUSTER).exists()
            && machine::is_writable(machine::existing_ancestor(&cluster.configuration_directory()))
            && !cluster.configuration_directory().join("postgresql.conf").exists();
        (valid && possible).then_some(cluster)
    }

    /// Moves the configuration of a data directory that was just built to /etc/postgresql.
    ///
    /// Never for a server that has run: when pg_createcluster fails, it removes the data directory.
    pub(crate) fn register(&self, data_directory: &Path, port: u16) -> Result<()> {
        let mut command = programs::command(Path::new(CREATE_CLUSTER));
        command
            .args(["--quiet", "--port", &port.to_string(), "--datadir"])
            .arg(data_directory);
        programs::run_uninterrupted(command.args([&self.major.to_string(), &self.name])).map(drop)
    }

    pub(crate) fn configuration_directory(&self) -> PathBuf {
        format!("{CONFIGURATION}/{}/{}", self.major, self.name).into()
    }

    pub(crate) fn log(&self) -> PathBuf {
        let link = self.configuration_directory().join("log");
        fs::canonicalize(link).unwrap_or_else(|_| {
            format!("/var/log/postgresql/postgresql-{}-{}.log", self.major, self.name).into()
        })
    }

    pub(crate) fn control(&self, action: &str) -> Command {
        let mut command = programs::command(Path::new("/usr/bin/pg_ctlcluster"));
        command.args([&self.major.to_string(), &self.name, action]);
        command
    }
}

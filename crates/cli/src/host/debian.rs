//! Debian's cluster layout: the configuration is under /etc/postgresql, and pg_ctlcluster starts the server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pg_ha_host::debian::{CONFIGURATION, CONTROL_CLUSTER, CREATE_CLUSTER, DATA, configuration_directory};

use super::{configuration_file, machine, programs};
use crate::terminal::error::{Context, Result};

/// The self-signed certificate that `pg_createcluster` gives to every server. Each host has another one.
pub(crate) const DEFAULT_CERTIFICATE: &str = "/etc/ssl/certs/ssl-cert-snakeoil.pem";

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
            let found = named_data_directory(&entry.path().join("postgresql.conf"))?;
            let found = real(Path::new(&found));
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

    /// The cluster that names a data directory which is gone or empty, if this user can replace its configuration.
    pub(crate) fn left_at(data_directory: &Path, major: u32) -> Option<DebianCluster> {
        DebianCluster::find(data_directory, major)
            .filter(|cluster| machine::is_writable(&cluster.configuration_directory()))
    }

    /// Adds `.old` to the names of its configuration files, so that it can be registered again.
    pub(crate) fn set_configuration_aside(&self) -> Result<()> {
        for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf", "pg_ha.conf"] {
            let file = self.configuration_directory().join(name);
            if file.exists() {
                fs::rename(&file, file.with_extension("conf.old"))
                    .context(|| format!("could not rename \"{}\"", file.display()))?;
            }
        }
        Ok(())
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
        configuration_directory(&self.major.to_string(), &self.name)
    }

    /// Whether `pg_ctlcluster` refuses to start it, as it may where Patroni has done that.
    pub(crate) fn is_disabled(&self) -> bool {
        let text = fs::read_to_string(self.configuration_directory().join("start.conf")).unwrap_or_default();
        text.lines().any(|line| line.trim_start().starts_with("disabled"))
    }

    pub(crate) fn log(&self) -> PathBuf {
        let link = self.configuration_directory().join("log");
        fs::canonicalize(link).unwrap_or_else(|_| {
            format!("/var/log/postgresql/postgresql-{}-{}.log", self.major, self.name).into()
        })
    }

    pub(crate) fn control(&self, action: &str) -> Command {
        let mut command = programs::command(Path::new(CONTROL_CLUSTER));
        command.args([&self.major.to_string(), &self.name, action]);
        command
    }
}

/// Where the package makes its default cluster. `None` on a host without Debian's layout.
pub(crate) fn default_data_directory(major: u32) -> Option<PathBuf> {
    let path = format!("{DATA}/{major}/main").into();
    Path::new(CREATE_CLUSTER).exists().then_some(path)
}

/// The data directories of all registered clusters.
pub(crate) fn data_directories() -> Vec<PathBuf> {
    let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    let clusters = entries(CONFIGURATION.into()).flat_map(|version| entries(version.path()));
    let named = clusters.filter_map(|cluster| named_data_directory(&cluster.path().join("postgresql.conf")));
    named.map(PathBuf::from).collect()
}

/// The last `data_directory` in a configuration file and those that it includes. Patroni moves it to an included one.
fn named_data_directory(file: &Path) -> Option<String> {
    let mut assignments = configuration_file::assignments(file).into_iter().flatten();
    let (_, value) = assignments.rfind(|(name, _)| name == "data_directory")?;
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_directory_is_found_in_included_files() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().to_owned();
        fs::create_dir_all(root.join("conf.d")).unwrap();
        let with = |file: &str, text: &str| {
            fs::write(root.join(file), text).unwrap();
            named_data_directory(&root.join("postgresql.conf"))
        };
        assert_eq!(
            with("postgresql.conf", "include 'postgresql.base.conf'\nport = '5432'"),
            None
        );
        let base = "data_directory = '/base'\t# use data in another directory\ninclude_dir = 'conf.d'";
        assert_eq!(with("postgresql.base.conf", base).as_deref(), Some("/base"));
        assert_eq!(
            with("conf.d/old.bak", "data_directory = '/old'").as_deref(),
            Some("/base")
        );
        assert_eq!(
            with("conf.d/.hidden.conf", "data_directory = '/hidden'").as_deref(),
            Some("/base")
        );
        assert_eq!(
            with("conf.d/b.conf", "data_directory = '/b'").as_deref(),
            Some("/b")
        );
        assert_eq!(
            with("conf.d/a.conf", "data_directory = '/a'").as_deref(),
            Some("/b")
        );
        assert_eq!(with("postgresql.conf", "include 'postgresql.conf'"), None);
    }
}

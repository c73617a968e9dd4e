//! Debian's cluster for a restored server. A cluster is its directory below `/etc/postgresql`. `pg_createcluster` is not
//! used, since it replaces restored settings with its defaults, and removes data and configuration when it fails.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use fs_err as fs;
use pg_ha_host::debian::{CONTROL_CLUSTER, configuration_directory};
use pg_ha_model::{auto_conf, raw_text};

use super::configuration::MINIMAL;
use crate::config_files::{ENVIRONMENT, Flat, MAIN, SAVED};
use crate::error::Result;
use crate::progress::Progress;
use crate::{files, process};

/// Has the text of all configuration files of the backup. Some of them may have been secret.
const SETTINGS: &str = "restored.conf";

#[derive(Clone)]
pub(super) struct Cluster {
    version: String,
    name: String,
}

/// Reads `VERSION/NAME`, for clap.
pub(super) fn parse(text: &str) -> std::result::Result<Cluster, &'static str> {
    let (version, name) = text.split_once('/').ok_or("write it as 15/main")?;
    Ok(Cluster {
        version: version.to_owned(),
        name: name.to_owned(),
    })
}

impl Cluster {
    pub(super) fn directory(&self) -> PathBuf {
        configuration_directory(&self.version, &self.name)
    }

    pub(super) fn start_command(&self) -> Command {
        let mut command = process::command(CONTROL_CLUSTER);
        command.args([&self.version, &self.name, "start", "--", "--timeout=3600"]);
        command
    }

    /// Gives a backup without configuration files those that the cluster has on this host.
    pub(super) fn lend_files(&self, data: &Path, progress: &Progress) -> Result<()> {
        for (_, name) in MAIN.iter().filter(|(_, name)| !data.join(name).exists()) {
            if let Some(flat) = Flat::read(&self.directory().join(name), name) {
                progress.step(&format!("the backup has no {name}; keeping that of this host"));
                let first = if *name == "postgresql.conf" { MINIMAL } else { "" };
                files::write_durably(
                    &data.join(name),
                    &raw_text::encode(&format!("{first}{}", flat.text)),
                )?;
            }
        }
        Ok(())
    }

    /// Moves the configuration from `staged` to the cluster's directory, for a server in `data`.
    pub(super) fn register(&self, staged: &Path, data: &Path, port: u16, progress: &Progress) -> Result<()> {
        let directory = self.directory();
        // Debian's programs read them as any user, whatever the caller's umask is.
        for directory in [directory.parent().unwrap_or(&directory), &directory] {
            if !directory.exists() {
                fs::create_dir_all(directory)?;
                fs::set_permissions(directory, std::fs::Permissions::from_mode(0o755))?;
            }
        }
        let environment = files::if_exists(fs::read(staged.join(SAVED).join(ENVIRONMENT)))?;
        let mut replaced = vec![
            "postgresql.conf",
            "pg_hba.conf",
            "pg_ident.conf",
            "pg_ha.conf",
            "conf.d",
            SETTINGS,
        ];
        replaced.extend(environment.is_some().then_some(ENVIRONMENT));
        replaced.retain(|name| directory.join(name).exists());
        if !replaced.is_empty() {
            let former = directory.join(format!("before-restore-{}", process::timestamp()));
            progress.step(&format!(
                "moving the former configuration to \"{}\"",
                former.display()
            ));
            files::create_private(&former)?;
            for name in replaced {
                fs::rename(directory.join(name), former.join(name))?;
            }
        }
        let write = |name: &str, content: &[u8], mode| -> Result<()> {
            files::write_durably(&directory.join(name), content)?;
            Ok(fs::set_permissions(
                directory.join(name),
                std::fs::Permissions::from_mode(mode),
            )?)
        };
        fs::create_dir(directory.join("conf.d"))?;
        fs::set_permissions(directory.join("conf.d"), std::fs::Permissions::from_mode(0o755))?;
        environment
            .map(|content| write(ENVIRONMENT, &content, 0o640))
            .transpose()?;
        if !directory.join("start.conf").exists() {
            write("start.conf", b"auto\n", 0o644)?;
        }
        for (_, name) in MAIN {
            let text = Flat::read(&staged.join(name), name).unwrap_or_default().text;
            let place = if name == "postgresql.conf" { SETTINGS } else { name };
            write(place, &raw_text::encode(&text), 0o640)?;
            files::remove(&staged.join(name))?;
        }
        // This file makes the directory a cluster.
        write("postgresql.conf", self.main_file(data, port).as_bytes(), 0o644)
    }

    /// What Debian's programs read, as any user.
    fn main_file(&self, data: &Path, port: u16) -> String {
        let inside = |name| self.directory().join(name).display().to_string();
        let settings = [
            ("include", SETTINGS.to_owned()),
            ("data_directory", data.display().to_string()),
            ("hba_file", inside("pg_hba.conf")),
            ("ident_file", inside("pg_ident.conf")),
            ("cluster_name", format!("{}/{}", self.version, self.name)),
            ("port", port.to_string()),
            ("include_dir", "conf.d".to_owned()),
        ];
        let heading = format!("# Written by pg_ha restore. {SETTINGS} has the settings of the backup.");
        auto_conf::change(
            &heading,
            &settings
                .each_ref()
                .map(|(name, value)| (*name, Some(value.as_str()))),
        )
    }
}

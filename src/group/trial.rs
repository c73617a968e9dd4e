//! The trial start: finds out whether this server would start with its configuration files, or with changes to them.
//!
//! `postgres -C shared_memory_size` reads the files, makes the postmaster's checks, loads the libraries and the TLS
//! certificate, and exits. It needs a data directory that is not locked, so it gets a directory of links to the real one.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{fs, io};

use pg_ha_model::{auto_conf, raw_text};

use super::restart;
use crate::node::state_dir;
use crate::pg::{encoding, random, server};

const AUTO_CONF: &str = "postgresql.auto.conf";

/// A prepared trial. Running it calls nothing of PostgreSQL, so it can be done in a thread.
pub(crate) struct Trial {
    program: PathBuf,
    arguments: Vec<OsString>,
    data_directory: PathBuf,
    directory: PathBuf,
    auto_conf: String,
}

impl Trial {
    /// Prepares a trial with these changes to `postgresql.auto.conf`.
    pub(crate) fn new(changes: &[(&str, Option<&str>)]) -> Trial {
        let data_directory = server::data_directory();
        let text = encoding::read_file(data_directory.join(AUTO_CONF)).unwrap_or_default();
        let arguments = restart::arguments().iter().skip(1);
        Trial {
            program: server::own_program(),
            arguments: arguments
                .map(|word| OsString::from_vec(word.as_bytes().to_vec()))
                .collect(),
            data_directory,
            directory: state_dir::directory().join(format!("trial-{:x}", random::number())),
            auto_conf: auto_conf::change(&text, changes),
        }
    }

    /// Checks that the server would start. The error is a clause for a message.
    pub(crate) fn run(&self) -> Result<(), String> {
        let needed = self.show("shared_memory_size")?;
        match (needed.parse::<u64>(), memory_megabytes()) {
            (Ok(needed), Some(present)) if needed > present => Err(format!(
                "it needs {needed} MB of shared memory, but the machine has {present} MB"
            )),
            _ => Ok(()),
        }
    }

    /// The value that one of PostgreSQL's own parameters would have.
    pub(crate) fn show(&self, name: &str) -> Result<String, String> {
        let mut data_directory = OsString::from("--data_directory=");
        data_directory.push(&self.directory);
        let output = self.link_files().and_then(|()| {
            Command::new(&self.program)
                .args(["-C", name])
                .args(&self.arguments)
                .arg(data_directory)
                .args([
                    "--log_line_prefix=",
                    "--log_destination=stderr",
                    "--log_error_verbosity=default",
                ])
                .env_remove("NOTIFY_SOCKET")
                .stdin(Stdio::null())
                .output()
        });
        // This removes links, not their targets. What a crash leaves behind does no harm.
        let _removed = fs::remove_dir_all(&self.directory);
        let output =
            output.map_err(|error| format!("could not run \"{}\": {error}", self.program.display()))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        match text(&output.stderr) {
            _ if output.status.success() => Ok(text(&output.stdout)),
            errors if errors.is_empty() => Err(format!("it ended with {}", output.status)),
            errors => Err(errors.replace(
                &*self.directory.to_string_lossy(),
                &self.data_directory.to_string_lossy(),
            )),
        }
    }

    fn link_files(&self) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o700).create(&self.directory)?;
        for entry in fs::read_dir(&self.data_directory)? {
            let name = entry?.file_name();
            if name != AUTO_CONF && name != "postmaster.pid" {
                symlink(self.data_directory.join(&name), self.directory.join(&name))?;
            }
        }
        fs::write(self.directory.join(AUTO_CONF), raw_text::encode(&self.auto_conf))
    }
}

/// Memory and swap space. Linux refuses a larger mapping.
fn memory_megabytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let kilobytes = |label: &str| -> Option<u64> {
        let line = text.lines().find_map(|line| line.strip_prefix(label))?;
        line.split_whitespace().next()?.parse().ok()
    };
    Some((kilobytes("MemTotal:")? + kilobytes("SwapTotal:").unwrap_or(0)) / 1024)
}

//! The schema dump of a provider's database, made with this installation's pg_dump.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use pg_ha_model::conninfo::{self, Conninfo};

use crate::node::peer::connection::{PeerError, parse_dsn};
use crate::node::state_dir;
use crate::pg::{encoding, latch, server, subprocess};

/// Why there is no dump.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DumpError {
    #[error(transparent)]
    Dsn(#[from] PeerError),
    #[error(transparent)]
    Directory(#[from] state_dir::Error),
    #[error("could not run \"{}\": {source}", program.display())]
    Program { program: PathBuf, source: io::Error },
    #[error("pg_dump failed: {0}")]
    Failed(String),
    #[error("could not read output of pg_dump: {0}")]
    Output(io::Error),
}

/// The statements that create the provider's schemas, tables, types, functions and so on.
/// A provider of another major version does not know which names need quotes here, and must quote all.
pub(crate) fn dump(dsn: &str, is_other_version: bool) -> Result<String, DumpError> {
    let mut parameters = parse_dsn(dsn)?;
    let program = server::program("pg_dump");
    let mut command = Command::new(&program);
    subprocess::prepare_client(&mut parameters, &mut command).map_err(DumpError::Output)?;
    let directory = state_dir::ensure_directory()?;
    let (mut output, mut errors) = (
        unlinked_file(&directory.join(format!("structure.{}", server::process_id())))?,
        unlinked_file(&directory.join(format!("structure_errors.{}", server::process_id())))?,
    );
    let to = |file: &File| file.try_clone().map_err(DumpError::Output);
    subprocess::kill_on_parent_exit(&mut command);
    let child = command
        .args(is_other_version.then_some("--quote-all-identifiers"))
        .args([
            "--schema-only",
            "--no-publications",
            "--no-subscriptions",
            "--exclude-schema=ha",
            "--encoding",
            &server::encoding(),
            "--dbname",
        ])
        .arg(encoding::os_string(&parameters.to_conninfo()))
        .stdin(Stdio::null())
        .stdout(to(&output)?)
        .stderr(to(&errors)?)
        .spawn()
        .map_err(|source| DumpError::Program { program, source })?;
    let mut running = subprocess::ChildGuard::new(child);
    let status = loop {
        if let Some(status) = running.try_wait().map_err(DumpError::Output)? {
            break status;
        }
        latch::pause(Duration::from_millis(5));
    };
    if !status.success() {
        let stderr = read_all(&mut errors)?;
        return Err(DumpError::Failed(without_secrets(
            &parameters,
            dsn,
            stderr.trim(),
        )));
    }
    read_all(&mut output)
}

/// Opens a file and unlinks it, so that it disappears with the processes that have it open, however they exit.
fn unlinked_file(path: &Path) -> Result<File, DumpError> {
    let file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .map_err(DumpError::Output)?;
    fs::remove_file(path).map_err(DumpError::Output)?;
    Ok(file)
}

fn read_all(file: &mut File) -> Result<String, DumpError> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0)).map_err(DumpError::Output)?;
    file.read_to_end(&mut bytes).map_err(DumpError::Output)?;
    Ok(encoding::decode(&bytes))
}

fn without_secrets(parameters: &Conninfo, dsn: &str, text: &str) -> String {
    let all = Conninfo::parse(dsn).ok();
    all.as_ref()
        .unwrap_or(parameters)
        .iter()
        .filter(|(keyword, value)| conninfo::is_secret(keyword) && value.len() > 2)
        .fold(text.to_owned(), |text, (_, secret)| {
            text.replace(secret, conninfo::MASK)
        })
}

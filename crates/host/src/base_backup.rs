//! The arguments and the progress reports of `pg_basebackup`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pg_ha_model::{Conninfo, conninfo};

use crate::error::{Error, Result};

/// How long it may report nothing. It is silent during the checkpoint and its own last fsync.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(1800);

/// Has it copy a server for a new member, with reports of its progress. The password stays out of the list of processes.
pub fn copy_from(command: &mut Command, mut server: Conninfo) -> Result<()> {
    command.envs(server.remove("password").map(|password| ("PGPASSWORD", password)));
    if server.iter().any(|(keyword, _)| conninfo::is_secret(keyword)) {
        return Err(
            Error::new("cannot pass the member's connection string to pg_basebackup").detail(
                "It has a secret other than \"password\", which would show in the list of processes.",
            ),
        );
    }
    command.args([
        "--checkpoint=fast",
        "--progress",
        "--no-password",
        "--no-manifest",
    ]);
    command.arg("--dbname").arg(server.to_conninfo());
    Ok(())
}

/// The argument that puts a tablespace elsewhere.
pub fn tablespace_mapping(from: &str, to: &Path) -> String {
    let [from, to] = [from, &to.to_string_lossy()].map(|path| path.replace('=', r"\="));
    format!("--tablespace-mapping={from}={to}")
}

/// The bytes done and expected in a line such as ` 1024/23000 kB (4%), 0/1 tablespace`.
pub fn parse_progress(line: &str) -> Option<(i64, i64)> {
    let (done, total) = line.split_whitespace().next()?.split_once('/')?;
    let bytes = |kilobytes: &str| kilobytes.parse::<i64>().ok()?.checked_mul(1024);
    bytes(done).zip(bytes(total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lines_differ_from_messages() {
        assert_eq!(
            parse_progress("    2/23 kB (8%), 0/1 tablespace"),
            Some((2048, 23552))
        );
        assert_eq!(parse_progress("pg_basebackup: error: could not write 1/2"), None);
    }
}

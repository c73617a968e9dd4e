//! Data checksums for an adopted server, which gets them while it is down for its restart.
//!
//! A standby must have them if its primary has: a rewind would give it the primary's control file, and leave it its own pages.

use std::fs;
use std::path::Path;

use pg_ha_model::text::shell_word;

use super::local::Local;
use crate::cluster::connection::Connection;
use crate::cluster::local_login::LocalLogin;
use crate::host::programs;
use crate::host::server::Server;
use crate::terminal::error::Result;
use crate::terminal::output;

/// `pg_checksums` rewrites so many bytes in seconds.
const QUICK_BYTES: u64 = 1 << 30;
/// Begins the state of a primary or a standby in `pg_controldata`, which runs without translations.
pub(super) const SHUT_DOWN: &str = "shut down";

/// Turns them on for the first server of a group, or says how to.
pub(crate) fn enable_if_quick(local: &Local<'_>) -> Result<()> {
    let Some(server) = lacking(local)? else {
        return Ok(());
    };
    let why = match obstacle(server)? {
        Some(why) => why.to_owned(),
        None => match enable(local, server) {
            Ok(()) => return Ok(()),
            Err(error) => format!(
                "pg_checksums has failed: {}",
                error.detail.unwrap_or(error.message)
            ),
        },
    };
    let directory = shell_word(&server.data_directory.to_string_lossy());
    let program = shell_word(&server.programs.bindir.join("pg_checksums").to_string_lossy());
    output::warn(&format!(
        "data checksums stay off, because {why}\n    \
         Without them, a damaged page can give wrong rows. To turn them on, stop the server and all its standbys, and run\n    \
         on each: {program} --enable -D {directory}\n    \
         That rewrites all data, and is cheapest before you add standbys. Then take a full backup."
    ));
    Ok(())
}

/// Turns them on for a standby whose primary has them, however long that takes.
pub(crate) fn match_primary(local: &Local<'_>, primary: &Connection) -> Result<()> {
    let Some(server) = lacking(local)? else {
        return Ok(());
    };
    if primary.exists("SELECT WHERE current_setting('data_checksums') = 'on'", &[])? {
        enable(local, server)?;
    }
    Ok(())
}

/// The adopted server, if it has none.
fn lacking<'a>(local: &'a Local<'_>) -> Result<Option<&'a Server>> {
    let Some(server) = &local.destination.server else {
        return Ok(None);
    };
    Ok((control_field(server, "Data page checksum version")? == "0").then_some(server))
}

pub(super) fn control_field(server: &Server, label: &str) -> Result<String> {
    Ok(server
        .programs
        .control_data(&server.data_directory)?
        .field(label)?
        .to_owned())
}

/// Why the command leaves it to the administrator.
fn obstacle(server: &Server) -> Result<Option<&'static str>> {
    let standbys = "SELECT FROM pg_replication_slots WHERE slot_type = 'physical' UNION ALL \
                    SELECT FROM pg_stat_replication JOIN pg_stat_activity USING (pid) WHERE datid IS NULL";
    let parts = ["base", "global", "pg_tblspc"].map(|name| size(&server.data_directory.join(name)));
    Ok(if parts.iter().sum::<u64>() > QUICK_BYTES {
        Some("the server has more than 1 GB of data")
    } else if server.is_running() && server.connect("postgres")?.exists(standbys, &[])? {
        Some("the server has standbys")
    } else if server.setting("summarize_wal").is_some_and(|value| value == "on") {
        Some("incremental backups would miss the rewritten pages")
    } else {
        None
    })
}

/// The size of a file or a tree. It follows the links of tablespaces.
fn size(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Leaves the server stopped. The control file changes last, so an interruption does no harm.
fn enable(local: &Local<'_>, server: &Server) -> Result<()> {
    local.options.step("turn on data checksums", || {
        // It needs a clean shutdown.
        if !server.is_running() && !control_field(server, "Database cluster state")?.starts_with(SHUT_DOWN) {
            server.start()?;
        }
        server.stop()?;
        let mut command = server.programs.command("pg_checksums");
        command.args(local.skips_sync().then_some("--no-sync"));
        programs::run(command.args(["--enable", "-D"]).arg(&server.data_directory)).map(drop)
    })
}

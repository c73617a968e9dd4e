//! What `pg_ha run` gives to the set-up commands that it calls, and to its server.

use std::path::Path;

use super::directory;
use crate::terminal::error::Result;

/// The file with the settings of one start.
pub(crate) const SETTINGS_FILE: &str = pg_ha_model::access::CONTAINER_FILE;
const HEADING: &str = "# Written by \"pg_ha run\" at every start.\n";
/// Carries the file's text to a set-up command, which then starts its server with it, and without a log file.
pub(crate) const SETTINGS_VARIABLE: &str = "PG_HA_RUN_CONFIGURATION";
/// Tells `pg_ha init` and `pg_ha shard add` the superuser of the new server, which is not named after the system's user.
pub(crate) const SUPERUSER_VARIABLE: &str = "PG_HA_RUN_SUPERUSER";

/// Writes the file beside `configuration_file`, and includes it last.
pub(super) fn write_settings(configuration_file: &Path, text: &str) -> Result<()> {
    directory::edit_file(&configuration_file.with_file_name(SETTINGS_FILE), |_| {
        format!("{HEADING}{text}")
    })?;
    let include = format!("include_if_exists = '{SETTINGS_FILE}'");
    directory::edit_file(configuration_file, |text| {
        let others = text.lines().filter(|line| line.trim() != include);
        others.chain([&*include]).flat_map(|line| [line, "\n"]).collect()
    })
}

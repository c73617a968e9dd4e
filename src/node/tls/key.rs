//! The place of this server's key, and the setting that names it.
//!
//! `ssl_key_file` has an absolute path, which a copy of the data directory takes along. So each server puts its own there.

use std::io::{self, Write};
use std::path::Path;

use pg_ha_durable as durable;
use pg_ha_model::{auto_conf, raw_text};
use pg_ha_tls::{SERVER_FILE, is_managed_key};

use super::{file_error, files};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{config, encoding, server};

pub(crate) const SETTING: &str = "ssl_key_file";

/// Whether the settings name pg_ha's certificate, and a key that pg_ha keeps.
pub(crate) fn is_managed() -> bool {
    server::setting("ssl_cert_file").as_deref() == Some(SERVER_FILE)
        && server::setting(SETTING).is_some_and(|file| is_managed_key(&file))
}

/// Makes the next renewal put a new key into a directory of its own, unless the server could not be told of that place.
/// `Release::PREVIOUS` cannot start afterwards.
pub(crate) fn prepare_move() -> SqlResult<()> {
    if is_managed() && config::comes_from_command_line(c"ssl_key_file") {
        return Ok(());
    }
    files().with_key_apart().map(drop).map_err(file_error)
}

/// The value that [`SETTING`] must get, if it does not name this server's key.
pub(super) fn due_setting() -> Option<String> {
    let files = files();
    let file = files.key_file();
    let present = server::data_directory().join(encoding::os_string(&server::setting(SETTING)?));
    if !is_managed() || present == file || !file.exists() {
        return None;
    }
    Some(match files.key_directory {
        Some(_) => raw_text::decode(file.as_os_str().as_encoded_bytes()),
        None => SERVER_FILE.to_owned(),
    })
}

/// Writes the setting where it is set now, so that the owner's later lines outrank it as before. If that file is not the
/// server's to change, `postgresql.auto.conf` gets it. Once other processes run, this needs the lock of that file.
pub(super) fn write_setting(value: &str) -> SqlResult<()> {
    let line = auto_conf::change("", &[(SETTING, Some(value))]);
    let in_place = |text: &str| {
        let lines = text.split_inclusive('\n');
        lines
            .map(|old| {
                if auto_conf::assignment(old.trim_end()).0 == SETTING {
                    &line
                } else {
                    old
                }
            })
            .collect()
    };
    if config::source_file(c"ssl_key_file").is_some_and(|file| edit(&file, in_place).is_ok()) {
        return Ok(());
    }
    let file = server::data_directory().join("postgresql.auto.conf");
    edit(&file, |text| auto_conf::change(text, &[(SETTING, Some(value))]))
        .map_err(|error| Report::io(error).prefixed("could not set \"ssl_key_file\""))
}

/// Keeps the file's mode, and a link that leads to it.
fn edit(path: &Path, change: impl FnOnce(&str) -> String) -> io::Result<()> {
    let path = std::fs::canonicalize(path)?;
    let text = change(&raw_text::decode(&std::fs::read(&path)?));
    let permissions = path.metadata()?.permissions();
    durable::replace(
        &path,
        &path.with_added_extension("pg_ha_new"),
        durable::PRIVATE,
        |file| {
            file.write_all(&raw_text::encode(&text))?;
            file.set_permissions(permissions)
        },
    )
}

//! A sharded group's overrides of Citus's settings, and the isolation of its copies.
//!
//! Two files decide, so that the settings hold before Citus's first worker starts. One is in the data directory and
//! goes with every backup; the other is in the state directory and stays behind.
//!
//! | data directory | state directory | the server is |
//! |---|---|---|
//! | no file | no file | not sharded |
//! | any | a file for this restore point, or for none | a member |
//! | a file | no file, or one for another restore point | isolated: Citus can open no connection |

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_backup_policy::restore_point::{RESTORED_POINT_FILE, SHARDED_FILE};
use pg_ha_durable as durable;
use serde::{Deserialize, Serialize};

use super::restart;
use crate::node::state_dir;
use crate::node::state_dir::{read_json, write_json};
use crate::pg::error::SqlResult;
use crate::pg::{config, server};

/// libpq refuses this `sslmode` before it connects, and quotes it in its message.
const ISOLATED: &str = "sslmode='none, because pg_ha has isolated this server: it is a restored copy or a removed \
                        shard group. See ha.status_shard_groups'";

static IS_MEMBER: AtomicBool = AtomicBool::new(false);
static IS_ISOLATED: AtomicBool = AtomicBool::new(false);

/// The content of the file `shard` in the state directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Membership {
    /// `citus.node_conninfo`.
    pub(crate) conninfo: String,
    /// `citus.local_hostname`.
    pub(crate) host: String,
    pub(crate) restored_point: Option<String>,
    /// Grows when sessions must drop the connections that Citus keeps open for them.
    pub(crate) resets: u32,
}

fn path() -> PathBuf {
    state_dir::directory().join("shard")
}

/// Whether this server is a member of a sharded cluster, as of this process's last reload.
pub(crate) fn is_member() -> bool {
    IS_MEMBER.load(Relaxed)
}

/// Whether Citus can open no connection from here, as of this process's last reload.
pub(super) fn is_isolated() -> bool {
    IS_ISOLATED.load(Relaxed)
}

/// Whether Citus is loaded.
pub(crate) fn has_citus() -> bool {
    server::preloaded_libraries().iter().any(|name| name == "citus")
}

/// Refuses something that a sharded cluster cannot have.
pub(crate) fn reject(what: &str) -> SqlResult<()> {
    if is_member() {
        Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot use {what} in a sharded cluster"
        )
        .detail("Its groups need schema mode manual and a synchronous policy, and subscribe to no node.")
        .hint("Add a group with \"pg_ha shard add\", or a standby with \"pg_ha standby\"."))
    } else {
        Ok(())
    }
}

pub(crate) fn membership() -> Option<Membership> {
    read_json(&path()).ok()?
}

/// The content of a file of one line.
pub(crate) fn read_line(path: &Path) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

/// Writes a file of one line atomically and durably.
pub(crate) fn write_line(path: &Path, line: &str) -> Result<(), state_dir::Error> {
    let temporary = path.with_extension("new");
    let fill = |file: &mut std::fs::File| writeln!(file, "{}", line.trim());
    durable::replace(path, &temporary, durable::AS_DATA_FILES, fill)
        .map_err(state_dir::Error::io("write", path))
}

/// Makes this server a member, or with `None` isolates it. Returns whether that needed a reload.
pub(crate) fn store(wanted: Option<&Membership>) -> Result<bool, state_dir::Error> {
    let marker = server::data_directory().join(SHARDED_FILE);
    let is_marked = marker.exists();
    if is_marked && membership().as_ref() == wanted {
        return Ok(false);
    }
    // In this order, so that a new member is not isolated in between.
    match wanted {
        Some(membership) => write_json(&path(), membership)?,
        None => state_dir::remove(&path())?,
    }
    if !is_marked {
        write_line(
            &marker,
            "This data directory is part of a sharded cluster. Keep this file.",
        )?;
    }
    restart::reload();
    Ok(true)
}

/// Applies the files to this process, at the start and at each reload.
pub(super) fn apply() {
    let data = server::data_directory();
    let point = read_line(&data.join(RESTORED_POINT_FILE));
    let member = membership().filter(|member| point.is_none() || member.restored_point == point);
    IS_MEMBER.store(member.is_some(), Relaxed);
    IS_ISOLATED.store(member.is_none() && data.join(SHARDED_FILE).exists(), Relaxed);
    if !is_member() && !is_isolated() {
        return;
    }
    // Citus's own daemon would do these on a fenced server too. The task worker does them instead.
    for name in ["citus.recover_2pc_interval", "citus.defer_shard_delete_interval"] {
        if server::setting(name).is_some() {
            server::override_setting(name, "-1");
        }
    }
    // Citus drops its cached connections when this text changes. The count has no other effect, since the conninfo has
    // a `connect_timeout` of its own, and the last one wins.
    let conninfo = member.as_ref().map_or_else(
        || ISOLATED.to_owned(),
        |member| format!("connect_timeout={} {}", member.resets, member.conninfo),
    );
    config::set_override(c"citus.node_conninfo", Some(&conninfo));
    config::set_override(
        c"citus.local_hostname",
        member.as_ref().map(|member| &*member.host),
    );
}

//! A server that is as `initdb` has left it, such as the one that Debian's package makes.

use super::checksums::{self, SHUT_DOWN};
use crate::cluster::local_login::LocalLogin;
use crate::host::server::Server;
use crate::terminal::error::Result;

/// The least OID of an object that `initdb` has not made.
const FIRST_NORMAL_OID: u64 = 16384;

/// Whether no database, role, table or other object was ever created in it, and it has no standby. False if a crash keeps
/// that from being known.
pub(crate) fn is_unused(server: &Server) -> Result<bool> {
    let has_no_objects = || -> Result<bool> {
        let next = checksums::control_field(server, "Latest checkpoint's NextOID")?;
        Ok(next.parse().is_ok_and(|next: u64| next < FIRST_NORMAL_OID))
    };
    let slots = std::fs::read_dir(server.data_directory.join("pg_replslot"));
    let has_slots = slots.is_ok_and(|mut slots| slots.next().is_some());
    if has_slots || server.data_directory.join("standby.signal").exists() || !has_no_objects()? {
        return Ok(false);
    }
    if !server.is_running() {
        return Ok(checksums::control_field(server, "Database cluster state")? == SHUT_DOWN);
    }
    let connection = server.connect("postgres")?;
    connection.execute("CHECKPOINT", &[])?;
    Ok(has_no_objects()? && !connection.exists("SELECT FROM pg_stat_replication", &[])?)
}

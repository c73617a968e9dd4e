//! A server that is as `initdb` has left it, such as the one that Debian's package makes.

use std::fs;
use std::path::Path;

use super::checksums::{self, SHUT_DOWN};
use crate::cluster::local_login::LocalLogin;
use crate::host::server::Server;
use crate::terminal::error::{Context, Result};

/// The least OID of an object that `initdb` has not made. The counter of OIDs says nothing, since autovacuum advances it.
const FIRST_NORMAL_OID: u32 = 16384;
/// The file of `pg_largeobject`.
const LARGE_OBJECTS: &str = "2613";

/// The objects that have no file of their own, in the cluster and in the connected database.
const OBJECTS: &str = "SELECT FROM (SELECT oid FROM pg_authid UNION ALL SELECT oid FROM pg_namespace UNION ALL SELECT objid FROM pg_depend) o \
                        WHERE oid >= $1::oid UNION ALL SELECT FROM pg_largeobject_metadata UNION ALL SELECT FROM pg_stat_replication";

/// Whether a file or directory below this one is of a database, table, sequence or large object that `initdb` has not made.
fn has_new_file(directory: &Path) -> Result<bool> {
    let unreadable = || format!("could not read directory \"{}\"", directory.display());
    for entry in fs::read_dir(directory).context(unreadable)? {
        let entry = entry.context(unreadable)?;
        let (name, found) = (entry.file_name(), entry.metadata().context(unreadable)?);
        let number = name.to_str().and_then(|name| name.parse::<u32>().ok());
        if number.is_some_and(|number| number >= FIRST_NORMAL_OID)
            || name == LARGE_OBJECTS && found.len() > 0
            || found.is_dir() && has_new_file(&entry.path())?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether it has no database, table or standby of its own, and, if it runs, no role or other object either. False if a
/// crash keeps that from being known.
pub(crate) fn is_unused(server: &Server) -> Result<bool> {
    let data = &server.data_directory;
    let has_entries = |name| fs::read_dir(data.join(name)).is_ok_and(|mut entries| entries.next().is_some());
    if has_entries("pg_replslot")
        || has_entries("pg_tblspc")
        || data.join("standby.signal").exists()
        || has_new_file(&data.join("base"))?
    {
        return Ok(false);
    }
    if !server.is_running() {
        return Ok(checksums::control_field(server, "Database cluster state")? == SHUT_DOWN);
    }
    for database in ["postgres", "template1"] {
        let connection = server.connect(database)?;
        if connection.exists(OBJECTS, &[&FIRST_NORMAL_OID.to_string()])? {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_initdb_leave_a_server_unused() {
        for (file, content, is_new) in [
            ("5/2619", "statistics", false),
            ("5/2613", "", false),
            ("5/2613", "a large object", true),
            ("5/16384", "", true),
            ("16390/PG_VERSION", "15", true),
        ] {
            let base = tempfile::tempdir().unwrap();
            let path = base.path().join(file);
            fs::create_dir(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
            assert_eq!(has_new_file(base.path()).unwrap(), is_new, "{file}");
        }
    }
}

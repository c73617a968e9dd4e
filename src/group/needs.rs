//! The files that a database needs beyond its data. A standby replays without them, and fails only once it is queried.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::pg::error::SqlResult;
use crate::pg::{server, spi};

#[derive(Serialize, Deserialize)]
pub(crate) struct Needs {
    pub(crate) extensions: Vec<String>,
    /// The libraries of its C functions, as `pg_proc` names them.
    pub(crate) libraries: Vec<String>,
}

/// The needs of the connected database.
pub(crate) fn of_database() -> SqlResult<Needs> {
    let names = |sql: &str| spi::read(sql, &[], |row| row.get::<String>(1));
    Ok(Needs {
        extensions: names("SELECT extname::text FROM pg_catalog.pg_extension ORDER BY 1")?,
        libraries: names(
            "SELECT DISTINCT probin FROM pg_catalog.pg_proc WHERE probin IS NOT NULL ORDER BY 1",
        )?,
    })
}

/// Whether the server would find a library. It is not loaded, since that runs its code.
pub(crate) fn has_library(name: &str) -> bool {
    let search_path = server::setting("dynamic_library_path").unwrap_or_default();
    let libdir = server::library_directory();
    let name = name.strip_prefix("$libdir/").unwrap_or(name);
    search_path.split(':').chain(["$libdir"]).any(|directory| {
        // An absolute name replaces the directory.
        let path = Path::new(&directory.replacen("$libdir", &libdir, 1)).join(name);
        path.is_file() || path.with_added_extension("so").is_file()
    })
}

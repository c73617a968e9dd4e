//! A server from another Debian release than the host's.

use anyhow::Result;

use super::{Major, Server, debian_programs, of_pg_config};
use crate::layout;
use crate::other_release::{self, Selection};

/// The Debian release whose archive has this version.
pub(super) fn codename(major: Major) -> Option<&'static str> {
    match major.number() {
        15 => Some("bookworm"),
        17 => Some("trixie"),
        // In testing, which moves; its Release file may be expired where a snapshot of it is served.
        18 => Some("forky"),
        // From the suite `experimental`, which holds only what differs from testing.
        19 => Some("forky"),
        _ => None,
    }
}

pub(super) fn prepare(major: Major, codename: &str) -> Result<Server> {
    let origin = format!("Debian {codename} packages");
    let root = layout::cache()?.join(format!("servers/{major}-{codename}"));
    let unpacked = || of_pg_config(&debian_programs(&root, major).join("pg_config"))?.runnable(&origin);
    if let Ok(server) = unpacked() {
        return Ok(server);
    }
    let mut step = other_release::begin(&format!("fetching PostgreSQL {major} ({origin})"))?;
    let package = format!("postgresql-{major}");
    let selection = Selection {
        codename,
        experimental: (major == Major::CANDIDATE).then_some(&package),
        with_dependencies: &[&package],
        // Its dependencies are compilers; ours are on the host.
        without_dependencies: &[&format!("postgresql-server-dev-{major}")],
        programs: &format!("usr/lib/postgresql/{major}/bin"),
        ..Selection::default()
    };
    other_release::unpack(&selection, &root, &mut step)?;
    let server = unpacked()?;
    step.done(&server.version);
    Ok(server)
}

//! The client of the counted transactions. It waits before and after them, where callgrind dumps its counts.

use std::fs;
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::instance::Instance;

use crate::callgrind::{self, Profile};
use crate::mesh::LIMIT;
use crate::session::Session;
use crate::{DATABASE, Site};

/// The first transactions fill the caches, and are not counted.
const WARM_UP: usize = 30;
const COUNTED: usize = 400;
pub(super) const TRANSACTIONS: usize = WARM_UP + COUNTED;

/// The argument of pgbench for unnamed statements. Without it they are prepared.
pub(super) const UNNAMED: &str = "-Mextended";

pub(super) const POLL: Duration = Duration::from_millis(100);

/// The pages of `t` have so much room that none is pruned. That work would depend on the snapshots of other processes.
pub(super) const TABLES: &str = "CREATE TABLE t (id int PRIMARY KEY, v int) WITH (fillfactor = 20); \
    INSERT INTO t SELECT n, n FROM generate_series(0, 1999) n; ALTER TABLE t RESET (fillfactor); \
    CREATE TABLE log (id int PRIMARY KEY); ANALYZE t";

/// Runs a script of pgbench, in which `:n` is the transaction's number. Returns the profile of the backend on `server`, and
/// then that of a router with this process id and port.
pub(super) fn count(
    site: &Site<'_>,
    server: &Instance,
    pgbench: &mut Command,
    script: &str,
    router: Option<(u32, u16)>,
) -> Result<Vec<Profile>> {
    let file = site.directory.join("counted.sql");
    let wait =
        format!("\\if :n = {WARM_UP} or :n = {TRANSACTIONS}\nSELECT pg_advisory_xact_lock(:n);\n\\endif");
    fs::write(&file, format!("{script}\n\\set n :n + 1\n{wait}\n"))?;
    let mut gates = Session::open(server, DATABASE)?;
    gates.query(&format!(
        "SELECT pg_advisory_lock({WARM_UP}), pg_advisory_lock({TRANSACTIONS})"
    ))?;
    if !pgbench.get_args().any(|argument| argument == UNNAMED) {
        pgbench.arg("-Mprepared");
    }
    pgbench.args(["-n", "-Dn=0", &format!("-t{TRANSACTIONS}"), "-f"]);
    let running = pgbench.arg(file).stdout(Stdio::null()).spawn()?;
    let mut profiles = Vec::new();
    // What is counted up to the first gate is discarded.
    for gate in [WARM_UP, TRANSACTIONS] {
        let waiter = format!(
            "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objid = {gate} AND NOT granted"
        );
        gates.wait_for(&format!("SELECT EXISTS ({waiter})"), POLL, LIMIT)?;
        profiles = vec![callgrind::take(site, gates.query(&waiter)?.parse()?, COUNTED)?];
        if let Some((pid, port)) = router {
            let connect = || Ok(TcpStream::connect(("127.0.0.1", port)).map(drop)?);
            profiles.push(callgrind::take_after(site, pid, COUNTED, connect)?);
        }
        gates.query(&format!("SELECT pg_advisory_unlock({gate})"))?;
    }
    ensure!(running.wait_with_output()?.status.success(), "pgbench failed");
    Ok(profiles)
}

//! Members as the `pg_ha` command sets them up, and plain servers to compare.

use std::path::Path;

use anyhow::{Result, ensure};
use testkit::command::run;
use testkit::instance::{Instance, free_port};

use super::site::Site;
use super::{DATABASE, LIMIT};

const FIRST_PORT: u16 = 7700;

/// Periodic background work must not hit only one of the compared servers.
const SETTINGS: &str = "autovacuum = off\nmax_wal_size = 16GB\ncheckpoint_timeout = 1h\n";

/// A server without the extension, and with nothing that only pg_ha needs but this `wal_level`.
pub(super) fn plain(site: &Site<'_>, name: &str, wal_level: &str) -> Result<Instance> {
    let settings = format!("{SETTINGS}wal_level = {wal_level}\ntrack_commit_timestamp = off\n");
    let mut server = Instance::create(&site.prefix.bin, site.user, site.directory, name, &settings)?;
    // `pg_ha init` enables checksums, as initdb does from PostgreSQL 18 on. They write more WAL.
    if site.server.major.number() < 18 {
        run(server
            .client("pg_checksums")
            .args(["--enable", "--no-sync"])
            .arg(&server.paths.data))?;
    }
    server.start(FIRST_PORT)?;
    server.sql("postgres", &format!("CREATE DATABASE {DATABASE}"))?;
    Ok(server)
}

/// A plain primary whose commits wait for one of its two standbys, and then those. They replicate over TLS, with a
/// certificate file that includes its key.
pub(super) fn plain_group(
    site: &Site<'_>,
    certificate: &Path,
    standby_settings: &str,
) -> Result<Vec<Instance>> {
    let mut servers = vec![plain(site, "stock1", "replica")?];
    let file = certificate.display();
    servers[0].configure(&format!(
        "ssl = on\nssl_cert_file = '{file}'\nssl_key_file = '{file}'\n"
    ))?;
    servers[0].sql(DATABASE, "SELECT pg_reload_conf()")?;
    for name in ["stock2", "stock3"] {
        servers[0].sql(
            DATABASE,
            &format!("SELECT pg_create_physical_replication_slot('{name}', true)"),
        )?;
        let follows = format!(
            "primary_conninfo = '{} sslmode=require'\nprimary_slot_name = '{name}'\n{standby_settings}",
            servers[0].dsn(DATABASE)
        );
        let mut standby = servers[0].copy(site.user, name, &follows)?;
        std::fs::write(standby.paths.data.join("standby.signal"), "")?;
        standby.start(FIRST_PORT)?;
        servers.push(standby);
    }
    servers[0].configure("synchronous_standby_names = 'ANY 1 (*)'\n")?;
    servers[0].sql(DATABASE, "SELECT pg_reload_conf()")?;
    Ok(servers)
}

/// Runs `pg_ha init`.
pub(super) fn member(site: &Site<'_>, name: &str) -> Result<Instance> {
    let mut server = Instance::new(&site.prefix.bin, site.user, site.directory, name);
    // The router and HTTP take three ports above each.
    server.port = (FIRST_PORT + 100..)
        .step_by(10)
        .find(|port| free_port(*port).ok() == Some(*port))
        .unwrap_or_default();
    let command = |verb: &str| {
        let mut command = site.user.command(site.prefix.bin.join("pg_ha"));
        command.env("HOME", site.directory).env("LC_ALL", "C");
        command.args([verb, "-D"]).arg(&server.paths.data);
        command
    };
    let mut setup = command("init");
    setup.args(["--name", name, "--port", &server.port.to_string()]);
    setup.args(["--dbname", DATABASE, "-c"]);
    setup.arg(format!("unix_socket_directories={}", site.directory.display()));
    // Started again as our child, so that it ends with the benchmark.
    let (created, stopped) = (run(&mut setup), run(&mut command("stop")));
    created.and(stopped)?;
    server.configure(SETTINGS)?;
    server.launch()?;
    ensure!(server.wait_for_state(&["ready"], LIMIT)?, "{name} did not start");
    Ok(server)
}

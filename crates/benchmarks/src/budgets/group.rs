//! The counts of a group of three: a backend on the server's own port, a router's backend, and the router.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use devkit::console::Step;
use testkit::command::succeeds;
use testkit::instance::Instance;

use super::Count;
use super::client::{self, TABLES};
use crate::callgrind;
use crate::managed::{Cluster, Manager, ROUTER_OFFSET};
use crate::{DATABASE, LIMIT, Site, default_setup, mesh};

pub(super) const WRITER: &str = "Backend of a group";
pub(super) const ROUTED: &str = "Backend of a router";
pub(super) const UNREPEATED: &str = "Backend of a router, a select that never repeats";
pub(super) const ROUTER: &str = "Router";

const SCRIPT: &str = "BEGIN;\nUPDATE t SET v = v + 1 WHERE id = :n;\nSELECT v FROM t WHERE id = :n;\n\
                      INSERT INTO log VALUES (:n);\nCOMMIT;";

const IS_READY: &str = "SELECT current_setting('transaction_read_only') = 'off' AND count(*) = 2 \
                          FROM pg_stat_replication WHERE sync_state = 'quorum'";

pub(super) fn count(site: &Site<'_>) -> Result<Vec<Count>> {
    let step = Step::begin("counting instructions in a group of three");
    let plain = count_plain(site)?;

    let mut cluster = Cluster::start(site, Manager::Unsharded, &[])?;
    // The library for TLS chooses its instructions by the processor.
    cluster.init_options = &["--no-tls"];
    cluster.add_group(3)?;
    cluster.sql(TABLES)?;
    // Under callgrind the controller is slow, and a login with SCRAM takes longer than it waits.
    cluster.sql("SELECT ha.config_set('lease_duration', '30s'), ha.pause()")?;
    let member = |index: usize| -> Result<Instance> {
        let name = format!("g0n{}", index + 1);
        let mut server = Instance::new(&site.prefix.bin, site.user, &cluster.directory, &name);
        server.port = cluster.groups[0][index].port;
        let rules = "local all all trust\nhost all,replication all 127.0.0.1/32 trust\n";
        server.write_file("pg_hba.conf", rules)?;
        server.sql(DATABASE, "SELECT pg_reload_conf()")?;
        Ok(server)
    };
    let [server, _, _] = [member(0)?, member(1)?, member(2)?];
    let router = CountedRouter::install(site)?;
    let _postmaster = callgrind::restart(site, &server, &callgrind::dumping(site))?;
    server.wait_for(DATABASE, "its standbys", IS_READY, LIMIT)?;

    let mut profiles = client::count(
        site,
        &server,
        server.client("pgbench").env("PGDATABASE", DATABASE),
        SCRIPT,
        None,
    )?;
    server.sql(DATABASE, "TRUNCATE log")?;
    let port = server.port + ROUTER_OFFSET;
    let routed = |program: &str| {
        let mut command = server.client(program);
        command
            .env("PGHOST", "127.0.0.1")
            .env("PGPORT", port.to_string())
            .env("PGDATABASE", DATABASE);
        command
    };
    let is_routing = || succeeds(routed("psql").args(["-X", "-c", "SELECT"]));
    ensure!(
        testkit::poll(mesh::LIMIT, 10 * client::POLL, is_routing),
        "the router does not answer:\n{}",
        server.log_tail(10)
    );
    let mut pgbench = routed("pgbench");
    profiles.extend(client::count(
        site,
        &server,
        &mut pgbench,
        SCRIPT,
        Some((router.pid()?, port)),
    )?);
    let unrepeated = |keeps_plans: &str| {
        server.sql(
            DATABASE,
            &format!("ALTER SYSTEM SET ha.router_keep_plans = {keeps_plans}"),
        )?;
        server.sql(DATABASE, "SELECT pg_reload_conf()")?;
        client::count(
            site,
            &server,
            routed("pgbench").arg(client::UNNAMED),
            &different_selects(),
            None,
        )
    };
    let without_plans = unrepeated("off")?[0].instructions;
    profiles.extend(unrepeated("on")?);
    step.done("");
    let names = [
        (WRITER, plain),
        (ROUTED, plain),
        (ROUTER, 0),
        (UNREPEATED, without_plans),
    ];
    let count = |((name, plain), ours): ((&str, u64), _)| Count {
        name: name.to_owned(),
        plain,
        ours,
    };
    Ok(names.into_iter().zip(profiles).map(count).collect())
}

/// A script with another text for each transaction.
fn different_selects() -> String {
    let select = |n: usize| format!("\\if :n = {n}\nSELECT v AS v{n} FROM t WHERE id = :n;\n\\endif\n");
    (0..client::TRANSACTIONS).map(select).collect()
}

fn count_plain(site: &Site<'_>) -> Result<u64> {
    let cluster = Cluster::start(site, Manager::Unsharded, &[])?;
    cluster.make_certificate()?;
    let within = Site {
        directory: &cluster.directory,
        ..*site
    };
    let servers = default_setup::plain_group(&within, &cluster.certificate(), "")?;
    let server = &servers[0];
    server.sql(DATABASE, TABLES)?;
    let _postmaster = callgrind::restart(site, server, &callgrind::dumping(site))?;
    server.wait_for(DATABASE, "its standbys", IS_READY, LIMIT)?;
    let mut pgbench = server.client("pgbench");
    Ok(client::count(site, server, pgbench.env("PGDATABASE", DATABASE), SCRIPT, None)?[0].instructions)
}

/// While it exists, a server that starts runs its router under callgrind. That has no keeper then, which would execute
/// `/proc/self/exe`: under valgrind, that is valgrind.
struct CountedRouter {
    program: PathBuf,
    original: PathBuf,
    pid_file: PathBuf,
}

impl CountedRouter {
    fn install(site: &Site<'_>) -> Result<CountedRouter> {
        let program = site.prefix.bin.join("pg_ha_router");
        let original = program.with_extension("original");
        fs::rename(&program, &original)?;
        let router = CountedRouter {
            program,
            original,
            pid_file: site.directory.join("router.pid"),
        };
        // Only the router dumps when it accepts a client: a controller tries that in each round, and would get no further.
        // The agent reads the errors only at the end, and valgrind's warnings would fill its pipe.
        let script = format!(
            "#!/bin/sh\necho $$ > '{}'\nexec valgrind --quiet --tool=callgrind --dump-before=accept4 '{}' '{}' serve \"$2\" \"$3\" 2>/dev/null\n",
            router.pid_file.display(),
            callgrind::dumping(site).join("' '"),
            router.original.display()
        );
        fs::write(&router.program, script)?;
        fs::set_permissions(&router.program, fs::Permissions::from_mode(0o755))?;
        Ok(router)
    }

    fn pid(&self) -> Result<u32> {
        Ok(fs::read_to_string(&self.pid_file)?.trim().parse()?)
    }
}

impl Drop for CountedRouter {
    fn drop(&mut self) {
        _ = fs::rename(&self.original, &self.program);
    }
}

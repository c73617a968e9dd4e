//! The benchmark of the whole product against Patroni with HAProxy and PgBouncer: sysbench (`--parts sysbench`), and the
//! clients' errors in a crash (`--parts crash`).

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::apt;
use testkit::command::{succeeds, trimmed_output};
use testkit::server;
use testkit::service::Service;
use testkit::writer::{self, Writer};

use super::failover::PATRONI_PACKAGES;
use super::figures::{Row, section};
use super::managed::{Cluster, Manager, PASSWORD, ROUTER_OFFSET, dsn};
use super::report::{Page, Section};
use super::sharding::await_writes;
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site};

const CLIENTS: usize = 8;

/// PgBouncer, and behind it HAProxy, which finds Patroni's primary. In this order PgBouncer can hold the clients during a
/// switchover.
struct Proxies {
    pooler: u16,
    balancer: u16,
    _services: [Service; 2],
}

impl Proxies {
    fn start(site: &Site<'_>, cluster: &mut Cluster<'_>) -> Result<Self> {
        let pooler = cluster.take_port()?;
        let balancer = cluster.take_port()?;
        let start = |program: &[&str], port: u16, text: String| {
            let file = cluster.directory.join(format!("{port}.conf"));
            fs::write(&file, text)?;
            Service::start(
                site.user.command(program[0]).args(&program[1..]).arg(&file),
                port,
                &file.with_extension("log"),
            )
        };
        let users = cluster.directory.join("users");
        fs::write(&users, format!("\"postgres\" \"{PASSWORD}\"\n"))?;
        let mut haproxy = format!(
            "global\n maxconn 100\nlisten primary\n mode tcp\n bind 127.0.0.1:{balancer}\n timeout client 30m\n \
             timeout server 30m\n timeout connect 4s\n option httpchk GET /primary\n default-server inter 1s \
             fastinter 200ms downinter 200ms fall 3 rise 2 on-marked-down shutdown-sessions\n"
        );
        for member in &cluster.groups[0] {
            let server = member.port;
            haproxy += &format!(" server s{server} 127.0.0.1:{server} check port {}\n", server + 1);
        }
        let pgbouncer = format!(
            "[databases]\n* = host=127.0.0.1 port={balancer}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {pooler}\n\
             unix_socket_dir =\npool_mode = transaction\nauth_type = scram-sha-256\nauth_file = {0}\nadmin_users = postgres\n\
             server_login_retry = 1\nclient_tls_sslmode = require\nclient_tls_key_file = {1}\nclient_tls_cert_file = {1}\n",
            users.display(),
            cluster.certificate().display()
        );
        let proxies = Self {
            pooler,
            balancer,
            _services: [
                start(&["/usr/sbin/haproxy", "-f"], balancer, haproxy)?,
                start(&["/usr/sbin/pgbouncer"], pooler, pgbouncer)?,
            ],
        };
        proxies.await_primary(cluster)?;
        Ok(proxies)
    }

    /// HAProxy takes a member for the primary until it has checked it.
    fn await_primary(&self, cluster: &Cluster<'_>) -> Result<()> {
        let primary = format!("{} target_session_attrs=primary", dsn(self.balancer));
        let leads_there =
            || (0..3).all(|_| succeeds(cluster.program("psql").args(["-X", "-c", "", &primary])));
        ensure!(
            testkit::poll(LIMIT, Duration::from_millis(50), leads_there),
            "HAProxy finds no primary"
        );
        Ok(())
    }

    fn switch_over_paused(&self, cluster: &Cluster<'_>) -> Result<()> {
        let console = format!("{} dbname=pgbouncer", dsn(self.pooler));
        trimmed_output(cluster.program("psql").args(["-X", "-c", "PAUSE", &console]))?;
        cluster.switch_over(0)?;
        self.await_primary(cluster)?;
        trimmed_output(cluster.program("psql").args(["-X", "-c", "RESUME", &console])).map(drop)
    }
}

/// The peer's proxies, and the port for clients. Those of pg_ha use the router of `member`.
fn entry_point(site: &Site<'_>, cluster: &mut Cluster<'_>, member: usize) -> Result<(Option<Proxies>, u16)> {
    if cluster.manager != Manager::UnshardedPatroni {
        return Ok((None, cluster.groups[0][member].port + ROUTER_OFFSET));
    }
    let proxies = Proxies::start(site, cluster)?;
    let port = proxies.pooler;
    Ok((Some(proxies), port))
}

/// The proportional set size, in megabytes, of the processes that work in a directory or name it in their arguments.
fn memory(directory: &Path) -> Result<f64> {
    let kilobytes = |process: &Path| -> Option<f64> {
        let is_ours = fs::read_link(process.join("cwd")).ok()?.starts_with(directory)
            || fs::read_to_string(process.join("cmdline"))
                .ok()?
                .contains(directory.to_str()?);
        let sums = is_ours
            .then(|| fs::read_to_string(process.join("smaps_rollup")))?
            .ok()?;
        number_after(&sums, "Pss:").ok()
    };
    Ok(fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| kilobytes(&entry.path()))
        .sum::<f64>()
        / 1024.0)
}

fn number_after(text: &str, label: &str) -> Result<f64> {
    let word = text
        .split_once(label)
        .and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(word.with_context(|| format!("no {label} in {text}"))?.parse()?)
}

/// Transactions a second, their 99th percentile, memory, the clients that a switchover fails, and its write gap.
fn measure(site: &Site<'_>, manager: Manager) -> Result<[f64; 5]> {
    let mut cluster = Cluster::start(site, manager, &[3])?;
    let (proxies, port) = entry_point(site, &mut cluster, 0)?;
    let sysbench = |words: &str| {
        let line = format!(
            "oltp_read_write --db-driver=pgsql --db-ps-mode=disable --pgsql-host=127.0.0.1 --pgsql-port={port} \
             --pgsql-user=postgres --pgsql-password={PASSWORD} --pgsql-db={DATABASE} --tables=4 --table-size={} \
             --rand-type=uniform --percentile=99 {words}",
            site.size(25_000)
        );
        let mut command = Command::new("sysbench");
        command.env("PGSSLMODE", "require").args(line.split(' '));
        command
    };
    trimmed_output(&mut sysbench("prepare"))?;
    cluster.sql("VACUUM ANALYZE")?;
    let seconds = site.size(10);
    let report = trimmed_output(&mut sysbench(&format!(
        "--threads={CLIENTS} --time={seconds} run"
    )))?;
    let megabytes = memory(&cluster.directory)?;
    // sysbench ends at its first error, so each client is a process.
    let client = |_| sysbench("--time=0 run").stdout(Stdio::null()).spawn();
    let mut clients = (0..CLIENTS).map(client).collect::<Result<Vec<_>, _>>()?;
    let gap = switchover_gap(site, &cluster, proxies.as_ref(), port);
    let mut failed = 0.0;
    for client in &mut clients {
        failed += f64::from(client.try_wait()?.is_some());
        client.kill()?;
        client.wait()?;
    }
    Ok([
        number_after(&report, "transactions:")? / seconds as f64,
        number_after(&report, "99th percentile:")?,
        megabytes,
        failed,
        gap?,
    ])
}

fn switchover_gap(
    site: &Site<'_>,
    cluster: &Cluster<'_>,
    proxies: Option<&Proxies>,
    port: u16,
) -> Result<f64> {
    cluster.sql(writer::TABLE)?;
    let user = site.user.clone();
    let psql = site.prefix.bin.join("psql");
    let writer = Writer::start_patient(
        move || server::program(&user, &psql, &[], &[]),
        format!("{} password={PASSWORD}", dsn(port)),
    );
    ensure!(await_writes(&writer), "the client cannot write");
    writer.take_longest_gap();
    match proxies {
        Some(proxies) => proxies.switch_over_paused(cluster)?,
        None => cluster.switch_over(0)?,
    }
    ensure!(await_writes(&writer), "writes do not resume after the switchover");
    Ok(writer.take_longest_gap().as_secs_f64())
}

pub(super) fn sysbench(site: &Site<'_>) -> Result<Section> {
    apt::install(&[&PATRONI_PACKAGES[..], &["haproxy", "pgbouncer", "sysbench"]].concat())?;
    let site = &site.with_rounds(Rounds::up_to(8));
    let figures = site.alternate([Manager::UnshardedPatroni, Manager::Unsharded], |manager, _| {
        measure(site, manager)
    })?;
    let names = [
        ("Throughput", "transactions/s"),
        ("99th percentile", "ms"),
        ("Total memory", "MB"),
        ("Clients, of 8, that get an error in a switchover", ""),
        ("Write gap of that switchover", "s"),
    ];
    let row = |((work, unit), samples)| Row::new(work, unit, "Patroni", samples);
    let rows: Vec<Row> = names.into_iter().zip(figures).map(row).collect();
    let method = "`sysbench oltp_read_write` with 8 clients for 10 s, on 4 tables of 25,000 rows with uniform keys, without \
                  prepared statements. Clients and standbys use TLS and SCRAM. pg_ha's clients use the first primary's router. \
                  Patroni has one etcd; its clients reach PgBouncer in transaction mode, and through it HAProxy. PgBouncer is \
                  paused for the switchover, until HAProxy has found the new primary. Memory is the proportional set size of \
                  all these processes.";
    Ok(section(
        Page::Product,
        "sysbench",
        "sysbench, against Patroni with HAProxy and PgBouncer",
        method,
        &rows,
    ))
}

/// The clients that a crash of the primary gives an error, and those of them that cannot tell whether they have committed.
fn count_errors(site: &Site<'_>, manager: Manager) -> Result<[f64; 2]> {
    const INSERT: &str = "INSERT INTO orders DEFAULT VALUES;";
    let mut cluster = Cluster::start(site, manager, &[3])?;
    let (_proxies, port) = entry_point(site, &mut cluster, 1)?;
    cluster.sql("CREATE TABLE orders (id serial)")?;
    let psql = || {
        let mut psql = cluster.program("psql");
        psql.args([
            "-Xq",
            "-v",
            "ON_ERROR_STOP=1",
            "-v",
            "VERBOSITY=sqlstate",
            &dsn(port),
        ]);
        psql
    };
    // Each ends at its first error, and long before the end of its script.
    let mut clients = Vec::new();
    for (number, transaction) in [INSERT.to_owned(), format!("BEGIN; {INSERT} COMMIT;")]
        .iter()
        .enumerate()
    {
        let script = cluster.directory.join(format!("{number}.sql"));
        fs::write(&script, format!("{transaction}\n").repeat(500_000))?;
        for _ in 0..CLIENTS / 2 {
            clients.push(psql().arg("-f").arg(&script).stderr(Stdio::piped()).spawn()?);
        }
    }
    sleep(Duration::from_secs(2));
    let writes = || succeeds(psql().args(["-c", INSERT]));
    let has_recovered =
        (cluster.kill(0, 0)).map(|()| testkit::poll(LIMIT, Duration::from_millis(200), writes));
    sleep(Duration::from_secs(3));
    let mut counts = [0.0; 2];
    for mut client in clients {
        let has_failed = client.try_wait()?.is_some_and(|status| !status.success());
        client.kill()?;
        let is_rolled_back = String::from_utf8_lossy(&client.wait_with_output()?.stderr).contains("40001");
        counts[0] += f64::from(has_failed);
        counts[1] += f64::from(has_failed && !is_rolled_back);
    }
    ensure!(has_recovered?, "no member has taken over");
    Ok(counts)
}

pub(super) fn crash(site: &Site<'_>) -> Result<Section> {
    apt::install(&[&PATRONI_PACKAGES[..], &["haproxy", "pgbouncer"]].concat())?;
    let site = &site.with_rounds(Rounds::exactly(3));
    let figures = site.alternate([Manager::UnshardedPatroni, Manager::Unsharded], |manager, _| {
        count_errors(site, manager)
    })?;
    let names = [
        "Clients, of 8, that get an error",
        "Those whose error is not 40001, and that must reconnect",
    ];
    let row = |(work, samples)| Row::new(work, "", "Patroni", samples);
    let rows: Vec<Row> = names.into_iter().zip(figures).map(row).collect();
    let method = "8 clients insert rows without a pause, half of them in transaction blocks, and all processes of the primary \
                  are killed. The groups are those of the sysbench part. No proxy is lost: pg_ha's clients use a standby's \
                  router, and HAProxy and PgBouncer go on.";
    let title = "A crash";
    Ok(section(Page::Product, "crash", title, method, &rows))
}

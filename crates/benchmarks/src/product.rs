//! The benchmark of the whole product (`--parts sysbench`): sysbench against Patroni with HAProxy and PgBouncer.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::apt;
use testkit::command::{succeeds, trimmed_output};
use testkit::service::Service;

use super::failover::PATRONI_PACKAGES;
use super::figures::{Row, section};
use super::managed::{Cluster, Manager, PASSWORD, ROUTER_OFFSET, dsn};
use super::report::{Page, Section};
use super::{DATABASE, LIMIT, Site};

const CLIENTS: usize = 8;

/// Starts a PgBouncer for each of Patroni's members, and HAProxy in front of them. Returns its port too.
fn start_proxies(site: &Site<'_>, cluster: &mut Cluster<'_>) -> Result<(Vec<Service>, u16)> {
    let port = cluster.take_port()?;
    let start = |program: &[&str], port: u16, text: String| {
        let file = cluster.directory.join(format!("{port}.conf"));
        fs::write(&file, text)?;
        Service::start(
            site.user.command(program[0]).args(&program[1..]).arg(&file),
            port,
            &file.with_extension("log"),
        )
    };
    let (users, certificate) = (cluster.directory.join("users"), cluster.certificate());
    fs::write(&users, format!("\"postgres\" \"{PASSWORD}\"\n"))?;
    let (users, certificate) = (users.display(), certificate.display());
    let mut services = Vec::new();
    let mut haproxy = format!(
        "global\n maxconn 100\nlisten primary\n mode tcp\n bind 127.0.0.1:{port}\n timeout client 30m\n timeout server 30m\n \
         timeout connect 4s\n option httpchk GET /primary\n default-server inter 1s fall 3 rise 2 on-marked-down shutdown-sessions\n"
    );
    for member in &cluster.groups[0] {
        let (server, api, pooler) = (member.port, member.port + 1, member.port + 2);
        haproxy += &format!(" server s{server} 127.0.0.1:{pooler} check port {api}\n");
        let text = format!(
            "[databases]\n* = host={} port={server}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {pooler}\n\
             unix_socket_dir =\npool_mode = transaction\nauth_type = scram-sha-256\nauth_file = {users}\n\
             client_tls_sslmode = require\nclient_tls_key_file = {certificate}\nclient_tls_cert_file = {certificate}\n",
            cluster.directory.display()
        );
        services.push(start(&["/usr/sbin/pgbouncer"], pooler, text)?);
    }
    services.push(start(&["/usr/sbin/haproxy", "-f"], port, haproxy)?);
    // HAProxy takes all members for the primary until it has checked them.
    let primary = format!("{} target_session_attrs=primary", dsn(port));
    let leads_there = || (0..6).all(|_| succeeds(cluster.program("psql").args(["-X", "-c", "", &primary])));
    ensure!(
        testkit::poll(LIMIT, Duration::from_millis(200), leads_there),
        "HAProxy finds no primary"
    );
    Ok((services, port))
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

/// Transactions a second, their 99th percentile, memory, and the clients that a switchover fails.
fn measure(site: &Site<'_>, manager: Manager) -> Result<[f64; 4]> {
    let mut cluster = Cluster::start(site, manager, &[3])?;
    let (_proxies, port) = match manager {
        Manager::UnshardedPatroni => start_proxies(site, &mut cluster)?,
        _ => (Vec::new(), cluster.groups[0][0].port + ROUTER_OFFSET),
    };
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
    let seconds = site.size(15);
    let report = trimmed_output(&mut sysbench(&format!(
        "--threads={CLIENTS} --time={seconds} run"
    )))?;
    let megabytes = memory(&cluster.directory)?;
    // sysbench ends at its first error, so each client is a process.
    let client = |_| sysbench("--time=0 run").stdout(Stdio::null()).spawn();
    let mut clients = (0..CLIENTS).map(client).collect::<Result<Vec<_>, _>>()?;
    sleep(Duration::from_secs(1));
    let switched = cluster.switch_over(0);
    sleep(Duration::from_secs(3));
    let mut failed = 0.0;
    for client in &mut clients {
        failed += f64::from(client.try_wait()?.is_some());
        client.kill()?;
        client.wait()?;
    }
    switched?;
    Ok([
        number_after(&report, "transactions:")? / seconds as f64,
        number_after(&report, "99th percentile:")?,
        megabytes,
        failed,
    ])
}

pub(super) fn sysbench(site: &Site<'_>) -> Result<Section> {
    apt::install(&[&PATRONI_PACKAGES[..], &["haproxy", "pgbouncer", "sysbench"]].concat())?;
    let figures = site.alternate([Manager::UnshardedPatroni, Manager::Unsharded], |manager, _| {
        measure(site, manager)
    })?;
    let names = [
        ("Throughput", "transactions/s"),
        ("99th percentile", "ms"),
        ("Total memory", "MB"),
        ("Clients, of 8, that get an error in a switchover", ""),
    ];
    let row = |((work, unit), samples)| Row::new(work, unit, "Patroni", samples);
    let rows: Vec<Row> = names.into_iter().zip(figures).map(row).collect();
    let method = "`sysbench oltp_read_write` with 8 clients for 15 s, on 4 tables of 25,000 rows with uniform keys. Three members \
                  on one machine, whose commits wait for one standby; TLS and SCRAM for clients and standbys. pg_ha is as its \
                  command sets it up, and clients use the first primary's router. Patroni has one etcd, HAProxy, and a \
                  PgBouncer in transaction mode on each member, which is not paused for the switchover. No statement is \
                  prepared, since Debian's PgBouncer cannot pool those. Memory is the proportional set size of all these \
                  processes. Medians of alternating rounds.";
    Ok(section(
        Page::Product,
        "sysbench",
        "sysbench, against Patroni with HAProxy and PgBouncer",
        method,
        &rows,
    ))
}

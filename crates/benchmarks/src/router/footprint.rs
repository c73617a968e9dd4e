//! A pooler's system calls for each query, and its memory for idle clients. Pgpool-II, with a process for each client, is
//! left out.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::instance::Instance;

use super::poolers::Pooler;
use super::{Workload, pgbench};
use crate::DATABASE;

const TRACED_QUERIES: usize = 3000;

/// Reads, writes, receives and sends for each query of one client. None where tracing is not permitted.
pub(super) fn system_calls(server: &Instance, pooler: &Pooler, workload: &Workload) -> Result<Option<f64>> {
    let filter = "trace=read,write,readv,writev,recvfrom,sendto,recvmsg,sendmsg";
    traced(server, pooler, workload, filter, TRACED_QUERIES)
}

/// The system calls for each query of one client that pass this filter of strace.
pub(super) fn traced(
    server: &Instance,
    pooler: &Pooler,
    workload: &Workload,
    filter: &str,
    queries: usize,
) -> Result<Option<f64>> {
    if !pooler.multiplexes || !workload.runs_on(pooler) {
        return Ok(None);
    }
    let summary = server.paths.socket_directory.join("strace.txt");
    let mut strace = Command::new("strace")
        .args(["-f", "-c", "-U", "calls,name", "-e", filter])
        .args(["-p", &pooler.pid.to_string(), "-o"])
        .arg(&summary)
        .stderr(Stdio::piped())
        .spawn()?;
    let mut messages = BufReader::new(strace.stderr.take().context("strace has no output")?).lines();
    let attached = messages
        .next()
        .and_then(Result::ok)
        .is_some_and(|line| line.contains("attached"));
    let ran = attached.then(|| pgbench(server, pooler, workload, 1, queries));
    testkit::process::signal(strace.id(), Signal::SIGINT);
    strace.wait()?;
    if ran.transpose()?.is_none() {
        return Ok(None);
    }
    let summary = fs::read_to_string(&summary)?;
    let total = summary
        .lines()
        .find_map(|line| line.strip_suffix("total")?.trim().parse::<f64>().ok());
    Ok(Some(
        total.with_context(|| format!("no total in:\n{summary}"))? / queries as f64,
    ))
}

/// The pooler's resident memory with so many clients that have logged in.
pub(super) fn idle_megabytes(pooler: &Pooler, clients: usize) -> Result<Option<f64>> {
    if !pooler.multiplexes {
        return Ok(None);
    }
    let clients: Result<Vec<TcpStream>> = (0..clients).map(|_| log_in(pooler.port)).collect();
    let _clients = clients.with_context(|| format!("connecting to {}", pooler.name))?;
    let status = fs::read_to_string(format!("/proc/{}/status", pooler.pid))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes: f64 = resident
        .context("no VmRSS")?
        .trim()
        .trim_end_matches(" kB")
        .parse()?;
    Ok(Some(kilobytes / 1024.0))
}

fn log_in(port: u16) -> Result<TcpStream> {
    const PROTOCOL_3: [u8; 4] = [0, 3, 0, 0];
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    let parameters = format!("user\0postgres\0database\0{DATABASE}\0\0");
    let length = (parameters.len() as u32 + 8).to_be_bytes();
    socket.write_all(&[&length[..], &PROTOCOL_3, parameters.as_bytes()].concat())?;
    loop {
        let mut header = [0; 5];
        socket.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let mut body = vec![0; (u32::from_be_bytes(length) as usize).saturating_sub(4)];
        socket.read_exact(&mut body)?;
        ensure!(
            kind != b'E',
            "{}",
            String::from_utf8_lossy(&body).replace('\0', " ")
        );
        if kind == b'Z' {
            return Ok(socket);
        }
    }
}

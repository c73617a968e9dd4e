//! A pooler's memory for idle clients.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::poolers::Pooler;
use crate::DATABASE;

/// The pooler's resident memory with so many clients that have logged in.
pub(super) fn idle_megabytes(pooler: &Pooler, clients: usize) -> Result<f64> {
    let clients: Result<Vec<TcpStream>> = (0..clients).map(|_| log_in(pooler.port)).collect();
    let _clients = clients.with_context(|| format!("connecting to {}", pooler.name))?;
    let status = fs::read_to_string(format!("/proc/{}/status", pooler.pid))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes: f64 = resident
        .context("no VmRSS")?
        .trim()
        .trim_end_matches(" kB")
        .parse()?;
    Ok(kilobytes / 1024.0)
}

pub(super) fn log_in(port: u16) -> Result<TcpStream> {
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

//! TCP ports for servers, reserved against other scenarios and against other runs on this machine.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use anyhow::{Result, bail};

/// A server's port, and the three default ports of its router and HTTP server, 1000 above it.
#[derive(Debug)]
pub(crate) struct PortBlock {
    pub(crate) port: u16,
    /// An abstract socket, named after the port. The kernel frees the name when this process ends.
    _reservation: UnixDatagram,
}

impl PortBlock {
    pub(crate) fn reserve() -> Result<Self> {
        for _ in 0..1000 {
            // Servers take every third port of the even thousands, so that blocks never overlap. All are below the
            // range of outgoing connections: a stopped server must find its port free again.
            let port = 16_000 + 2000 * fastrand::u16(..8) + 3 * fastrand::u16(..333);
            let name = SocketAddr::from_abstract_name(format!("pg_ha_test port {port}"))?;
            let is_free = |offset: u16| TcpListener::bind(("127.0.0.1", port + offset)).is_ok();
            if let Ok(reservation) = UnixDatagram::bind_addr(&name)
                && [0, 1000, 1001, 1002].into_iter().all(is_free)
            {
                return Ok(Self {
                    port,
                    _reservation: reservation,
                });
            }
        }
        bail!("no free port between 16000 and 32000 after 1000 tries")
    }
}

/// A port that stays reserved for the rest of the run.
pub(crate) fn free_port() -> Result<u16> {
    let block = PortBlock::reserve()?;
    let port = block.port;
    std::mem::forget(block);
    Ok(port)
}

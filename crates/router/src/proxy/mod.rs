//! The proxy for PostgreSQL clients. It rejects every client: routing is not available yet.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use pg_ha_router_api::login::LoginQuestion;
use pg_ha_router_api::statistics::{ClientRow, Statistics};

use crate::host::{Host, PortKind};

pub(crate) struct Proxy(Arc<Host>);

impl Proxy {
    pub(crate) fn start(host: Arc<Host>) -> io::Result<Proxy> {
        Ok(Proxy(host))
    }

    pub(crate) fn accept(&self, mut client: TcpStream, _address: SocketAddr, _port: PortKind) {
        let reject = move |_| {
            let fields = b"SFATAL\0C0A000\0Mrouting is not supported yet\0\0";
            let length = (fields.len() as u32 + 4).to_be_bytes();
            let _gone = client.write_all(&[b"E", &length[..], fields].concat());
        };
        self.0.ask(LoginQuestion {}, Box::new(reject));
    }

    pub(crate) fn changed(&self) {
        for member in &self.0.topology().members {
            if let Some(request) = member.drain {
                self.0.drained(member.id, request);
            }
        }
    }

    pub(crate) fn statistics(&self) -> Statistics {
        Statistics::default()
    }

    pub(crate) fn clients(&self) -> Vec<ClientRow> {
        Vec::new()
    }
}

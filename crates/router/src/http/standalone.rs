//! The HTTP server of a standalone router: its health, and its metrics.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use super::request::{Method, Request};
use super::response::Response;
use super::{Server, Transport, metrics};
use crate::host::{Host, lock};
use crate::proxy::{Members, Proxy};
use crate::{app, listeners};

/// Accepts clients from this socket until it is shut down.
pub(crate) fn serve(
    host: &Arc<Host>,
    proxy: &Arc<Proxy>,
    members: &Arc<Members>,
    listener: Arc<TcpListener>,
) -> io::Result<()> {
    listener.set_nonblocking(false)?;
    let (host, proxy, server) = (Arc::clone(host), Arc::clone(proxy), Server::default());
    let members = Arc::clone(members);
    *lock(&server.transport) = Transport::Plain;
    app::spawn("listener", move || {
        listeners::accept_all(&listener, |client| {
            let (host, proxy) = (Arc::clone(&host), Arc::clone(&proxy));
            let members = Arc::clone(&members);
            server.accept(client, move |request| {
                respond(&host, &proxy, &members, request).encode(request.method == Method::Get)
            });
        });
    })
}

fn respond(host: &Host, proxy: &Proxy, members: &Members, request: &Request) -> Response {
    let health = members.health();
    match request.path.as_str() {
        "/liveness" => Response::empty(200),
        "/readiness" | "/health" => {
            let (status, summary) = match () {
                () if host.is_stopping() => (503, "The router is stopping."),
                () if health.is_ready => (200, "The router is ready."),
                () => (503, "The router has found no primary."),
            };
            Response::text(
                status,
                &[&[summary.to_owned()], &health.problems[..]].concat().join("\n"),
            )
        }
        "/metrics" => Response::new(
            200,
            metrics::CONTENT_TYPE,
            metrics::render_standalone(&host.topology(), health.is_ready, &proxy.statistics()),
        ),
        _ => Response::text(
            404,
            "This router has /liveness, /readiness, /health and /metrics.",
        ),
    }
}

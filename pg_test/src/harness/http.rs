//! A client for a node's HTTP server.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("not JSON: {self:?}"))
    }
}

/// Sends these bytes, and reads until the server closes the connection.
pub(crate) fn send(port: u16, request: &[u8]) -> Result<Response> {
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(request)?;
    let mut text = String::new();
    socket.read_to_string(&mut text)?;
    let parse = || {
        let (head, body) = text.split_once("\r\n\r\n")?;
        Some(Response {
            status: head.split(' ').nth(1)?.parse().ok()?,
            body: body.to_owned(),
        })
    };
    parse().with_context(|| format!("not an HTTP response: {text:?}"))
}

pub(crate) fn get(node: &Node, target: &str) -> Result<Response> {
    send(
        node.http_port(),
        format!("GET {target} HTTP/1.1\r\nHost: node\r\n\r\n").as_bytes(),
    )
}

/// Waits for a response that `accepts` takes.
pub(crate) fn wait_for(node: &Node, target: &str, accepts: impl Fn(&Response) -> bool) -> Result<Response> {
    wait::until(
        &format!("{target} of {} is as expected", node.name),
        TIMEOUT,
        || {
            let response = get(node, target)?;
            Ok(if accepts(&response) {
                Probe::Ready(response)
            } else {
                Probe::NotYet(format!("{} {}", response.status, response.body))
            })
        },
    )
}

pub(crate) fn wait_status(node: &Node, target: &str, status: u16) -> Result<Response> {
    wait_for(node, target, |response| response.status == status)
}

//! The port of `pg_ha run`: it answers probes and peers over HTTP, with or without a server. Also the asking side.
//!
//! Members of different releases ask each other, so the fields of `/state` keep their names.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::member::Address;
use crate::setup::decision::{Answer, PeerState, Stage};
use crate::terminal::error::{Context, Result};

/// The limit for one request, including the lookup of the name.
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BYTES: usize = 8192;
/// As many as fit into a message, so that only its size limits it.
const MAX_HEADERS: usize = MAX_BYTES / "a:\r\n".len();
const MAX_CONNECTIONS: usize = 256;
/// How long an observation counts. A frozen server leaves its last one standing, and must not pass for ready.
const OBSERVATION_LIFETIME: Duration = Duration::from_secs(5);

const STAGE_NAMES: [(Stage, &str); 7] = [
    (Stage::Empty, "empty"),
    (Stage::Plain, "plain"),
    (Stage::Founding, "founding"),
    (Stage::Following, "following"),
    (Stage::Member, "member"),
    (Stage::Copy { has_moved: true }, "moved"),
    (Stage::Copy { has_moved: false }, "copied"),
];

/// This member's state, which several threads write and read.
#[derive(Clone)]
pub(super) struct SharedState(Arc<Mutex<(PeerState, Instant)>>);

impl SharedState {
    pub(super) fn new(report: PeerState) -> SharedState {
        SharedState(Arc::new(Mutex::new((report, Instant::now()))))
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut PeerState)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner).0);
    }

    /// Records what the server has just said about itself.
    pub(super) fn observe(&self, is_primary: bool, is_ready: bool) {
        let (report, observed) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (report.is_primary, report.is_ready, *observed) = (is_primary, is_ready, Instant::now());
    }

    pub(super) fn report(&self) -> PeerState {
        let (mut report, observed) = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let is_fresh = observed.elapsed() < OBSERVATION_LIFETIME;
        report.is_primary &= is_fresh;
        report.is_ready &= is_fresh && !report.is_stopping;
        report
    }
}

/// The host `*` means every address.
pub(super) fn bind(host: &str, port: u16) -> Result<TcpListener> {
    let listener = match host {
        // The first takes IPv4 too, and fails on a machine without IPv6.
        "*" => TcpListener::bind(("::", port)).or_else(|_| TcpListener::bind(("0.0.0.0", port))),
        host => TcpListener::bind((host, port)),
    };
    listener.context(|| format!("could not listen on port {port}"))
}

/// Answers on the member's own port from now on.
pub(super) fn serve(host: &str, port: u16, shared: &SharedState) -> Result<()> {
    let listener = bind(host, port)?;
    let (shared, open) = (shared.clone(), Arc::new(AtomicUsize::new(0)));
    thread::spawn(move || {
        for client in listener.incoming() {
            let Some(client) = client.ok().filter(|_| open.load(SeqCst) < MAX_CONNECTIONS) else {
                thread::sleep(Duration::from_millis(10));
                continue;
            };
            let (shared, counter) = (shared.clone(), Arc::clone(&open));
            open.fetch_add(1, SeqCst);
            let started = thread::Builder::new().spawn(move || {
                // A client that goes away needs no answer.
                let _ = answer(client, &shared);
                counter.fetch_sub(1, SeqCst);
            });
            if started.is_err() {
                open.fetch_sub(1, SeqCst);
            }
        }
    });
    Ok(())
}

/// The method and path of a request. What an invalid request lacks is empty.
struct RequestHead<'a> {
    method: &'a str,
    path: &'a str,
    /// More of it is to come.
    is_partial: bool,
}

fn parse_request(bytes: &[u8]) -> RequestHead<'_> {
    let mut headers = vec![httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut headers);
    let is_partial = head.parse(bytes).is_ok_and(|status| status.is_partial());
    let target = head.path.unwrap_or_default();
    RequestHead {
        method: head.method.unwrap_or_default(),
        path: target.split_once('?').map_or(target, |(path, _)| path),
        is_partial,
    }
}

fn response_body(bytes: &[u8]) -> Option<&str> {
    let mut headers = vec![httparse::EMPTY_HEADER; MAX_HEADERS];
    match httparse::Response::new(&mut headers).parse(bytes).ok()? {
        httparse::Status::Complete(length) => str::from_utf8(&bytes[length..]).ok(),
        httparse::Status::Partial => None,
    }
}

fn answer(mut client: TcpStream, shared: &SharedState) -> io::Result<()> {
    let request = read(&mut client, |bytes| !parse_request(bytes).is_partial)?;
    let RequestHead { method, path, .. } = parse_request(&request);
    let report = shared.report();
    let status = match path {
        _ if !["GET", "HEAD"].contains(&method) => "405 Method Not Allowed",
        "/readiness" if !report.is_ready => "503 Service Unavailable",
        "/readiness" | "/liveness" | "/state" => "200 OK",
        _ => "404 Not Found",
    };
    let body = format!("{}\n", encode(&report));
    let response = format!(
        "HTTP/1.0 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{}",
        body.len(),
        if method == "HEAD" { "" } else { &body }
    );
    client.write_all(response.as_bytes())
}

/// Reads until the message is complete or the other side closes.
fn read(socket: &mut TcpStream, is_complete: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let (deadline, mut bytes, mut buffer) = (Instant::now() + TIMEOUT, Vec::new(), [0; 1024]);
    while !is_complete(&bytes) {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() || bytes.len() > MAX_BYTES {
            return Err(io::ErrorKind::TimedOut.into());
        }
        socket.set_read_timeout(Some(left))?;
        match socket.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => bytes.extend_from_slice(&buffer[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

fn encode(report: &PeerState) -> Value {
    let stage = STAGE_NAMES.iter().find(|(stage, _)| *stage == report.stage);
    json!({
        "address": report.address.to_string(),
        "founder": report.founder.to_string(),
        "stage": stage.map(|(_, name)| name),
        "cluster": report.cluster,
        "remains": report.remains,
        "wal_end": report.wal_end,
        "detached": report.is_detached,
        "primary": report.is_primary,
        "ready": report.is_ready,
        "stopping": report.is_stopping,
    })
}

fn decode(text: &str) -> Option<PeerState> {
    let value: Value = serde_json::from_str(text).ok()?;
    let address = |key: &str| Address::parse(value.get(key)?.as_str()?, 5432).ok();
    let flag = |key: &str| value.get(key)?.as_bool();
    let stage = value.get("stage")?.as_str()?;
    Some(PeerState {
        address: address("address")?,
        founder: address("founder")?,
        stage: STAGE_NAMES.iter().find(|(_, name)| *name == stage)?.0,
        cluster: value.get("cluster")?.as_str().map(str::to_owned),
        // A peer that is too old lacks these three, and must still count as one that has the group.
        remains: value["remains"].as_str().map(str::to_owned),
        wal_end: serde_json::from_value(value["wal_end"].clone()).ok()?,
        is_detached: flag("detached").unwrap_or(false),
        is_primary: flag("primary")?,
        is_ready: flag("ready")?,
        is_stopping: flag("stopping")?,
    })
}

/// The report of the member at this address. The error continues a sentence that begins with the peer.
pub(super) fn fetch(host: &str, port: u16) -> std::result::Result<PeerState, String> {
    let addresses = (host, port).to_socket_addrs().map_err(|_| "does not resolve")?;
    let connect = |address| TcpStream::connect_timeout(&address, TIMEOUT / 2).ok();
    let silent = || format!("does not answer on port {port}");
    let mut socket = addresses.into_iter().find_map(connect).ok_or_else(silent)?;
    let sent = socket.write_all(b"GET /state HTTP/1.0\r\n\r\n");
    let response = sent.and_then(|()| read(&mut socket, |_| false));
    let response = response.map_err(|_| silent())?;
    let report = response_body(&response).and_then(decode);
    report.ok_or_else(|| format!("has another program on port {port}"))
}

/// Asks all peers at once.
pub(super) fn ask(peers: &[Address]) -> Vec<Answer> {
    let deadline = Instant::now() + TIMEOUT;
    let begin = |peer: &Address| {
        let (peer, (sender, receiver)) = (peer.clone(), mpsc::channel());
        // A lookup cannot be canceled, so nothing waits for the thread.
        let _ = thread::Builder::new().spawn(move || sender.send(fetch(&peer.host, peer.own_port())).is_ok());
        receiver
    };
    let pending: Vec<_> = peers.iter().map(begin).collect();
    let answers = peers.iter().zip(pending).map(|(peer, receiver)| {
        let answer = match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            // A cached name can lead to the container that has got its old address.
            Ok(Ok(report)) if report.address != *peer => Err(format!("leads to {}", report.address)),
            Ok(answer) => answer,
            Err(_) => Err(format!("does not resolve or answer on port {}", peer.own_port())),
        };
        (peer.clone(), answer)
    });
    answers.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::decision::tests::report;

    #[test]
    fn a_report_keeps_its_form_and_an_unknown_stage_is_not_empty() {
        let text = r#"{"address":"b:5432","cluster":"1","founder":"a:5432","primary":false,"ready":false,"stage":"member","stopping":false}"#;
        assert_eq!(decode(text), Some(report("b", Stage::Member)));
        assert_eq!(decode(&text.replace("member", "restoring")), None);
        for (stage, _) in STAGE_NAMES {
            let sent = PeerState {
                remains: Some("/volume/pgdata".to_owned()),
                wal_end: Some((2, u64::MAX)),
                is_detached: true,
                ..report("[::1]:6000", stage)
            };
            assert_eq!(decode(&encode(&sent).to_string()), Some(sent));
        }
    }

    #[test]
    fn a_request_is_read_to_the_end_of_its_head() {
        let request = b"HEAD /readiness?verbose HTTP/1.1\r\nHost: a\r\n\r\n";
        assert!((0..request.len()).all(|length| parse_request(&request[..length]).is_partial));
        let head = parse_request(request);
        assert_eq!(
            (head.method, head.path, head.is_partial),
            ("HEAD", "/readiness", false)
        );
        let tls = parse_request(b"\x16\x03\x01");
        assert_eq!((tls.method, tls.is_partial), ("", false));
    }

    #[test]
    fn only_an_http_response_has_a_body() {
        assert_eq!(
            response_body(b"HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\n{}\n"),
            Some("{}\n")
        );
        assert_eq!(response_body(b"HTTP/1.0 200 OK\r\n"), None);
        assert_eq!(response_body(b"SSH-2.0\r\n\r\n{}"), None);
    }

    #[test]
    fn a_stopping_member_is_not_ready() {
        let shared = SharedState::new(report("a", Stage::Member));
        shared.observe(true, true);
        assert!(shared.report().is_ready);
        shared.change(|report| report.is_stopping = true);
        assert!(shared.report().is_primary && !shared.report().is_ready);
    }
}

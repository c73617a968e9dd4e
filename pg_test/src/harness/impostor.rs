//! The impostor: a mock server that asks each visitor for its password, and notes who answers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use openssl::ssl::{SslAcceptor, SslFiletype, SslMethod};

use crate::faults::in_namespace;

const SSL_REQUEST: [u8; 4] = 80_877_103_u32.to_be_bytes();
const GSS_REQUEST: [u8; 4] = 80_877_104_u32.to_be_bytes();
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
enum Request {
    ClearText,
    Md5,
    ScramWithoutBinding,
}

/// How the impostor meets a visitor.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Manner {
    request: Request,
    offers_tls: bool,
}

pub(crate) fn manners() -> impl Iterator<Item = Manner> {
    let requests = [Request::ClearText, Request::Md5, Request::ScramWithoutBinding];
    requests
        .into_iter()
        .flat_map(|request| [true, false].map(|offers_tls| Manner { request, offers_tls }))
}

struct State {
    manner: Manner,
    /// The finished connections in this manner, by the visitor's address.
    visits: BTreeMap<String, usize>,
    answers: BTreeSet<String>,
}

pub(crate) struct Impostor {
    listener: TcpListener,
    state: Arc<Mutex<State>>,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Impostor {
    /// Listens on port 5432 of a namespace. The file has its certificate and key.
    pub(crate) fn start(namespace: &str, certificate: &Path) -> Result<Impostor> {
        let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls_server())?;
        tls.set_certificate_chain_file(certificate)?;
        tls.set_private_key_file(certificate, SslFiletype::PEM)?;
        let tls = tls.build();
        let listener = in_namespace(namespace, || Ok(TcpListener::bind("0.0.0.0:5432")?))?;
        let state = Arc::new(Mutex::new(State {
            manner: Manner {
                request: Request::ClearText,
                offers_tls: true,
            },
            visits: BTreeMap::new(),
            answers: BTreeSet::new(),
        }));
        let accepting = listener.try_clone()?;
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            while let Ok((stream, visitor)) = accepting.accept() {
                let tls = tls.clone();
                let state = Arc::clone(&shared);
                thread::spawn(move || receive(stream, &visitor.ip().to_string(), &tls, &state));
            }
        });
        Ok(Impostor { listener, state })
    }

    /// Also forgets the visits so far.
    pub(crate) fn behave(&self, manner: Manner) {
        let mut state = lock(&self.state);
        state.manner = manner;
        state.visits.clear();
    }

    pub(crate) fn visits(&self, address: &str) -> usize {
        lock(&self.state).visits.get(address).copied().unwrap_or(0)
    }

    /// A line for each visitor that has sent a password, or anything derived from one.
    pub(crate) fn answers(&self) -> Vec<String> {
        lock(&self.state).answers.iter().cloned().collect()
    }
}

impl Drop for Impostor {
    fn drop(&mut self) {
        // This ends the thread that accepts.
        _ = socket2::SockRef::from(&self.listener).shutdown(std::net::Shutdown::Both);
    }
}

fn receive(stream: TcpStream, visitor: &str, tls: &SslAcceptor, state: &Mutex<State>) {
    let manner = lock(state).manner;
    let login = negotiate(stream, manner, tls);
    let mut state = lock(state);
    if let Ok(login) = login {
        state.answers.insert(format!("{visitor} ({login}) to {manner:?}"));
    }
    *state.visits.entry(visitor.to_owned()).or_default() += 1;
}

/// Returns the visitor's login if it has answered. A visitor that leaves is an error.
fn negotiate(mut stream: TcpStream, manner: Manner, tls: &SslAcceptor) -> Result<String> {
    stream.set_read_timeout(Some(PATIENCE))?;
    loop {
        let packet = read_packet(&mut stream)?;
        if packet == SSL_REQUEST && manner.offers_tls {
            stream.write_all(b"S")?;
            let mut stream = tls.accept(stream)?;
            let startup = read_packet(&mut stream)?;
            return ask(&mut stream, &startup, manner.request);
        }
        if packet != SSL_REQUEST && packet != GSS_REQUEST {
            return ask(&mut stream, &packet, manner.request);
        }
        stream.write_all(b"N")?;
    }
}

fn read_packet(stream: &mut impl Read) -> Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    ensure!((8..10_000).contains(&length), "no startup packet");
    let mut packet = vec![0; length - 4];
    stream.read_exact(&mut packet)?;
    Ok(packet)
}

fn ask(stream: &mut (impl Read + Write), startup: &[u8], request: Request) -> Result<String> {
    let body: &[u8] = match request {
        Request::ClearText => b"\0\0\0\x03",
        Request::Md5 => b"\0\0\0\x05salt",
        Request::ScramWithoutBinding => b"\0\0\0\x0aSCRAM-SHA-256\0\0",
    };
    stream.write_all(&[b"R", &(body.len() as u32 + 4).to_be_bytes()[..], body].concat())?;
    let mut tag = [0];
    stream.read_exact(&mut tag)?;
    ensure!(tag == *b"p", "no answer");
    let text = String::from_utf8_lossy(&startup[4..]);
    let words: Vec<&str> = text.split('\0').collect();
    let named = words
        .as_chunks::<2>()
        .0
        .iter()
        .filter(|pair| ["user", "application_name", "replication"].contains(&pair[0]));
    Ok(named.map(|pair| pair.join("=")).collect::<Vec<_>>().join(" "))
}

//! Two relays that bring a client to a moment of one of its requests, and keep it there.
//!
//! ```text
//! driver -- front relay -- router -- back relay -- old primary
//! ```
//!
//! Each client has a role of its own, so both relays know it by the startup packet. Other connections pass unread.

use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::mem::MaybeUninit;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::Result;
use nix::libc::{MSG_DONTWAIT, MSG_PEEK};

use crate::harness::ports::free_port;

pub(super) const IN_DOUBT: &str = "08007";

/// A message's tag and length.
const HEADER: usize = 5;
/// How the codes of SSLRequest and GSSENCRequest begin. Both packets have 8 bytes.
const ENCRYPTION_REQUEST: [u8; 6] = [0, 0, 0, 8, 4, 210];
/// The text of a request that the router puts in front of the client's, if the backend is new to that client.
const DIRECTIVE: &[u8] = b"DISCARD SEQUENCES /*pg_ha directive*/";

/// Where a request stands when the primary is lost, or how its wait for a backend ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    /// The client sends it after the failover.
    Unsent,
    /// The router has sent it, and the server never gets it.
    Sent,
    /// It has run, and the standbys have its commit. The router lacks the last write of its answer.
    Executed,
    Canceled,
    TimedOut,
}

impl Moment {
    pub(super) const OF_LOSS: [Moment; 3] = [Moment::Unsent, Moment::Sent, Moment::Executed];
    pub(super) const OF_WAIT: [Moment; 2] = [Moment::Canceled, Moment::TimedOut];

    /// The SQLSTATE which says that nothing has committed.
    pub(super) fn sqlstate(self) -> &'static str {
        match self {
            Moment::Unsent | Moment::Sent | Moment::Executed => "40001",
            Moment::Canceled => "57014",
            Moment::TimedOut => "53300",
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Moment::Unsent => "unsent",
            Moment::Sent => "sent",
            Moment::Executed => "executed",
            Moment::Canceled => "canceled",
            Moment::TimedOut => "timeout",
        }
    }
}

/// The messages up to one after which a client may wait: Sync, Flush, Query, CopyDone or CopyFail.
#[derive(Debug, Clone, Default)]
pub(super) struct Request {
    pub(super) tags: String,
    /// The start of its last text.
    pub(super) text: String,
    pub(super) is_in_block: bool,
}

/// Where a driver never waits for an answer. What it sends next is of the same request, and reaches the router in one write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GoesOn {
    AfterBegin,
    AfterFlush,
}

#[derive(Default)]
struct State {
    requests: Vec<Request>,
    /// The front relay holds back the request with this number, counted from 1.
    hold: Option<usize>,
    /// What the back relay does with the next request.
    moment: Option<Moment>,
    /// How many of the router's own requests the server has yet to answer, in front of that one.
    directives: usize,
    /// The back relay has begun to discard bytes.
    is_cut: bool,
    /// The sockets to its backends.
    backends: Vec<TcpStream>,
    /// The SQLSTATE with which the router has ended a connection, or `closed`.
    disconnection: Option<String>,
    /// By the last ReadyForQuery.
    is_in_block: bool,
    cancel_key: Vec<u8>,
    /// Its request waits for a backend, and the router has sent nothing since.
    is_waiting: bool,
}

/// What the relays know about one client, and what they do with its bytes.
#[derive(Default)]
pub(super) struct Tap {
    state: Mutex<State>,
    released: Condvar,
    goes_on: Option<GoesOn>,
}

impl Tap {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.state().requests.clone()
    }

    pub(super) fn hold(&self, number: usize) {
        self.state().hold = Some(number);
    }

    pub(super) fn is_held(&self) -> bool {
        let state = self.state();
        state.hold == Some(state.requests.len())
    }

    /// Lets the held request go as far as this moment.
    pub(super) fn release(&self, moment: Moment) {
        let mut state = self.state();
        state.hold = None;
        state.moment = Some(moment);
        self.released.notify_all();
    }

    pub(super) fn is_cut(&self) -> bool {
        self.state().is_cut
    }

    /// Whether a backend has written something that the relay has yet to read.
    pub(super) fn has_unread_answer(&self) -> bool {
        self.state().backends.iter().any(|backend| {
            socket2::SockRef::from(backend)
                .recv_with_flags(&mut [MaybeUninit::uninit()], MSG_PEEK | MSG_DONTWAIT)
                .is_ok_and(|length| length > 0)
        })
    }

    pub(super) fn disconnection(&self) -> Option<String> {
        self.state().disconnection.clone()
    }

    pub(super) fn cancel_key(&self) -> Vec<u8> {
        self.state().cancel_key.clone()
    }

    pub(super) fn note_wait(&self) {
        self.state().is_waiting = true;
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.state().is_waiting
    }

    /// Records a message of the router.
    fn note(&self, message: &[u8]) {
        let mut state = self.state();
        state.is_waiting = false;
        match message[0] {
            b'K' => state.cancel_key = message[HEADER..].to_vec(),
            b'Z' => state.is_in_block = message[HEADER..] != *b"I",
            b'E' => {
                let code = strings(message).find_map(|field| field.strip_prefix(b"C"));
                let code = code.unwrap_or_default().escape_ascii().to_string();
                // The connection ends behind the ReadyForQuery of that error.
                if code == IN_DOUBT || strings(message).any(|field| field == b"VFATAL") {
                    state.disconnection.get_or_insert(code);
                }
            }
            _ => {}
        }
    }

    /// Records a request, and returns when it may go to the router.
    fn await_turn(&self, request: Request) {
        let mut state = self.state();
        let is_in_block = state.is_in_block;
        state.requests.push(Request {
            is_in_block,
            ..request
        });
        drop(
            self.released
                .wait_while(state, |state| state.hold == Some(state.requests.len())),
        );
    }

    /// Whether the server gets what the router has written.
    fn passes_request(&self, bytes: &[u8]) -> bool {
        let mut state = self.state();
        if state.moment == Some(Moment::Executed) {
            state.directives += bytes
                .windows(DIRECTIVE.len())
                .filter(|text| *text == DIRECTIVE)
                .count();
        }
        let is_discarded = state.moment == Some(Moment::Sent);
        state.is_cut |= is_discarded;
        !is_discarded
    }

    /// Whether the router gets a write of the server, which has messages with these tags.
    fn passes_answer(&self, tags: &[u8]) -> bool {
        let mut state = self.state();
        if state.moment != Some(Moment::Executed) {
            return true;
        }
        if state.directives > 0 {
            state.directives -= usize::from(tags.contains(&b'Z'));
            return !state.is_cut;
        }
        // An answer ends with ReadyForQuery, CopyInResponse or an error, except for that to a Flush.
        let is_flushed = state
            .requests
            .last()
            .is_some_and(|request| request.tags.ends_with('H'));
        state.is_cut |= is_flushed || tags.iter().any(|tag| b"ZGE".contains(tag));
        !state.is_cut
    }
}

/// The taps of all clients, by their roles.
#[derive(Clone, Default)]
pub(super) struct Taps(Arc<Mutex<HashMap<String, Arc<Tap>>>>);

impl Taps {
    pub(super) fn add(&self, role: &str, goes_on: Option<GoesOn>) -> Arc<Tap> {
        let tap = Arc::new(Tap {
            goes_on,
            ..Tap::default()
        });
        let mut taps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        taps.insert(role.to_owned(), Arc::clone(&tap));
        tap
    }

    fn of(&self, startup: &[u8]) -> Option<Arc<Tap>> {
        let text = String::from_utf8_lossy(startup.get(8..)?);
        let words: Vec<&str> = text.split('\0').collect();
        let parameters: HashMap<&str, &str> = words
            .as_chunks()
            .0
            .iter()
            .map(|[name, value]| (*name, *value))
            .collect();
        // With this value, `pg_ha router` checks a login or watches the server.
        if parameters.get("ha.router_backend") == Some(&"4") {
            return None;
        }
        let taps = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        taps.get(*parameters.get("user")?).cloned()
    }
}

/// The two sockets of a relayed connection.
struct Pair {
    client: TcpStream,
    server: TcpStream,
}

/// Copies one direction of a connection until that ends. The flag is for what the other direction must know.
type Direction = fn(&Pair, &Tap, &AtomicBool) -> io::Result<()>;

/// Accepts connections on loopback until it is dropped.
pub(super) struct Relay {
    pub(super) port: u16,
    is_closed: Arc<AtomicBool>,
}

impl Relay {
    /// Between the drivers and a router.
    pub(super) fn front(router_port: u16, taps: &Taps) -> Result<Relay> {
        Relay::listen(router_port, taps, [hold_requests, watch_for_disconnection])
    }

    /// Between a router and a server.
    pub(super) fn back(server_port: u16, taps: &Taps) -> Result<Relay> {
        Relay::listen(server_port, taps, [cut_requests, cut_answers])
    }

    fn listen(target: u16, taps: &Taps, directions: [Direction; 2]) -> Result<Relay> {
        let port = free_port()?;
        let listener = TcpListener::bind(("127.0.0.1", port))?;
        let is_closed = Arc::new(AtomicBool::new(false));
        let relay = Relay {
            port,
            is_closed: Arc::clone(&is_closed),
        };
        let taps = taps.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if is_closed.load(Ordering::SeqCst) {
                    return;
                }
                let taps = taps.clone();
                thread::spawn(move || serve(client, target, &taps, directions));
            }
        });
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        let _wakes_the_acceptor = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn serve(mut client: TcpStream, target: u16, taps: &Taps, directions: [Direction; 2]) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", target))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut startup = read_packet(&mut client, 4)?;
    while startup.starts_with(&ENCRYPTION_REQUEST) {
        client.write_all(b"N")?;
        startup = read_packet(&mut client, 4)?;
    }
    server.write_all(&startup)?;
    let tap = taps.of(&startup);
    let pair = Pair { client, server };
    let flag = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ended = match &tap {
                Some(tap) => directions[0](&pair, tap, &flag),
                None => io::copy(&mut &pair.client, &mut &pair.server).map(drop),
            };
            pair.server.shutdown(Shutdown::Write)
        });
        let _ended = match &tap {
            Some(tap) => directions[1](&pair, tap, &flag),
            None => io::copy(&mut &pair.server, &mut &pair.client).map(drop),
        };
        pair.client.shutdown(Shutdown::Both)
    })
}

/// Reads a message or a startup packet, whose header ends with its length.
fn read_packet(input: &mut impl Read, header: usize) -> io::Result<Vec<u8>> {
    let mut packet = vec![0; header];
    input.read_exact(&mut packet)?;
    let length = packet.last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    packet.resize(header + (length as usize).saturating_sub(4), 0);
    input.read_exact(&mut packet[header..])?;
    Ok(packet)
}

/// The zero-terminated strings of a message.
fn strings(message: &[u8]) -> impl Iterator<Item = &[u8]> {
    message[HEADER..].split(|byte| *byte == 0)
}

/// Sends each request of a driver in one write, when its turn has come.
fn hold_requests(pair: &Pair, tap: &Tap, has_left: &AtomicBool) -> io::Result<()> {
    let mut input = BufReader::new(&pair.client);
    let mut request = Request::default();
    let mut bytes = Vec::new();
    loop {
        let message =
            read_packet(&mut input, HEADER).inspect_err(|_| has_left.store(true, Ordering::SeqCst))?;
        let tag = message[0];
        bytes.extend_from_slice(&message);
        request.tags.push(char::from(tag));
        let text = match tag {
            b'Q' => strings(&message).next(),
            b'P' => strings(&message).nth(1),
            _ => None,
        };
        if let Some(text) = text {
            request.text = text[..text.len().min(50)].escape_ascii().to_string();
        }
        match tag {
            b'X' => has_left.store(true, Ordering::SeqCst),
            b'p' => {}
            // Whether psycopg sends a Flush behind a Sync depends on how soon the answer comes.
            b'H' if request.tags == "H" => {}
            b'Q' if tap.goes_on == Some(GoesOn::AfterBegin) && request.text == "BEGIN" => continue,
            b'H' if tap.goes_on == Some(GoesOn::AfterFlush) => continue,
            b'S' | b'H' | b'Q' | b'c' | b'f' => tap.await_turn(request),
            _ => continue,
        }
        request = Request::default();
        (&pair.server).write_all(&std::mem::take(&mut bytes))?;
    }
}

/// Passes on the router's messages, and notes whether the router ends the connection.
fn watch_for_disconnection(pair: &Pair, tap: &Tap, has_left: &AtomicBool) -> io::Result<()> {
    let mut input = BufReader::new(&pair.server);
    let mut bytes = Vec::new();
    while let Ok(message) = read_packet(&mut input, HEADER) {
        tap.note(&message);
        bytes.extend_from_slice(&message);
        if input.buffer().is_empty() {
            (&pair.client).write_all(&std::mem::take(&mut bytes))?;
        }
    }
    if !has_left.load(Ordering::SeqCst) {
        tap.state().disconnection.get_or_insert("closed".to_owned());
    }
    Ok(())
}

fn cut_requests(pair: &Pair, tap: &Tap, has_logged_in: &AtomicBool) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    while let length @ 1.. = (&pair.client).read(&mut buffer)? {
        if !has_logged_in.load(Ordering::SeqCst) || tap.passes_request(&buffer[..length]) {
            (&pair.server).write_all(&buffer[..length])?;
        }
    }
    Ok(())
}

/// Takes the messages that have arrived together for one write of the server. ReadyForQuery always ends one.
fn cut_answers(pair: &Pair, tap: &Tap, has_logged_in: &AtomicBool) -> io::Result<()> {
    tap.state().backends.push(pair.server.try_clone()?);
    let mut input = BufReader::new(&pair.server);
    loop {
        let mut bytes = Vec::new();
        let mut tags = Vec::new();
        while tags
            .last()
            .is_none_or(|tag| *tag != b'Z' && !input.buffer().is_empty())
        {
            let message = read_packet(&mut input, HEADER)?;
            tags.push(message[0]);
            bytes.extend_from_slice(&message);
        }
        let is_login = !has_logged_in.fetch_or(tags.contains(&b'Z'), Ordering::SeqCst);
        if is_login || tap.passes_answer(&tags) {
            (&pair.client).write_all(&bytes)?;
        }
    }
}

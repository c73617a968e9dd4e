//! A TCP proxy in front of a server, which shows how connections begin, and lets them die unnoticed.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use anyhow::Result;

#[derive(Default)]
struct State {
    /// What each client has sent, in the order of their arrival.
    sent: Mutex<Vec<Vec<u8>>>,
    /// So many of the first connections end when their clients next send something.
    doomed: AtomicUsize,
}

impl State {
    fn sent(&self) -> std::sync::MutexGuard<'_, Vec<Vec<u8>>> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Front {
    pub(super) port: u16,
    listener: TcpListener,
    state: Arc<State>,
}

impl Front {
    pub(super) fn start(server_port: u16) -> Result<Front> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let state = Arc::<State>::default();
        let accepting = listener.try_clone()?;
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            for (number, client) in accepting.incoming().map_while(io::Result::ok).enumerate() {
                shared.sent().push(Vec::new());
                let state = Arc::clone(&shared);
                thread::spawn(move || relay(client, number, server_port, &state));
            }
        });
        Ok(Front {
            port: listener.local_addr()?.port(),
            listener,
            state,
        })
    }

    pub(super) fn sent(&self) -> Vec<Vec<u8>> {
        self.state.sent().clone()
    }

    /// The present connections end at their next request, as those of a server do whose host has been reset.
    pub(super) fn doom_connections(&self) {
        self.state.doomed.store(self.state.sent().len(), SeqCst);
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        // This ends the thread that accepts.
        _ = socket2::SockRef::from(&self.listener).shutdown(Shutdown::Both);
    }
}

fn relay(mut client: TcpStream, number: usize, server_port: u16, state: &State) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", server_port))?;
    let mut from_server = server.try_clone()?;
    let mut to_client = client.try_clone()?;
    thread::spawn(move || {
        _ = io::copy(&mut from_server, &mut to_client);
        to_client.shutdown(Shutdown::Both)
    });
    let mut buffer = [0; 8192];
    while let Ok(length @ 1..) = client.read(&mut buffer)
        && number >= state.doomed.load(SeqCst)
    {
        state.sent()[number].extend_from_slice(&buffer[..length]);
        server.write_all(&buffer[..length])?;
    }
    server.shutdown(Shutdown::Write)
}

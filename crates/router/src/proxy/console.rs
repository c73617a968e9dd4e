//! A client of the console. Each command runs on a thread of its own, because it waits for the event loops.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::login::ConsoleAccess;
use pg_ha_routing::console::{self, ConsoleCommand, MAX_COMMAND};
use pg_ha_routing::login;
use pg_ha_routing::pool::SubpoolKey;
use pg_ha_routing::wire::{self, HEADER, SqlError};

use super::admission::Admission;
use super::connection::{Connection, Received};
use super::context::{Cause, Context};
use super::mail::{ClientEvent, Eviction, Mail};
use super::peer::{Address, lossy};
use super::pool::PoolState;
use super::shared::Shared;
use super::statistics;
use crate::host::lock;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a command waits for the verdict on its client. The console must work while the server hangs.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Console {
    pub(super) address: Address,
    connection: Connection,
    access: ConsoleAccess,
    admission: Arc<Admission>,
    is_busy: bool,
}

impl Console {
    /// Serves a client that has authenticated. `out` is the rest of that exchange, not yet sent.
    pub(super) fn start(
        connection: Connection,
        address: Address,
        access: ConsoleAccess,
        admission: Admission,
        mut out: Vec<u8>,
        context: &mut Context,
    ) -> Option<Box<Console>> {
        for (name, value) in console::parameters(&context.config) {
            wire::put_parameter(&mut out, &name, &value);
        }
        // No client has this key, so a command cannot be cancelled.
        wire::put(&mut out, b'K', &[&[0; 8]]);
        wire::put_ready(&mut out, b'I');
        Box::new(Console {
            address,
            connection,
            access,
            admission: Arc::new(admission),
            is_busy: true,
        })
        .serve(Cause::Event(ClientEvent::Output(out)), context)
    }

    pub(super) fn serve(mut self: Box<Self>, cause: Cause, context: &mut Context) -> Option<Box<Console>> {
        let mut out = Vec::new();
        match cause {
            Cause::Socket(_, has_hung_up) => self.connection.wake(has_hung_up),
            Cause::Event(ClientEvent::Output(output)) => (out, self.is_busy) = (output, false),
            Cause::Event(ClientEvent::Evict) => {
                login::lapsed().put_fatal(&mut out);
                _ = self.connection.send(&out);
                return None;
            }
            _ => {}
        }
        if !self.connection.flush() || self.connection.send(&out).is_err() {
            return None;
        }
        match self.read_command(context) {
            Ok(true) if self.connection.update_interest(context.registry()).is_ok() => Some(self),
            Ok(_) => None,
            Err(error) => {
                out.clear();
                error.put_fatal(&mut out);
                _ = self.connection.send(&out);
                None
            }
        }
    }

    /// Starts the next command. Returns whether the client is still there.
    fn read_command(&mut self, context: &mut Context) -> Result<bool, SqlError> {
        while !self.is_busy && !self.connection.is_stalled() {
            match wire::message(&self.connection.input, MAX_COMMAND)? {
                Some((b'Q', body)) => {
                    let command = ConsoleCommand::parse(body.strip_suffix(b"\0").unwrap_or(body));
                    self.connection.consume(HEADER + body.len());
                    self.is_busy = true;
                    let (address, access) = (self.address, self.access);
                    let admission = Arc::clone(&self.admission);
                    let authority = Arc::clone(&context.authority);
                    context.shared.spawn(move |shared| {
                        // It has no backend, so pg_terminate_backend() cannot end it.
                        let verdict = authority.decide(&admission, VERDICT_TIMEOUT);
                        if verdict
                            .as_ref()
                            .is_some_and(|verdict| admission.grounds.has_lapsed(verdict))
                        {
                            return shared.send(address, ClientEvent::Evict);
                        }
                        let access = verdict.and_then(|verdict| verdict.console).unwrap_or(access);
                        let mut out = Vec::new();
                        if let Err(error) = command.and_then(|command| run(shared, command, access, &mut out))
                        {
                            error.put(&mut out);
                        }
                        wire::put_ready(&mut out, b'I');
                        shared.send(address, ClientEvent::Output(out));
                    });
                }
                Some((b'X', _)) => return Ok(false),
                Some(_) => return Err(SqlError::new("0A000", "the console takes only simple queries")),
                None => match self.connection.fill(&mut context.buffer) {
                    Received::Bytes(_) => {}
                    Received::Nothing => break,
                    Received::Closed => return Ok(false),
                },
            }
        }
        Ok(true)
    }
}

fn run(
    shared: &Shared,
    command: ConsoleCommand,
    access: ConsoleAccess,
    out: &mut Vec<u8>,
) -> Result<(), SqlError> {
    if command.needs_admin() && access != ConsoleAccess::Admin {
        return Err(SqlError::new(
            "42501",
            "must be superuser to pause, resume, reconnect or kill",
        ));
    }
    let log = |verb: &str, database: &Option<Vec<u8>>| {
        let subject = database.as_deref().map_or("all databases".to_owned(), |name| {
            format!("database {:?}", lossy(name))
        });
        shared.host.log(format!("console: {verb} {subject}"));
    };
    let tag: &[u8] = match command {
        ConsoleCommand::Empty => {
            wire::put(out, b'I', &[]);
            return Ok(());
        }
        ConsoleCommand::Show(subject) => {
            console::show(subject, &statistics::snapshot(shared), &shared.host.config(), out);
            return Ok(());
        }
        ConsoleCommand::DriverSetting => b"SET",
        ConsoleCommand::Pause(database) => {
            log("pausing", &database);
            pause(shared, &database)?;
            b"PAUSE"
        }
        ConsoleCommand::Resume(database) => {
            let was_paused = shared.with_state(|state| {
                let paused = &mut state.pools.paused;
                let was_paused = if database.is_some() {
                    paused.remove(&database)
                } else {
                    !std::mem::take(paused).is_empty()
                };
                state.pools.maintain(shared.now());
                was_paused
            });
            if !was_paused {
                return Err(SqlError::new("55000", "nothing is paused under that name")
                    .hint("RESUME without a database ends every pause."));
            }
            log("resuming", &database);
            shared.broadcast(|| Mail::Changed(true));
            b"RESUME"
        }
        ConsoleCommand::Reconnect(database) => {
            log("reconnecting", &database);
            shared.with_state(|state| {
                state.pools.reconnect(database.as_deref(), shared.now());
                state.data.values().for_each(|pool| lock(&pool.greetings).clear());
            });
            b"RECONNECT"
        }
        ConsoleCommand::Kill(database) => {
            log("killing", &database);
            shared.with_state(|state| {
                state.pools.paused.insert(database.clone());
                state.pools.reconnect(database.as_deref(), shared.now());
            });
            evict(shared, &Eviction::Database(database));
            b"KILL"
        }
        ConsoleCommand::KillClient(id) => {
            let clients = statistics::snapshot(shared).clients;
            if !clients.iter().any(|client| client.id == id) {
                return Err(SqlError::new("42704", format!("client {id} does not exist"))
                    .hint("SHOW CLIENTS has the ids."));
            }
            shared.host.log(format!("console: killing client {id}"));
            evict(shared, &Eviction::Client(id));
            b"KILL_CLIENT"
        }
    };
    wire::put(out, b'C', &[tag, b"\0"]);
    Ok(())
}

/// Returns when the clients are disconnected.
fn evict(shared: &Shared, eviction: &Eviction) {
    shared.broadcast(|| Mail::Evict(eviction.clone()));
    // Each event loop reads its mail in order.
    statistics::statistics(shared);
}

/// Returns when no transaction is open.
fn pause(shared: &Shared, database: &Option<Vec<u8>>) -> Result<(), SqlError> {
    shared.with_state(|state| {
        state.pools.paused.insert(database.clone());
        state.pools.maintain(shared.now());
    });
    let is_drained = |state: &mut PoolState| {
        let includes = |subpool: SubpoolKey| {
            database.is_none()
                || state.data.get(&subpool.pool).map(|pool| &pool.database) == database.as_ref()
        };
        state
            .pools
            .paused
            .contains(database)
            .then(|| state.pools.is_drained(includes))
    };
    while !shared
        .with_state(is_drained)
        .ok_or_else(|| SqlError::new("57014", "the pause was ended by RESUME"))?
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

//! A password in clear text, and what servers have said about it since its last login.
//!
//! A directory locks an account after a few wrong passwords. So the router sends a role's password to one server at a time,
//! whichever pool needs it, and only a client's login tries a rejected one again.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::Duration;

use pg_ha_routing::authentication::{Credentials, PasswordCheck};
use pg_ha_routing::startup;
use pg_ha_routing::wire::SqlError;

use super::directory::{self, Way};
use super::shared::{Address, ClientEvent, Shared};
use crate::host::lock;

/// How long an attempt waits for the outcome of another, whose server may hang.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often, and after what pause, a check is tried on a server that takes no connection.
const CHECK_ATTEMPTS: usize = 50;
const CHECK_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The passwords that clients or pools still hold.
#[derive(Default)]
pub(super) struct ClearPasswords(Mutex<Vec<Weak<ClearPassword>>>);

impl ClearPasswords {
    /// Takes note of a successful login. None if its client has sent no password in clear text.
    pub(super) fn accept(&self, user: &[u8], credentials: &Credentials) -> Option<Arc<ClearPassword>> {
        if !credentials.has_password() {
            return None;
        }
        let mut all = lock(&self.0);
        all.retain(|known| known.strong_count() > 0);
        let mut alive = all.iter().filter_map(Weak::upgrade);
        if let Some(known) =
            alive.find(|known| known.user == user && known.credentials.shares_password(credentials))
        {
            lock(&known.state).rejections.clear();
            return Some(known);
        }
        let new = Arc::new(ClearPassword {
            user: user.to_vec(),
            credentials: credentials.clone(),
            state: Mutex::default(),
            turn_ended: Condvar::new(),
        });
        all.push(Arc::downgrade(&new));
        Some(new)
    }
}

pub(super) struct ClearPassword {
    user: Vec<u8>,
    credentials: Credentials,
    state: Mutex<State>,
    turn_ended: Condvar,
}

#[derive(Default)]
struct State {
    /// The attempts that await their answers.
    attempts: usize,
    /// By the name of the server; None stands for all servers.
    rejections: BTreeMap<Option<String>, SqlError>,
    /// The clients that wait for a check, with their databases.
    waiting: Vec<(Address, Way, Vec<u8>)>,
    is_checking: bool,
}

/// The right to send the password to a server. It lasts until that has answered.
pub(super) struct Turn<'a>(&'a ClearPassword);

impl Turn<'_> {
    /// Takes the server's error. Its rejection holds for the named server alone, or else for all.
    pub(super) fn fail(self, server: Option<&str>, error: SqlError) -> SqlError {
        // A stored password fails with another code. Whether the directory is down, the server does not say.
        if error.code != "28000" {
            return error;
        }
        let error =
            error.hint("The router does not send this password again until a client has logged in with it.");
        let rejections = &mut lock(&self.0.state).rejections;
        rejections.insert(server.map(str::to_owned), error.clone());
        error
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).attempts -= 1;
        self.0.turn_ended.notify_all();
    }
}

impl ClearPassword {
    /// Waits for the outcome of other attempts. Fails if the password was rejected there, or for all servers.
    pub(super) fn take_turn(&self, server: Option<&str>) -> Result<Turn<'_>, SqlError> {
        let (mut state, _) = self
            .turn_ended
            .wait_timeout_while(lock(&self.state), TURN_TIMEOUT, |state| state.attempts > 0)
            .unwrap_or_else(PoisonError::into_inner);
        let applies = |name: &Option<String>| name.is_none() || name.as_deref() == server;
        if let Some((_, error)) = state.rejections.iter().find(|(name, _)| applies(name)) {
            return Err(error.clone());
        }
        state.attempts += 1;
        Ok(Turn(self))
    }

    /// Asks the directory whether the password still holds. The client gets the result of a check that begins after this call.
    pub(super) fn recheck(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        way: Way,
        database: &[u8],
        client: Address,
    ) {
        let mut state = lock(&self.state);
        state.waiting.push((client, way, database.to_vec()));
        if !std::mem::replace(&mut state.is_checking, true) {
            let password = Arc::clone(self);
            shared.spawn(move |shared| while password.check_next(shared) {});
        }
    }

    /// Checks for the waiting clients of one database. False means that none was left.
    fn check_next(&self, shared: &Shared) -> bool {
        let mut state = lock(&self.state);
        let Some((_, way, database)) = state.waiting.first().cloned() else {
            state.is_checking = false;
            return false;
        };
        let served = state.waiting.extract_if(.., |(_, _, other)| *other == database);
        let clients: Vec<Address> = served.map(|(client, ..)| client).collect();
        drop(state);
        let check = || {
            let hello = startup::startup_message(&[("user", &self.user), ("database", &database)]);
            let (port, password) = (
                shared.host.config().server_port,
                PasswordCheck::new(&self.credentials),
            );
            let turn = self.take_turn(None)?;
            directory::check(way, port, hello, password).map_err(|error| turn.fail(None, error))
        };
        let mut result = check();
        for _ in 1..CHECK_ATTEMPTS {
            if !result
                .as_ref()
                .is_err_and(|error| ["53300", "57P03"].contains(&&*error.code))
            {
                break;
            }
            std::thread::sleep(CHECK_AGAIN_AFTER);
            result = check();
        }
        for client in clients {
            shared.send(client, ClientEvent::Checked(result.clone()));
        }
        true
    }
}

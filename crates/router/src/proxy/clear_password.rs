//! A password in clear text, and what servers have said about it since its last login.
//!
//! A directory locks an account after a few wrong passwords. So the router sends a role's password to one server at a time,
//! whichever pool needs it, and only a client's login tries a rejected one again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::Duration;

use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::wire::SqlError;

use super::peer::Address;
use crate::host::lock;

/// How long an attempt waits for the outcome of another, whose server may hang.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection to which `pg_hba.conf` applies the same method and options as to the client.
#[derive(Clone, Copy)]
pub(super) struct Way {
    pub(super) address: IpAddr,
    pub(super) uses_tls: bool,
}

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
    pub(super) user: Vec<u8>,
    pub(super) credentials: Credentials,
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

    /// Queues a client for the next check. Returns whether the caller must start a thread for the checks.
    pub(super) fn queue(&self, client: Address, way: Way, database: &[u8]) -> bool {
        let mut state = lock(&self.state);
        state.waiting.push((client, way, database.to_vec()));
        !std::mem::replace(&mut state.is_checking, true)
    }

    /// The waiting clients of one database. After None, the thread for the checks must end.
    pub(super) fn next_waiting(&self) -> Option<(Way, Vec<u8>, Vec<Address>)> {
        let mut state = lock(&self.state);
        state.is_checking = !state.waiting.is_empty();
        let (_, way, database) = state.waiting.first().cloned()?;
        let served = state.waiting.extract_if(.., |(_, _, other)| *other == database);
        let clients = served.map(|(client, ..)| client).collect();
        Some((way, database, clients))
    }
}

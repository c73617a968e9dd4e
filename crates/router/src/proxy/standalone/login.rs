//! Logins through a standalone router. The client gives its password in clear, and the router logs in to the primary with it.
//! So that server's `pg_hba.conf` decides, for the router's address, and no pool is touched before it has.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use pg_ha_router_api::login::{LoginVerdict, Secret};
use pg_ha_router_api::standalone::LoginFacts;
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::discovery::Endpoint;
use pg_ha_routing::login::standalone::{console_access, is_about_login, is_transient, not_now, verdict};
use pg_ha_routing::startup::Startup;
use pg_ha_routing::wire::{ConnectionLimit, SqlError};

use super::check_connection::{self, CheckConnection};
use super::identity::{Identity, Status, Waiter};
use super::state::Standalone;
use super::watch;
use crate::host::lock;
use crate::proxy::authority::Verification;
use crate::proxy::mail::ClientEvent;
use crate::proxy::peer::{Address, Ticket};
use crate::proxy::pool::PoolData;

/// Each check takes one of the server's connections, for a client that is not authenticated yet.
const MAX_CHECKS: usize = 8;

/// The outcome of a check.
enum Checked {
    Admitted(Box<LoginVerdict>),
    /// A member has accepted the password for the first time, and has sent the facts of the login.
    Again,
    Failed(SqlError),
}

impl Identity {
    /// The free backends of this router may be what fills the server, or the limit of the role or database.
    fn free_connection(&self, standalone: &Standalone, error: &SqlError) -> bool {
        let idle = standalone.shared.with_state(|state| {
            let counts = |pool: &PoolData| match error.exceeded_limit {
                None => true,
                Some(ConnectionLimit::Role) => pool.user == self.user,
                Some(ConnectionLimit::Database) => pool.database == self.database,
            };
            state.pools.remove_idle(|backend| {
                !backend.link.is_standby() && state.data.get(&backend.pool).is_some_and(|pool| counts(pool))
            })
        });
        idle.map(|mut backend| {
            backend
                .detach(standalone.shared.registries())
                .map(|()| backend.close())
        })
        .is_some()
    }

    fn check(
        &self,
        standalone: &Standalone,
        endpoint: &Endpoint,
        is_login: bool,
    ) -> Result<Checked, SqlError> {
        let is_primary = || {
            let state = lock(&standalone.state);
            state
                .discovery
                .primary(&self.database)
                .and_then(Endpoint::of)
                .as_ref()
                == Some(endpoint)
        };
        if let Some(rejection) = lock(&self.status).rejection.clone().filter(|_| !is_login) {
            return Err(rejection);
        }
        if !is_primary() && !watch::probe(standalone, endpoint) {
            return Err(not_now("no server answers"));
        }
        let opened = match check_connection::open(self, standalone, endpoint, is_login) {
            Err(error) if error.code == "53300" && self.free_connection(standalone, &error) => {
                check_connection::open(self, standalone, endpoint, is_login)
            }
            other => other,
        };
        let CheckConnection {
            backend,
            report,
            is_console,
        } = opened.map_err(|error| self.on_error(standalone, endpoint, error))?;
        let pool_limit = backend.link.pool_limit;
        backend.close();

        let is_first = {
            let mut status = lock(&self.status);
            let password = standalone
                .shared
                .passwords
                .accept(&self.user, &status.credentials);
            status.rejection = None;
            std::mem::replace(&mut status.password, password).is_none()
        };
        let mut state = lock(&standalone.state);
        if is_first && !state.is_settled() {
            standalone.wake(&mut state);
        }
        let epoch = state.discovery.topology().serving(&self.database).epoch;
        drop(state);
        let own = report.view.map(|view| view.topology).unwrap_or_default();
        let is_current = own.primary == Some(own.local) && own.epoch == epoch && !report.state.has_moved;
        let Some(facts) = report.state.login.filter(|_| is_current && is_primary()) else {
            return if is_first {
                Ok(Checked::Again)
            } else {
                Err(not_now("the server is not the primary"))
            };
        };
        let console = is_console.then(|| console_access(facts)).transpose()?;
        Ok(Checked::Admitted(Box::new(LoginVerdict {
            // It tells the pool whether this is another password.
            secret: Secret(self.created_at.to_string()),
            pool_limit,
            ..verdict(facts, console)
        })))
    }

    /// Turns a server's error into the client's.
    fn on_error(&self, standalone: &Standalone, endpoint: &Endpoint, mut error: SqlError) -> SqlError {
        let state = lock(&standalone.state);
        let is_primary = state
            .discovery
            .primary(&self.database)
            .and_then(Endpoint::of)
            .as_ref()
            == Some(endpoint);
        if !is_primary && state.discovery.is_unfit(endpoint) {
            // The other addresses may do.
            return not_now(&error.message);
        }
        drop(state);
        if error.detail.is_empty() && !is_primary {
            error.detail =
                format!("That is the answer of {endpoint}. The router does not know the primary yet.");
        }
        if is_about_login(&error) && is_primary {
            let mut status = lock(&self.status);
            (status.password, status.rejection) = (None, Some(error.clone()));
        }
        error
    }

    /// Has it checked for a client. Equal logins that arrive during a check share the next one. False means that too many
    /// checks are under way.
    fn enqueue(self: &Arc<Self>, standalone: &Standalone, endpoint: &Endpoint, waiter: Waiter) -> bool {
        let (mut state, mut status) = (lock(&standalone.state), lock(&self.status));
        if let Some(waiters) = status.checks.get_mut(endpoint) {
            waiters.push(waiter);
            return true;
        }
        let count = state.checks.entry(endpoint.clone()).or_default();
        if *count >= MAX_CHECKS && matches!(waiter, Waiter::Login(_)) {
            return false;
        }
        *count += 1;
        status.checks.insert(endpoint.clone(), vec![waiter]);
        let (identity, endpoint) = (Arc::clone(self), endpoint.clone());
        standalone.spawn(move |standalone| while identity.check_next(standalone, &endpoint) {});
        true
    }

    /// False means that no client was left.
    fn check_next(&self, standalone: &Standalone, endpoint: &Endpoint) -> bool {
        let waiters = {
            let (mut state, mut status) = (lock(&standalone.state), lock(&self.status));
            let waiters = status
                .checks
                .get_mut(endpoint)
                .map(std::mem::take)
                .unwrap_or_default();
            if waiters.is_empty() {
                status.checks.remove(endpoint);
                state
                    .checks
                    .entry(endpoint.clone())
                    .and_modify(|count| *count -= 1);
                return false;
            }
            waiters
        };
        let is_login = waiters.iter().any(|waiter| matches!(waiter, Waiter::Login(_)));
        let checked = self
            .check(standalone, endpoint, is_login)
            .unwrap_or_else(Checked::Failed);
        for waiter in waiters {
            let (Waiter::Login(client) | Waiter::Recheck(client, _)) = waiter;
            let event = match (&checked, waiter) {
                (Checked::Admitted(verdict), Waiter::Login(_)) => ClientEvent::Verdict(verdict.clone()),
                (Checked::Admitted(verdict), Waiter::Recheck(_, role_id)) if verdict.role_id != role_id => {
                    ClientEvent::Checked(Err(SqlError::new("28000", "another role has taken its name")))
                }
                (Checked::Failed(error), _) => ClientEvent::Checked(Err(error.clone())),
                _ => ClientEvent::Checked(Ok(())),
            };
            standalone.shared.send(client, event);
        }
        true
    }
}

/// The verdict on a client of the console, for a thread that may block. None if the primary does not answer in time.
pub(super) fn decide(
    identity: &Arc<Identity>,
    standalone: &Standalone,
    limit: Duration,
) -> Option<LoginVerdict> {
    let primary = lock(&standalone.state)
        .discovery
        .primary(&identity.database)
        .and_then(Endpoint::of)?;
    let (sender, receiver) = mpsc::channel();
    let identity = Arc::clone(identity);
    standalone.spawn(move |standalone| _ = sender.send(identity.check(standalone, &primary, false)));
    match receiver.recv_timeout(limit).ok()? {
        Ok(Checked::Admitted(verdict)) => Some(*verdict),
        Err(SqlError {
            code, message, hint, ..
        }) if code.starts_with("28") || code == "42501" => Some(LoginVerdict {
            refusal: Some(pg_ha_router_api::login::Refusal { code, message, hint }),
            ..verdict(LoginFacts::default(), None)
        }),
        _ => None,
    }
}

/// Asks the primary whether a connected client could log in now. While there is none, the client gets no answer.
pub(super) fn recheck(identity: &Arc<Identity>, standalone: &Standalone, client: Address, role_id: u32) {
    let primary = lock(&standalone.state)
        .discovery
        .primary(&identity.database)
        .and_then(Endpoint::of);
    if let Some(endpoint) = primary {
        identity.enqueue(standalone, &endpoint, Waiter::Recheck(client, role_id));
    }
}

/// A login between the client's password and the primary's answer.
pub(super) struct PrimaryCheck {
    standalone: Arc<Standalone>,
    identity: Arc<Identity>,
    _claim: Ticket,
    since: u64,
    /// Where a check is under way.
    asked: Option<Endpoint>,
    last_error: Option<SqlError>,
}

impl PrimaryCheck {
    pub(super) fn begin(
        standalone: &Arc<Standalone>,
        startup: &Startup,
        claimed: Credentials,
    ) -> PrimaryCheck {
        let (mut state, now) = (lock(&standalone.state), standalone.shared.now());
        let is_same = |known: &&Arc<Identity>| {
            (&known.user, &known.database) == (&startup.user, &startup.database)
                && lock(&known.status).credentials.shares_password(&claimed)
        };
        let known = state.identities().iter().find(is_same).cloned();
        let identity = known.unwrap_or_else(|| {
            let identity = Arc::new(Identity {
                user: startup.user.clone(),
                database: startup.database.clone(),
                created_at: now,
                claims: Arc::default(),
                status: Mutex::new(Status {
                    credentials: claimed.into_standalone(&startup.user),
                    ..Status::default()
                }),
            });
            state.identities.push(Arc::clone(&identity));
            identity
        });
        lock(&identity.status).claimed_at = now;
        let claim = Ticket::take(&identity.claims);
        if !state.is_settled() {
            standalone.wake(&mut state);
        }
        PrimaryCheck {
            standalone: Arc::clone(standalone),
            identity,
            _claim: claim,
            since: now,
            asked: None,
            last_error: None,
        }
    }
}

impl Verification for PrimaryCheck {
    /// Only a new primary is asked beside a silent server.
    fn step(&mut self, client: Address) -> Result<(), SqlError> {
        let PrimaryCheck {
            standalone, identity, ..
        } = &*self;
        let state = lock(&standalone.state);
        let next = state
            .discovery
            .next_check(&identity.database, self.since, standalone.shared.now());
        let is_free = self.asked.is_none() || state.discovery.is_settled(&identity.database);
        drop(state);
        if let Some(endpoint) = next?.filter(|next| is_free && self.asked.as_ref() != Some(next))
            && identity.enqueue(standalone, &endpoint, Waiter::Login(client))
        {
            self.asked = Some(endpoint);
        }
        Ok(())
    }

    fn on_checked(&mut self, result: Result<(), SqlError>) -> Result<bool, SqlError> {
        self.asked = None;
        match result {
            Err(error) if !is_transient(&error) => Err(error),
            result => {
                self.last_error = result.err();
                Ok(self.last_error.is_none())
            }
        }
    }

    fn timeout(&self) -> SqlError {
        if let Some(full) = self.last_error.clone().filter(|error| error.code == "53300") {
            return full;
        }
        let mut lines = vec!["The router needs the primary to check a login.".to_owned()];
        lines.extend(lock(&self.standalone.state).problems());
        not_now("the router has found no primary")
            .detail(lines.join("\n"))
            .hint("Check its option --from, and the group.")
    }

    fn claim(&self) -> Ticket {
        Ticket::take(&self.identity.claims)
    }

    fn credentials(&self) -> Credentials {
        lock(&self.identity.status).credentials.clone()
    }
}

//! Logins through a standalone router. The client gives its password in clear, and the router logs in to the primary with it.
//! So that server's `pg_hba.conf` decides, for the router's address, and no pool is touched before it has.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use pg_ha_router_api::backend::MARKER;
use pg_ha_router_api::login::{CONSOLE_DATABASE, ConsoleAccess, LocalRoute, LoginVerdict, Method, Secret};
use pg_ha_router_api::standalone::{LoginFacts, ServerReport};
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::discovery::Endpoint;
use pg_ha_routing::startup::Startup;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::{Standalone, watch};
use crate::host::lock;
use crate::proxy::backend::{self, Backend, Purpose};
use crate::proxy::clear_password::{ClearPassword, ClearPasswords};
use crate::proxy::login::Peer;
use crate::proxy::shared::{Access, Address, ClientEvent, PoolData, Shared, lossy};

/// Each check takes one of the server's connections, for a client that is not authenticated yet.
const MAX_CHECKS: usize = 8;
/// When the watch tries again at a member that has failed it for another reason than the login.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The console is no database, so its clients' attributes are read in this one.
const CONSOLE_SUBSTITUTE: &[u8] = b"postgres";

/// A role, a database and a password, which clients have claimed.
pub(super) struct Identity {
    user: Vec<u8>,
    pub(super) database: Vec<u8>,
    created_at: u64,
    claims: AtomicUsize,
    status: Mutex<Status>,
}

#[derive(Default)]
struct Status {
    credentials: Credentials,
    /// Set while it counts as accepted: a member has let it in, and the primary has not rejected it since.
    password: Option<Arc<ClearPassword>>,
    /// When a client last began a login with it.
    claimed_at: u64,
    /// The primary's rejection since then.
    rejection: Option<SqlError>,
    /// The members that have failed the watch.
    refusals: BTreeMap<Endpoint, Refusal>,
    /// The addresses at which a check is under way, with the clients that wait for the next one.
    checks: BTreeMap<Endpoint, Vec<Waiter>>,
}

struct Refusal {
    at: u64,
    /// If it is about the login: the count of outages at that time.
    outages: Option<u64>,
}

#[derive(Clone, Copy)]
enum Waiter {
    Login(Address),
    /// A connected client, with the OID that its role had.
    Recheck(Address, u32),
}

/// A session that has logged in, and its first report.
pub(super) struct Inquiry {
    pub(super) backend: Box<Backend>,
    pub(super) report: ServerReport,
    is_console: bool,
}

/// The outcome of a check.
enum Checked {
    Admitted(Box<LoginVerdict>),
    /// A member has accepted the password for the first time, and has sent the facts of the login.
    Again,
    Failed(SqlError),
}

fn is_about_login(error: &SqlError) -> bool {
    error.code.starts_with("28")
}

/// Whether a role or database has reached its own limit. Other errors with that code mean a full server.
fn is_over_limit(error: &SqlError) -> bool {
    error.code == "53300" && error.message.starts_with("too many connections for ")
}

/// Whether the login waits on after this error.
fn is_transient(error: &SqlError) -> bool {
    ["08", "53", "57"]
        .iter()
        .any(|class| error.code.starts_with(class))
        && !is_over_limit(error)
}

fn not_now(message: &str) -> SqlError {
    SqlError::new("57P03", message)
}

/// The verdict that asks a client for its password.
pub(in crate::proxy) fn first_verdict(
    startup: &Startup,
    peer: &Peer,
    has_tls: bool,
) -> Result<LoginVerdict, SqlError> {
    // As from a member's router. Otherwise a router that was given its own address would call itself without end.
    if startup.settings.iter().any(|(name, _)| name == MARKER.as_bytes()) {
        return Err(SqlError::new(
            "55P02",
            format!("parameter \"{MARKER}\" cannot be set through a router"),
        ));
    }
    if !(has_tls || peer.remote.ip().to_canonical().is_loopback()) {
        return Err(SqlError::new(
            "28000",
            "the router takes a password only on a loopback address or over TLS",
        )
        .detail("It must have the password in clear text, because a server checks it.")
        .hint(
            "Run the router on this client's host, or start it with --ssl-cert-file and set \"sslmode\".",
        ));
    }
    Ok(verdict(LoginFacts::default(), None))
}

fn verdict(facts: LoginFacts, console: Option<ConsoleAccess>) -> LoginVerdict {
    LoginVerdict {
        method: Method::Directory { uses_tls: false },
        secret: Secret::default(),
        mock_seed: Secret::default(),
        refusal: None,
        role_id: facts.role_id,
        is_connect_unchecked: false,
        role_limit: facts.role_limit,
        database_limit: facts.database_limit,
        local_route: LocalRoute::default(),
        console,
        reusable_until: None,
    }
}

impl Identity {
    pub(super) fn is_claimed(&self) -> bool {
        self.claims.load(Relaxed) > 0
    }

    pub(super) fn is_accepted(&self) -> bool {
        lock(&self.status).password.is_some()
    }

    /// Whether the watch may log in at this address. A standby that had not replayed the role yet must not stay out of reach
    /// for good, so a rejection there is tried once more in each outage.
    pub(super) fn may_ask(&self, endpoint: &Endpoint, outages: u64, now: u64) -> bool {
        let status = lock(&self.status);
        status
            .refusals
            .get(endpoint)
            .is_none_or(|refusal| match refusal.outages {
                Some(then) => then != outages || refusal.at < status.claimed_at,
                None => now >= refusal.at + micros(RETRY_AFTER),
            })
    }

    pub(super) fn note_refusal(
        &self,
        standalone: &Standalone,
        endpoint: &Endpoint,
        error: &SqlError,
        outages: u64,
        at: u64,
    ) {
        if is_transient(error) {
            return;
        }
        let outages = is_about_login(error).then_some(outages);
        let is_news = lock(&self.status)
            .refusals
            .insert(endpoint.clone(), Refusal { at, outages })
            .is_none();
        if is_news && outages.is_some() {
            let (user, message) = (lossy(&self.user), &error.message);
            standalone.shared.host.log(format!(
                "could not watch {endpoint} as role \"{user}\": {message}"
            ));
        }
    }

    /// Logs in. Only a client's own login sends a password that a directory has rejected.
    pub(super) fn inquire(
        &self,
        standalone: &Standalone,
        endpoint: &Endpoint,
        is_login: bool,
    ) -> Result<Inquiry, SqlError> {
        let mut member = lock(&standalone.state).discovery.member_at(endpoint);
        member.name = endpoint.to_string();
        let open = |database: &[u8]| {
            let status = lock(&self.status);
            let shared = status.password.clone().filter(|_| !is_login);
            let access = Access {
                credentials: status.credentials.clone(),
                password: shared
                    .or_else(|| ClearPasswords::default().accept(&self.user, &status.credentials)),
                ..Access::default()
            };
            drop(status);
            let alone = PoolData {
                user: self.user.clone(),
                database: database.to_vec(),
                access: Mutex::new(access),
                ..PoolData::default()
            };
            let backend = backend::try_open(&standalone.shared, Purpose::Inquiry, &alone, &member, false)?;
            // They now have the key of SCRAM, which takes milliseconds to derive.
            lock(&self.status).credentials = lock(&alone.access).credentials.clone();
            Ok::<_, SqlError>(backend)
        };
        let (mut backend, is_console) = match open(&self.database) {
            Err(error) if error.code == "3D000" && self.database == CONSOLE_DATABASE => {
                (open(CONSOLE_SUBSTITUTE)?, true)
            }
            opened => (opened?, false),
        };
        let report = *backend.link.server_report.take().unwrap_or_default();
        Ok(Inquiry {
            backend,
            report,
            is_console,
        })
    }

    /// The free backends of this router may be what fills the server, or the limit of the role or database.
    fn free_connection(&self, standalone: &Standalone, error: &SqlError) -> bool {
        let idle = standalone.shared.with_state(|state| {
            let counts = |pool: &PoolData| match () {
                () if !is_over_limit(error) => true,
                () if error.message.starts_with("too many connections for role") => pool.user == self.user,
                () => pool.database == self.database,
            };
            state.pools.remove_idle(|backend| {
                !backend.link.is_standby() && state.data.get(&backend.pool).is_some_and(|pool| counts(pool))
            })
        });
        idle.map(|mut backend| backend.detach(&standalone.shared).map(|()| backend.close()))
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
        let inquiry = match self.inquire(standalone, endpoint, is_login) {
            Err(error) if error.code == "53300" && self.free_connection(standalone, &error) => {
                self.inquire(standalone, endpoint, is_login)
            }
            other => other,
        };
        let Inquiry {
            backend,
            report,
            is_console,
        } = inquiry.map_err(|error| self.on_error(standalone, endpoint, error))?;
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
        let console = match () {
            () if !is_console => None,
            () if facts.is_superuser => Some(ConsoleAccess::Admin),
            () if facts.is_monitor => Some(ConsoleAccess::Monitor),
            () => {
                return Err(
                    SqlError::new("42501", "permission denied for database \"pgbouncer\"")
                        .hint("The console is for superusers and members of pg_monitor."),
                );
            }
        };
        Ok(Checked::Admitted(Box::new(LoginVerdict {
            // It tells the pool whether this is another password.
            secret: Secret(self.created_at.to_string()),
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

/// A client's use of an identity. The router forgets the password with the last one.
pub(in crate::proxy) struct Claim(Arc<Identity>);

impl Claim {
    fn new(identity: &Arc<Identity>) -> Claim {
        identity.claims.fetch_add(1, Relaxed);
        Claim(Arc::clone(identity))
    }

    /// The verdict on a client of the console, for a thread that may block. None if the primary does not answer in time.
    pub(in crate::proxy) fn decide(&self, standalone: &Standalone, limit: Duration) -> Option<LoginVerdict> {
        let primary = lock(&standalone.state)
            .discovery
            .primary(&self.0.database)
            .and_then(Endpoint::of)?;
        let (identity, (sender, receiver)) = (Arc::clone(&self.0), mpsc::channel());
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
    pub(in crate::proxy) fn recheck(&self, standalone: &Standalone, client: Address, role_id: u32) {
        let primary = lock(&standalone.state)
            .discovery
            .primary(&self.0.database)
            .and_then(Endpoint::of);
        if let Some(endpoint) = primary {
            self.0
                .enqueue(standalone, &endpoint, Waiter::Recheck(client, role_id));
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.claims.fetch_sub(1, Relaxed);
    }
}

/// A login between the client's password and the primary's answer.
pub(in crate::proxy) struct Verification {
    claim: Claim,
    since: u64,
    /// Where a check is under way.
    asked: Option<Endpoint>,
    last_error: Option<SqlError>,
}

impl Verification {
    pub(in crate::proxy) fn begin(
        standalone: &Standalone,
        startup: &Startup,
        claimed: Credentials,
    ) -> Verification {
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
                claims: AtomicUsize::new(0),
                status: Mutex::new(Status {
                    credentials: claimed.into_standalone(&startup.user),
                    ..Status::default()
                }),
            });
            state.identities.push(Arc::clone(&identity));
            identity
        });
        lock(&identity.status).claimed_at = now;
        let claim = Claim::new(&identity);
        if !state.is_settled() {
            standalone.wake(&mut state);
        }
        Verification {
            claim,
            since: now,
            asked: None,
            last_error: None,
        }
    }

    /// Starts a check, unless one is under way where it should be. Only a new primary is asked beside a silent server.
    pub(in crate::proxy) fn step(&mut self, shared: &Shared, client: Address) -> Result<(), SqlError> {
        let Some(standalone) = shared.standalone.get() else {
            return Ok(());
        };
        let (identity, state) = (&self.claim.0, lock(&standalone.state));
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

    /// Takes the end of a check that has not admitted the client. Returns whether the next may begin at once.
    pub(in crate::proxy) fn on_checked(&mut self, result: Result<(), SqlError>) -> Result<bool, SqlError> {
        self.asked = None;
        match result {
            Err(error) if !is_transient(&error) => Err(error),
            result => {
                self.last_error = result.err();
                Ok(self.last_error.is_none())
            }
        }
    }

    pub(in crate::proxy) fn timeout(&self, standalone: &Standalone) -> SqlError {
        if let Some(full) = self.last_error.clone().filter(|error| error.code == "53300") {
            return full;
        }
        let mut lines = vec!["The router needs the primary to check a login.".to_owned()];
        lines.extend(lock(&standalone.state).problems());
        not_now("the router has found no primary")
            .detail(lines.join("\n"))
            .hint("Check its option --from, and the group.")
    }

    /// What the admitted client keeps.
    pub(in crate::proxy) fn claim(&self) -> Claim {
        Claim::new(&self.claim.0)
    }

    /// What its pool logs in with.
    pub(in crate::proxy) fn credentials(&self) -> Credentials {
        lock(&self.claim.0.status).credentials.clone()
    }
}

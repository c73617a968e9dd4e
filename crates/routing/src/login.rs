//! The policy of logins: how long one may take, which limits it meets, and when a connected client's login has lapsed.

pub mod standalone;

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use pg_ha_router_api::config::Config;
use pg_ha_router_api::login::{LoginVerdict, Method, Secret};

use crate::pool::Pool;
use crate::time::micros;
use crate::wire::{ConnectionLimit, SqlError};

/// A program sends its startup packet at once; only the password can take `authentication_timeout`.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The error at `ha.router_max_clients`.
pub fn too_many_clients() -> SqlError {
    SqlError::new("53300", "sorry, too many clients already")
        .hint("The router's limit is \"ha.router_max_clients\".")
}

/// The error after `ha.router_refuse_after`.
pub fn cut_off() -> SqlError {
    SqlError::new("57P03", "the router is cut off from its group")
        .detail("It has not reached a majority or the primary for \"ha.router_refuse_after\".")
        .hint("Connect to another member.")
}

/// The error for a client that could not log in again.
pub fn lapsed() -> SqlError {
    SqlError::new("57P01", "terminating connection due to administrator command")
        .detail("This client's login is no longer valid: its role, its password or pg_hba.conf has changed.")
}

/// Whether a login has failed because the server is out of reach, starting or stopping.
pub fn is_server_away(error: &SqlError) -> bool {
    error.code.starts_with("08") || error.code.starts_with("57")
}

/// What a login waits for, once its startup packet is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Awaited {
    /// The agent's verdict.
    Verdict {
        /// `ha.router_refuse_after` applies to the client.
        wants_primary: bool,
    },
    /// The client's password, or a directory's answer about it.
    Password,
    /// The answer of the group that the clients were moved to.
    OtherGroup,
}

/// Whether a connection of this age has had its time for the startup packet.
pub fn is_startup_late(age: u64, config: &Config) -> bool {
    age >= micros(STARTUP_TIMEOUT).min(config.authentication_timeout_ms * 1000)
}

/// Fails if a login of this age has waited too long.
pub fn check_time(awaited: Awaited, age: u64, config: &Config) -> Result<(), SqlError> {
    let is_late = age >= config.authentication_timeout_ms * 1000;
    let is_refused = config.refuse_after_ms > 0 && age >= config.refuse_after_ms * 1000;
    Err(match awaited {
        Awaited::Verdict { wants_primary } if is_late || (wants_primary && is_refused) => {
            SqlError::new("57P03", "the router's server is not accepting connections")
                .detail("The router needs its own server to check a login.")
        }
        Awaited::OtherGroup if is_late => SqlError::new(
            "57P03",
            "the group that the clients were moved to is not accepting connections",
        )
        .detail("The router needs its primary to check a login."),
        Awaited::Password if is_late => SqlError::new("57014", "canceling authentication due to timeout"),
        _ => return Ok(()),
    })
}

/// Fails if there is no room for another client. The server counts its backends against the connection limits, and the
/// router counts its clients as well.
pub fn check_limits<'a>(
    pools: impl Iterator<Item = &'a Pool>,
    user: &[u8],
    database: &[u8],
    verdict: &LoginVerdict,
    max_clients: u32,
) -> Result<(), SqlError> {
    let mut all = 0;
    let mut of_role = 0;
    let mut of_database = 0;
    for pool in pools {
        all += pool.clients;
        of_role += if pool.user == user { pool.clients } else { 0 };
        of_database += if pool.database == database {
            pool.clients
        } else {
            0
        };
    }
    if all >= max_clients as usize {
        return Err(too_many_clients());
    }
    for (kind, noun, name, count, limit) in [
        (ConnectionLimit::Role, "role", user, of_role, verdict.role_limit),
        (
            ConnectionLimit::Database,
            "database",
            database,
            of_database,
            verdict.database_limit,
        ),
    ] {
        if limit.is_some_and(|limit| count >= limit as usize) {
            let name = String::from_utf8_lossy(name);
            return Err(SqlError {
                exceeded_limit: Some(kind),
                ..SqlError::new("53300", format!("too many connections for {noun} \"{name}\""))
            });
        }
    }
    Ok(())
}

/// The loopback address on which a server with these `listen_addresses` listens, if there is one.
pub fn loopback_of(listen_addresses: &[String]) -> Option<IpAddr> {
    let mut loopback = None;
    for name in listen_addresses {
        match name.as_str() {
            "*" | "0.0.0.0" | "localhost" | "127.0.0.1" => return Some(Ipv4Addr::LOCALHOST.into()),
            "::" | "::1" => loopback = Some(Ipv6Addr::LOCALHOST.into()),
            _ => {}
        }
    }
    loopback
}

/// What a client has proved. `P` stands for a password in clear text.
pub enum Proof<P> {
    /// Its address or its certificate was enough.
    Nothing,
    /// It knows this stored password.
    Stored(Secret),
    /// A directory has accepted this password.
    Directory(P),
}

/// The grounds on which a client has logged in.
pub struct Grounds<P> {
    /// What it has proved.
    pub proof: Proof<P>,
    /// The OID that its role had.
    pub role_id: u32,
}

impl<P> Grounds<P> {
    /// The grounds of a client that has fulfilled this verdict.
    pub fn new(verdict: &LoginVerdict, password: Option<P>) -> Grounds<P> {
        let proof = match (&verdict.method, password) {
            (Method::Password | Method::Md5 | Method::Scram, _) => Proof::Stored(verdict.secret.clone()),
            (Method::Directory { .. }, Some(password)) => Proof::Directory(password),
            _ => Proof::Nothing,
        };
        Grounds {
            proof,
            role_id: verdict.role_id,
        }
    }

    /// Whether this verdict would not admit the client as the same role, with what it has proved. Only a directory can
    /// tell whether its own password still holds.
    pub fn has_lapsed(&self, verdict: &LoginVerdict) -> bool {
        let is_enough = match (&verdict.method, &self.proof) {
            // Other classes mean that the agent could not decide.
            (Method::Reject(refusal), _) => return refusal.code.starts_with("28"),
            (Method::Trust, _) | (Method::Directory { .. }, Proof::Directory(_)) => true,
            (Method::Password | Method::Md5 | Method::Scram, Proof::Stored(secret)) => {
                *secret == verdict.secret
            }
            _ => false,
        };
        !is_enough || verdict.refusal.is_some() || verdict.role_id != self.role_id
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_router_api::login::Refusal;
    use pg_ha_router_api::standalone::LoginFacts;

    use super::*;
    use crate::pool::{Pooled, Pools};

    const DIRECTORY: Method = Method::Directory { uses_tls: false };

    fn verdict(method: Method, secret: &str) -> LoginVerdict {
        LoginVerdict {
            method,
            secret: Secret(secret.to_owned()),
            ..standalone::verdict(LoginFacts::default(), None)
        }
    }

    fn refusal(code: &str) -> Refusal {
        Refusal {
            code: code.to_owned(),
            message: String::new(),
            hint: String::new(),
        }
    }

    #[test]
    fn a_login_lapses_when_its_proof_would_not_do_again() {
        for (then, now, secret, has_lapsed) in [
            (Method::Scram, Method::Scram, "old", false),
            (Method::Scram, Method::Md5, "old", false),
            (Method::Scram, Method::Scram, "new", true),
            (Method::Scram, Method::Trust, "new", false),
            (Method::Scram, DIRECTORY, "old", true),
            (Method::Trust, Method::Scram, "old", true),
            (DIRECTORY, DIRECTORY, "new", false),
            (DIRECTORY, Method::Password, "old", true),
            (Method::Trust, Method::Reject(refusal("28000")), "old", true),
            (Method::Trust, Method::Reject(refusal("XX000")), "old", false),
        ] {
            let grounds = Grounds::new(&verdict(then.clone(), "old"), Some(()));
            assert_eq!(
                grounds.has_lapsed(&verdict(now.clone(), secret)),
                has_lapsed,
                "{then:?}, {now:?}"
            );
        }
    }

    #[test]
    fn a_login_lapses_with_its_role() {
        let same = verdict(Method::Trust, "");
        let grounds = Grounds::<()>::new(&same, None);
        assert!(!grounds.has_lapsed(&same));
        assert!(grounds.has_lapsed(&LoginVerdict {
            role_id: 7,
            ..same.clone()
        }));
        assert!(grounds.has_lapsed(&LoginVerdict {
            refusal: Some(refusal("28000")),
            ..same
        }));
    }

    #[test]
    fn only_a_client_of_the_primary_is_refused_before_the_timeout() {
        let config = Config {
            authentication_timeout_ms: 60_000,
            refuse_after_ms: 5000,
            ..Config::default()
        };
        for (awaited, seconds, code) in [
            (Awaited::Verdict { wants_primary: true }, 4, None),
            (Awaited::Verdict { wants_primary: true }, 5, Some("57P03")),
            (Awaited::Verdict { wants_primary: false }, 59, None),
            (Awaited::Verdict { wants_primary: false }, 60, Some("57P03")),
            (Awaited::OtherGroup, 59, None),
            (Awaited::OtherGroup, 60, Some("57P03")),
            (Awaited::Password, 59, None),
            (Awaited::Password, 60, Some("57014")),
        ] {
            let error = check_time(awaited, seconds * 1_000_000, &config).err();
            assert_eq!(
                error.map(|error| error.code).as_deref(),
                code,
                "{awaited:?} after {seconds} s"
            );
        }
        assert!(!is_startup_late(9_999_999, &config) && is_startup_late(10_000_000, &config));
    }

    #[test]
    fn each_limit_counts_its_own_clients() {
        struct Backend;
        impl Pooled for Backend {
            fn opened_at(&self) -> u64 {
                0
            }
            fn pool_limit(&self) -> usize {
                0
            }
        }
        let mut pools = Pools::<Backend, ()>::default();
        for (user, database) in [(b"ann", b"a"), (b"ann", b"b"), (b"bob", b"a"), (b"bob", b"a")] {
            pools.join(user, database);
        }
        for (role_limit, database_limit, max_clients, message) in [
            (Some(3), Some(4), 5, None),
            (Some(2), None, 5, Some("too many connections for role \"ann\"")),
            (None, Some(3), 5, Some("too many connections for database \"a\"")),
            (None, None, 4, Some("sorry, too many clients already")),
        ] {
            let verdict = LoginVerdict {
                role_limit,
                database_limit,
                ..verdict(Method::Trust, "")
            };
            let error = check_limits(pools.pools().values(), b"ann", b"a", &verdict, max_clients).err();
            assert_eq!(error.map(|error| error.message).as_deref(), message);
        }
    }

    #[test]
    fn the_own_server_is_reached_by_ipv4_if_it_listens_there() {
        for (names, loopback) in [
            ("::1,*", Some("127.0.0.1")),
            ("10.0.0.1,::", Some("::1")),
            ("10.0.0.1", None),
        ] {
            let names: Vec<String> = names.split(',').map(str::to_owned).collect();
            assert_eq!(
                loopback_of(&names).map(|address| address.to_string()).as_deref(),
                loopback
            );
        }
    }
}

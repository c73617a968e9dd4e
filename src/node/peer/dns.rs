//! Non-blocking host name resolution. Each lookup runs in a thread.

use std::collections::HashMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::pg::thread;

/// The shortest time between two lookups of a host. Callers ask only while they have no connection to it, and a
/// container that restarts has no address for a moment, and then another.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The state of a host's lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Resolved {
    /// Not yet; ask again later.
    Pending,
    /// Connect by this name: it is an address, or the directory of a socket.
    AsIs,
    Addresses(Vec<String>),
    Failed(LookupError),
}

/// Why a host has no address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LookupError {
    #[error("could not resolve host \"{host}\": {reason}")]
    Unresolved { host: String, reason: String },
    #[error("host \"{host}\" has no addresses")]
    NoAddresses { host: String },
    /// The lookup's thread could not be started.
    #[error("{reason}")]
    NotStarted { reason: String },
    #[error("the resolver failed")]
    Panicked,
}

type Answer = Result<Vec<String>, LookupError>;

/// Cached results and lookups in progress, each with the time at which the lookup began.
#[derive(Debug, Default)]
pub(crate) struct DnsResolver {
    cache: HashMap<String, (Instant, Answer)>,
    pending: HashMap<String, (Instant, JoinHandle<Answer>)>,
}

impl DnsResolver {
    /// The cached result for `host`. Starts a lookup if it is missing or expired.
    pub(crate) fn resolve(&mut self, host: &str) -> Resolved {
        if host.is_empty() || host.starts_with('/') || host.starts_with('@') || host.parse::<IpAddr>().is_ok()
        {
            return Resolved::AsIs;
        }
        if let Some((began, lookup)) = self.pending.remove(host) {
            if !lookup.is_finished() {
                self.pending.insert(host.to_owned(), (began, lookup));
                return self.last_known(host);
            }
            let answer = lookup.join().unwrap_or(Err(LookupError::Panicked));
            self.cache.insert(host.to_owned(), (began, answer));
        }
        let fresh = self
            .cache
            .get(host)
            .is_some_and(|(since, _)| since.elapsed() < CACHE_TTL);
        if !fresh {
            let name = host.to_owned();
            match thread::spawn(move || look_up(&name)) {
                Ok(lookup) => {
                    self.pending.insert(host.to_owned(), (Instant::now(), lookup));
                }
                Err(error) => {
                    return Resolved::Failed(LookupError::NotStarted {
                        reason: error.to_string(),
                    });
                }
            }
        }
        self.last_known(host)
    }

    fn last_known(&self, host: &str) -> Resolved {
        match self.cache.get(host) {
            None => Resolved::Pending,
            Some((_, Ok(address))) => Resolved::Addresses(address.clone()),
            Some((_, Err(error))) => Resolved::Failed(error.clone()),
        }
    }
}

fn look_up(host: &str) -> Answer {
    match (host, 0).to_socket_addrs() {
        Ok(addresses) => {
            let addresses: Vec<String> = addresses.map(|address| address.ip().to_string()).collect();
            if addresses.is_empty() {
                Err(LookupError::NoAddresses {
                    host: host.to_owned(),
                })
            } else {
                Ok(addresses)
            }
        }
        Err(error) => Err(LookupError::Unresolved {
            host: host.to_owned(),
            reason: error.to_string(),
        }),
    }
}

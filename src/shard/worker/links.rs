//! The shard worker's connections to the members of the other groups. Nothing here blocks.

use std::collections::BTreeMap;

use pg_ha_model::{Conninfo, Millis};
use pg_ha_sharding::directory::Address;
use pg_ha_sharding::follower::Target;

use crate::node::peer::connection::PeerError;
use crate::node::peer::dns::{DnsResolver, Resolved};
use crate::node::peer::set_keepalives;
use crate::pg::libpq::nonblocking::{NonblockingConnection, SocketInterest, Step};
use crate::pg::libpq::{Error, FirstValue};
use crate::pg::pinned_settings;
use crate::shard::peers;
use crate::shard::request::{Poll, PollReply, Request};

/// The time for a connection attempt or an answer.
const TIMEOUT: Millis = Millis(3000);
/// The least time between two connection attempts. Each makes a server that is starting log a line.
const RECONNECT_INTERVAL: Millis = Millis(100);

#[derive(Default)]
struct Link {
    connection: Option<NonblockingConnection>,
    /// When the last attempt or poll began.
    began_at: Option<u64>,
    /// Each attempt takes the next of the host's addresses.
    attempts: usize,
}

/// The end of a poll or of a connection.
pub(super) type Outcome = Result<PollReply, String>;

#[derive(Default)]
pub(super) struct Links {
    /// By group uid and address.
    links: BTreeMap<(String, Address), Link>,
    pub(super) resolver: DnsResolver,
}

impl Links {
    /// Closes the links to all other members.
    pub(super) fn retain(&mut self, targets: &[Target]) {
        let is_wanted = |uid: &String, address: &Address| {
            targets
                .iter()
                .any(|target| (&target.uid, &target.address) == (uid, address))
        };
        self.links.retain(|(uid, address), _| is_wanted(uid, address));
    }

    pub(super) fn sockets(&self) -> Vec<(i32, SocketInterest)> {
        let connections = self.links.values().filter_map(|link| link.connection.as_ref());
        connections
            .map(|connection| (connection.socket(), connection.wants()))
            .collect()
    }

    /// Goes on with one member. `ready` has the sockets that the last wait found ready.
    pub(super) fn step(
        &mut self,
        target: &Target,
        own: &Conninfo,
        ready: &[i32],
        now: u64,
        poll: impl FnOnce() -> Poll,
    ) -> Option<Outcome> {
        let link = self
            .links
            .entry((target.uid.clone(), target.address.clone()))
            .or_default();
        let waited = link.began_at.map_or(u64::MAX, |at| now.saturating_sub(at));
        let stepped = match &mut link.connection {
            None if waited < target.interval.max(RECONNECT_INTERVAL.0) => Ok(None),
            None => link
                .connect(&target.address, own, &mut self.resolver, now)
                .map(|()| None),
            Some(connection) => {
                let step = if ready.contains(&connection.socket()) {
                    connection.step()
                } else {
                    Step::Waiting
                };
                match step {
                    Step::Failed(error) | Step::Completed(Err(error)) => Err(error),
                    Step::Completed(Ok(rows)) => reply(&rows.value().unwrap_or_default(), waited).map(Some),
                    Step::Waiting if !connection.is_idle() && waited >= TIMEOUT.0 => {
                        Err(Error::Lost(format!("no response within {} s", TIMEOUT.0 / 1000)))
                    }
                    Step::Waiting if !connection.is_idle() || waited < target.interval => Ok(None),
                    Step::Waiting | Step::Connected => {
                        link.began_at = Some(now);
                        let request = serde_json::to_string(&Request::Poll(poll())).unwrap_or_default();
                        let sent = connection.send_query("SELECT ha.shard_request($1)::text", &[&request]);
                        sent.map(|()| None)
                    }
                }
            }
        };
        let failed = |error: Error| {
            link.connection = None;
            format!("could not poll {}: {error}", target.address)
        };
        stepped.map_err(failed).transpose()
    }

    /// The milliseconds until the first of these members is due.
    pub(super) fn next_due(&self, targets: &[Target], now: u64) -> Option<u64> {
        let due = |target: &Target| {
            let link = self.links.get(&(target.uid.clone(), target.address.clone()))?;
            let period = match &link.connection {
                None => target.interval.max(RECONNECT_INTERVAL.0),
                Some(connection) if connection.is_idle() => target.interval,
                Some(_) => TIMEOUT.0,
            };
            // Without a start, a name is being resolved.
            Some(
                link.began_at
                    .map_or(target.interval, |at| (at + period).saturating_sub(now)),
            )
        };
        targets.iter().map(|target| due(target).unwrap_or(0)).min()
    }
}

impl Link {
    fn connect(
        &mut self,
        address: &Address,
        own: &Conninfo,
        resolver: &mut DnsResolver,
        now: u64,
    ) -> Result<(), Error> {
        self.began_at = Some(now);
        let ip = match resolver.resolve(&address.host) {
            Resolved::Pending => {
                self.began_at = None;
                return Ok(());
            }
            Resolved::Failed(error) => return Err(Error::no_connection(error.to_string())),
            Resolved::AsIs => None,
            Resolved::Addresses(all) => all.iter().cycle().nth(self.attempts % all.len().max(1)).cloned(),
        };
        self.attempts = self.attempts.wrapping_add(1);
        let conninfo =
            conninfo(own, address, ip.as_deref()).map_err(|error| Error::no_connection(error.to_string()))?;
        self.connection = Some(NonblockingConnection::start(
            &conninfo.iter().collect::<Vec<_>>(),
        )?);
        Ok(())
    }
}

/// Reads a reply that may have been under way for this long.
fn reply(text: &str, waited: u64) -> Result<PollReply, Error> {
    let mut reply: PollReply =
        serde_json::from_str(text).map_err(|error| Error::Lost(format!("invalid reply: {error}")))?;
    let age = &mut reply.report.facts.primary_for_ms;
    *age = age.map(|age| age.saturating_add(waited));
    Ok(reply)
}

fn conninfo(own: &Conninfo, address: &Address, ip: Option<&str>) -> Result<Conninfo, PeerError> {
    let mut conninfo = peers::dsn_for(own, address)?;
    ip.map(|ip| conninfo.set("hostaddr", ip)).transpose()?;
    conninfo.set("application_name", "pg_ha shard worker")?;
    set_keepalives(&mut conninfo)?;
    // The other server frees the session if this host vanishes.
    let options = format!(
        "{} -c tcp_user_timeout=5000 -c tcp_keepalives_idle=10",
        conninfo.get("options").unwrap_or_default()
    );
    conninfo.set("options", &options)?;
    pinned_settings::pin_connection(&mut conninfo)?;
    Ok(conninfo)
}

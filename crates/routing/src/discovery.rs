//! Discovery: how a standalone router finds its group, and whose view of it the router believes.
//!
//! The greater generation wins, then the epoch, and it never goes back. A wrong belief is harmless, because only a confirmed
//! primary begins a transaction for such a router.

mod endpoint;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pg_ha_router_api::standalone::GroupView;
use pg_ha_router_api::topology::{Member, Role, Topology};

pub use self::endpoint::{Endpoint, Seeds};
use crate::balance::takes_reads;
use crate::time::micros;
use crate::wire::SqlError;

/// The id under which the router stands in its own topology, as a member without data. That gives it a region.
pub const OWN_ID: u32 = u32::MAX;
/// Within an epoch, a view of at most this age comes before older ones.
const FRESH: Duration = Duration::from_secs(1);
/// If all views are older, the group is not being watched.
const CURRENT: Duration = Duration::from_secs(3);
/// After the first answer, the other given addresses have this long to contradict it.
const AGREEMENT: Duration = Duration::from_secs(1);
/// The same for an address at which a server is known to listen. A login there may just be slow.
const SLOW_AGREEMENT: Duration = Duration::from_secs(10);
/// For so long without a primary, a standby that reaches no majority still gets reads. Nobody knows how far it lags.
const ISOLATED_READS: Duration = Duration::from_secs(10);
/// Without a login the router cannot tell whether a server is still unfit.
const UNFIT_FOR: Duration = Duration::from_secs(60);

/// Why an address is of no use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No server answers there, or it is starting or stopping.
    Down,
    /// Its name has no address, which says nothing about the server.
    Unresolved,
    /// It is no member of the group, or cannot serve such a router.
    Unfit,
    /// The server has refused one login.
    Refused,
}

/// A server, by its system identifier, its group and its node id. A restored copy keeps the first.
type ServerId = (u64, String, u32);

fn server_id(view: &GroupView, node: u32) -> ServerId {
    (view.system_identifier, view.topology.group.clone(), node)
}

/// The last attempt at an address.
#[derive(Default)]
struct Contact {
    server: Option<ServerId>,
    fault: Option<(Fault, SqlError)>,
    at: u64,
    refused_at: u64,
}

impl Contact {
    fn has(&self, faults: &[Fault]) -> bool {
        self.fault
            .as_ref()
            .is_some_and(|(fault, _)| faults.contains(fault))
    }
}

struct Seen {
    view: GroupView,
    at: u64,
}

impl Seen {
    fn is_within(&self, time: Duration, now: u64) -> bool {
        now < self.at + micros(time)
    }
}

/// A member that is starting knows no group yet.
fn is_same_group(one: &GroupView, other: &GroupView) -> bool {
    one.system_identifier == other.system_identifier
        && (one.topology.group == other.topology.group
            || one.topology.local == 0
            || other.topology.local == 0)
}

/// Whether `view` is of the group to which `home` has moved clients.
fn is_destination(home: &GroupView, view: &GroupView) -> bool {
    let moved = home.topology.moved.as_ref();
    moved.is_some_and(|moved| moved.to.group == view.topology.group) && !is_same_group(home, view)
}

/// Whether one of two groups has replaced the other by upgrades in place. At most one of them has a primary.
fn is_other_version(one: &GroupView, other: &GroupView) -> bool {
    one.system_identifier != other.system_identifier
        && one.topology.group == other.topology.group
        && one.lineage.is_some()
        && one.lineage == other.lineage
}

fn is_related(home: &GroupView, view: &GroupView) -> bool {
    is_same_group(home, view) || is_destination(home, view)
}

fn name(view: &GroupView) -> String {
    let (group, identifier) = (&view.topology.group, view.system_identifier);
    format!("group \"{group}\" (system identifier {identifier})")
}

/// What a standalone router knows about its servers.
#[derive(Default)]
pub struct Discovery {
    seeds: Seeds,
    contacts: BTreeMap<Endpoint, Contact>,
    views: BTreeMap<ServerId, Seen>,
    /// The views in use: of the router's group, and of the one to which that has moved clients.
    home: Option<GroupView>,
    destination: Option<GroupView>,
    /// While there is no `home`: since when servers have answered.
    answered_since: Option<u64>,
    /// The servers that a client has waited for, and until when that counts.
    suspected: BTreeMap<u32, u64>,
    /// When its clients last had a primary.
    served_at: Option<u64>,
    topology: Topology,
}

impl Discovery {
    /// It knows only these addresses.
    pub fn new(seeds: Seeds) -> Discovery {
        Discovery {
            seeds,
            ..Discovery::default()
        }
    }

    /// The result of the last [`Discovery::update`].
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// The view of its group that is in use.
    pub fn home(&self) -> Option<&GroupView> {
        self.home.as_ref()
    }

    /// What the router connects to for an address.
    pub fn member_at(&self, endpoint: &Endpoint) -> Member {
        let mut member = Member::default();
        self.seeds.apply(endpoint, &mut member);
        member
    }

    /// The given addresses, and then those of the members for which none was given.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let mut all = self.seeds.endpoints.clone();
        for endpoint in self.topology.all_members().filter_map(Endpoint::of) {
            if !all.contains(&endpoint) {
                all.push(endpoint);
            }
        }
        all
    }

    /// Whether a server of the router's group still names a primary. A primary's own view counts until it has failed.
    fn has_primary(&self, now: u64) -> bool {
        self.views.values().any(|seen| {
            let topology = &seen.view.topology;
            topology
                .primary
                .is_some_and(|primary| primary == topology.local || seen.is_within(CURRENT, now))
        })
    }

    /// Goes over to the group of `view`, which is another version of the router's group, if only that one has a primary.
    fn follow_upgrade(&mut self, endpoint: &Endpoint, view: &GroupView, now: u64) -> Result<(), SqlError> {
        let contact = self.contacts.entry(endpoint.clone()).or_default();
        contact.refused_at = now;
        if let Some(replaced) = contact.server.take() {
            self.views.remove(&replaced);
        }
        if view.topology.primary.is_none() || self.has_primary(now) {
            let message = format!(
                "the server runs PostgreSQL {}, and the group is not in service on that version",
                view.server_version
            );
            return Err(SqlError::new("57P03", message)
                .hint("Complete \"pg_ha upgrade --in-place\", or its --back, on each member's host."));
        }
        *self = Discovery {
            home: Some(view.clone()),
            ..Discovery::new(std::mem::take(&mut self.seeds))
        };
        Ok(())
    }

    /// Takes a server's view. `endpoint` is known for a new connection. An error means that it is of another group.
    pub fn note_view(
        &mut self,
        endpoint: Option<&Endpoint>,
        view: GroupView,
        now: u64,
    ) -> Result<(), (Fault, SqlError)> {
        if let Some(endpoint) = endpoint
            && self
                .home
                .as_ref()
                .is_some_and(|home| is_other_version(home, &view))
        {
            self.follow_upgrade(endpoint, &view, now)
                .map_err(|error| (Fault::Down, error))?;
        }
        if let Some(home) = self.home.as_ref().filter(|home| !is_related(home, &view)) {
            let message = format!("the server belongs to {}, not to {}", name(&view), name(home));
            let hint = "Correct --from. If the group was replaced on purpose, restart the router.";
            return Err((Fault::Unfit, SqlError::new("55000", message).hint(hint)));
        }
        let server = server_id(&view, view.topology.local);
        if let Some(endpoint) = endpoint {
            let contact = self.contacts.entry(endpoint.clone()).or_default();
            (contact.server, contact.fault, contact.at) = (Some(server.clone()), None, now);
        }
        self.views.insert(server, Seen { view, at: now });
        Ok(())
    }

    /// An attempt at an address has failed.
    pub fn note_fault(&mut self, endpoint: &Endpoint, fault: Fault, error: SqlError, now: u64) {
        let contact = self.contacts.entry(endpoint.clone()).or_default();
        (contact.fault, contact.at) = (Some((fault, error)), now);
        if fault == Fault::Refused {
            contact.refused_at = now;
        } else if let Some(server) = contact.server.take().filter(|_| fault != Fault::Unresolved) {
            self.views.remove(&server);
        }
    }

    /// After a time without clients, the supposed primary may be any server by now. This lets the next login ask another.
    pub fn forget_outdated(&mut self, now: u64) {
        if !self.views.values().any(|seen| seen.is_within(CURRENT, now)) {
            self.views.clear();
        }
    }

    /// A PostgreSQL server has answered at an address, before any login.
    pub fn note_open(&mut self, endpoint: &Endpoint, now: u64) {
        let contact = self.contacts.entry(endpoint.clone()).or_default();
        if !contact.has(&[Fault::Unfit]) || now >= contact.at + micros(UNFIT_FOR) {
            (contact.fault, contact.at) = (None, now);
        }
    }

    /// When an address was last tried, and whether no server answered.
    pub fn last_attempt(&self, endpoint: &Endpoint) -> Option<(u64, bool)> {
        let contact = self.contacts.get(endpoint)?;
        Some((contact.at, contact.has(&[Fault::Down, Fault::Unresolved])))
    }

    /// Whether the server that last answered at an address has called itself the primary.
    pub fn is_primary(&self, endpoint: &Endpoint) -> bool {
        let server = self
            .contacts
            .get(endpoint)
            .and_then(|contact| contact.server.as_ref());
        let seen = server.and_then(|server| self.views.get(server));
        seen.is_some_and(|seen| seen.view.topology.primary == Some(seen.view.topology.local))
    }

    /// Whether the last attempt has found that an address is of no use to any client.
    pub fn is_unfit(&self, endpoint: &Endpoint) -> bool {
        self.contacts
            .get(endpoint)
            .is_some_and(|it| it.has(&[Fault::Unfit]))
    }

    /// A client waits for this member. Returns whether that is news.
    pub fn suspect(&mut self, node: u32, now: u64) -> bool {
        let before = self.suspected.insert(node, now + micros(CURRENT));
        before.is_none_or(|until| now >= until)
    }

    /// The given addresses that have answered of late, with their views.
    fn answers(&self, now: u64) -> impl Iterator<Item = (&Endpoint, &GroupView)> {
        self.seeds.endpoints.iter().filter_map(move |endpoint| {
            let seen = self.views.get(self.contacts.get(endpoint)?.server.as_ref()?)?;
            seen.is_within(CURRENT, now).then_some((endpoint, &seen.view))
        })
    }

    /// Whether all given addresses have had their say.
    fn has_heard_all(&self, now: u64) -> bool {
        self.answered_since.is_some_and(|since| {
            let has_failed = |endpoint: &&Endpoint| {
                let contact = self.contacts.get(*endpoint);
                contact.is_some_and(|contact| contact.fault.is_some() && contact.at >= since)
            };
            let failed = self.seeds.endpoints.iter().filter(has_failed).count();
            let is_slow = |endpoint: &Endpoint| {
                self.contacts.get(endpoint).is_some_and(|it| it.fault.is_none())
                    && self.answers(now).all(|(answered, _)| answered != endpoint)
            };
            let has_slow = self.seeds.endpoints.iter().any(is_slow);
            now >= since + micros(if has_slow { SLOW_AGREEMENT } else { AGREEMENT })
                || failed + self.answers(now).count() >= self.seeds.endpoints.len()
        })
    }

    /// The router serves the group of most of the given addresses that answer.
    fn adopt(&mut self, now: u64) {
        let count = self.answers(now).count();
        self.answered_since = (count > 0).then(|| self.answered_since.unwrap_or(now));
        let support = |home: &GroupView| {
            self.answers(now)
                .filter(|(_, view)| is_related(home, view) || is_other_version(home, view))
                .count()
        };
        let best = self
            .answers(now)
            .map(|(_, view)| view)
            .max_by_key(|view| (support(view), view.topology.primary.is_some()));
        self.home = best
            .filter(|view| 2 * support(view) > count && self.has_heard_all(now))
            .cloned();
    }

    /// The error for all clients while the given addresses lead to several groups.
    pub fn conflict(&self, now: u64) -> Option<SqlError> {
        let (_, first) = self.answers(now).next()?;
        let differ = self.answers(now).any(|(_, view)| !is_same_group(first, view));
        (self.home.is_none() && differ && self.has_heard_all(now)).then(|| {
            let lines = self
                .answers(now)
                .map(|(at, view)| format!("{at} belongs to {}.", name(view)));
            SqlError::new("55000", "the router's addresses lead to different groups")
                .detail(lines.collect::<Vec<_>>().join("\n"))
                .hint("Give --from the members of one group.")
        })
    }

    /// The view to use of the group that `belongs` selects, in place of `current`.
    fn choose(
        &self,
        current: Option<&GroupView>,
        belongs: impl Fn(&GroupView) -> bool,
        now: u64,
    ) -> Option<GroupView> {
        let rank = |seen: &&Seen| {
            let topology = &seen.view.topology;
            let is_own = topology.local_member().is_some_and(|it| it.role == Role::Primary);
            let is_fresh = seen.is_within(FRESH, now);
            (
                topology.epoch,
                is_fresh,
                is_own && is_fresh,
                topology.primary.is_some(),
            )
        };
        let best = self
            .views
            .values()
            .filter(|seen| belongs(&seen.view))
            .max_by_key(rank);
        match best.map(|seen| &seen.view) {
            Some(best) if current.is_none_or(|it| best.topology.epoch >= it.topology.epoch) => {
                Some(best.clone())
            }
            _ => current.cloned().map(|mut current| {
                current.topology.primary = None;
                current
            }),
        }
    }

    /// A view's topology, with the addresses that this router uses and with what it has seen itself. A group of one
    /// names no address, so `named` has those that another group knows for its members.
    fn localize(&self, view: &GroupView, named: &[Member], now: u64) -> Topology {
        let mut topology = view.topology.clone();
        let lacks_readers = topology.primary.is_none() && !topology.members.iter().any(takes_reads);
        for member in &mut topology.members {
            let server = server_id(view, member.id);
            let leads_there = |at: &&Endpoint| {
                self.contacts
                    .get(*at)
                    .is_some_and(|it| it.server.as_ref() == Some(&server))
            };
            let given = self.seeds.endpoints.iter().find(leads_there).cloned();
            let learned =
                Endpoint::of(member).or_else(|| Endpoint::of(named.iter().find(|it| it.id == member.id)?));
            let endpoint = given.or(learned.filter(|it| self.seeds.may_learn(it)));
            let is_down = |at: &Endpoint| {
                self.contacts
                    .get(at)
                    .is_some_and(|it| it.has(&[Fault::Down, Fault::Unfit]))
            };
            let own = self.views.get(&server).filter(|seen| seen.is_within(FRESH, now));
            if let Some(own) = own.and_then(|seen| seen.view.topology.local_member()) {
                member.drain = own.drain;
                if own.role == Role::Standby && own.state == "isolated" {
                    let is_recent = self.served_at.is_some_and(|at| now < at + micros(ISOLATED_READS));
                    member.readable = is_recent && (member.readable || lacks_readers);
                }
            } else if endpoint.as_ref().is_none_or(is_down) {
                (member.reachable, member.readable) = (false, false);
            }
            self.seeds.apply(&endpoint.unwrap_or_default(), member);
        }
        topology
    }

    /// Derives the topology from what is known now.
    pub fn update(&mut self, now: u64) {
        if self.home.is_none() {
            self.adopt(now);
        }
        let Some(known) = self.home.take() else { return };
        let home = self
            .choose(Some(&known), |view| is_same_group(&known, view), now)
            .unwrap_or(known);
        let destination = self.destination.take().filter(|view| is_destination(&home, view));
        self.destination = self.choose(destination.as_ref(), |view| is_destination(&home, view), now);

        let mut topology = self.localize(&home, &[], now);
        if topology
            .primary
            .and_then(|id| topology.member(id))
            .is_some_and(|primary| primary.reachable)
        {
            self.served_at = Some(now);
        }
        if let Some(mut to) = topology.moved.as_ref().map(|moved| moved.to.clone()) {
            match &self.destination {
                Some(view) => to = self.localize(view, &to.members, now),
                None => to.members.iter_mut().for_each(|member| {
                    let endpoint = Endpoint::of(member).filter(|it| self.seeds.may_learn(it));
                    self.seeds.apply(&endpoint.unwrap_or_default(), member);
                }),
            }
            to = to.into_foreign(&topology);
            let is_down = |member: &Member| {
                let contact = Endpoint::of(member).and_then(|at| self.contacts.get(&at));
                contact.is_none_or(|it| it.has(&[Fault::Down, Fault::Unresolved, Fault::Unfit]))
            };
            let has_all = topology.members.iter().all(is_down)
                && self.destination.as_ref().is_some_and(|view| view.is_only_group);
            if let Some(moved) = &mut topology.moved {
                moved.to = to;
                moved.has_all = has_all;
            }
        }
        // The first given address is the nearest.
        let is_at = |at: &Endpoint| {
            topology
                .members
                .iter()
                .find(|it| Endpoint::of(it).as_ref() == Some(at))
        };
        let nearest = self.seeds.endpoints.iter().find_map(is_at);
        let own = Member {
            id: OWN_ID,
            role: Role::Witness,
            region: nearest.map(|member| member.region.clone()).unwrap_or_default(),
            reachable: true,
            ..Member::default()
        };
        topology.members.push(own);
        topology.local = OWN_ID;
        topology.system_identifier = home.system_identifier;

        self.topology = topology;
        let endpoints = self.endpoints();
        self.contacts.retain(|endpoint, _| endpoints.contains(endpoint));
        let reached: BTreeSet<&ServerId> = self
            .contacts
            .values()
            .filter_map(|it| it.server.as_ref())
            .collect();
        self.views.retain(|server, seen| {
            is_related(&home, &seen.view) && (reached.contains(server) || seen.is_within(CURRENT, now))
        });
        self.home = Some(home);
    }

    /// The primary that serves a database.
    pub fn primary(&self, database: &[u8]) -> Option<&Member> {
        let group = self.topology.serving(database);
        group.member(group.primary?)
    }

    /// Whether the clients of a database can begin transactions.
    pub fn is_settled(&self, database: &[u8]) -> bool {
        self.primary(database)
            .is_some_and(|it| it.reachable && it.drain.is_none())
    }

    /// The recent views of the group that serves a database.
    fn recent_views(&self, database: &[u8], time: Duration, now: u64) -> impl Iterator<Item = &Topology> {
        let is_moved = self.topology.moved_to(database).is_some();
        let serves = move |seen: &&Seen| {
            let home = self.home.as_ref();
            seen.is_within(time, now) && home.is_none_or(|home| is_destination(home, &seen.view) == is_moved)
        };
        self.views.values().filter(serves).map(|seen| &seen.view.topology)
    }

    /// Whether the router leaves this address alone: it is the database's primary, and nothing casts doubt on that.
    pub fn is_spared(&self, endpoint: &Endpoint, database: &[u8], now: u64) -> bool {
        let epoch = self.topology.serving(database).epoch;
        self.primary(database).is_some_and(|primary| {
            Endpoint::of(primary).as_ref() == Some(endpoint)
                && self.is_settled(database)
                && self.suspected.get(&primary.id).is_none_or(|until| now >= *until)
                && self
                    .recent_views(database, FRESH, now)
                    .all(|it| it.epoch < epoch || it.primary.is_some())
        })
    }

    /// Where to check a login that has waited since `since`: on the primary, or else on one member that can lead to it.
    /// A password goes to one server at a time, so a wrong one is rejected once. None means that the login waits.
    pub fn next_check(&self, database: &[u8], since: u64, now: u64) -> Result<Option<Endpoint>, SqlError> {
        if let Some(primary) = self.primary(database).filter(|primary| primary.reachable) {
            return Ok(Endpoint::of(primary));
        }
        if self.recent_views(database, CURRENT, now).next().is_some() {
            return self.conflict(now).map_or(Ok(None), Err);
        }
        let endpoints = match self.topology.moved_to(database) {
            Some(group) => group.members.iter().filter_map(Endpoint::of).collect(),
            None => self.endpoints(),
        };
        let unfit = |endpoint: &Endpoint| {
            let contact = self.contacts.get(endpoint).filter(|it| it.at >= since)?;
            contact.fault.as_ref().filter(|(fault, _)| *fault == Fault::Unfit)
        };
        if let Some(errors) = endpoints.iter().map(unfit).collect::<Option<Vec<_>>>()
            && let Some((_, error)) = errors.first()
        {
            return Err(error.clone());
        }
        let usable = endpoints.iter().filter(|endpoint| {
            unfit(endpoint).is_none() && !self.last_attempt(endpoint).is_some_and(|(_, is_down)| is_down)
        });
        let refused_at = |endpoint: &&Endpoint| self.contacts.get(*endpoint).map_or(0, |it| it.refused_at);
        Ok(usable.min_by_key(refused_at).cloned())
    }

    /// The member at an address, and whether its own last view says that it is crowded.
    pub fn crowding(&self, endpoint: &Endpoint) -> Option<(u32, bool)> {
        let member = self
            .topology
            .all_members()
            .find(|member| Endpoint::of(member).as_ref() == Some(endpoint))?;
        let server = self
            .contacts
            .get(endpoint)
            .and_then(|contact| contact.server.as_ref());
        let seen = server.and_then(|server| self.views.get(server));
        Some((member.id, seen.is_some_and(|seen| seen.view.is_crowded)))
    }

    /// Whether a server answers at some address.
    pub fn has_contact(&self) -> bool {
        let mut contacts = self.contacts.values();
        contacts.any(|it| !it.has(&[Fault::Down, Fault::Unresolved, Fault::Unfit]))
    }

    /// Why addresses are of no use.
    pub fn problems(&self) -> impl Iterator<Item = (&Endpoint, Fault, &SqlError)> {
        self.contacts.iter().filter_map(|(endpoint, contact)| {
            let (fault, error) = contact.fault.as_ref()?;
            Some((endpoint, *fault, error))
        })
    }
}
